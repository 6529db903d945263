"""The explanation of a conflict, and the mark of a replay."""

import asyncio
import pickle

import pytest

from bitnexus import BatchError, ConflictError, DeclinedError, NewTransfer
from bitnexus.node.books import read_budget
from bitnexus.testing import MemoryLedger
from tests.node.books_stage import pay, served_books
from tests.node.payment_books import fund

ORDER = {"source": "ada", "target": "shop", "amount": "5", "currency": "EUR", "id": "ada:order"}


@pytest.fixture
def ledger():
    with fund(MemoryLedger()) as ledger:
        yield ledger


def conflict(call, *arguments, **options):
    with pytest.raises(ConflictError, match="The first operation stands") as caught:
        call(*arguments, **options)
    return str(caught.value)


@pytest.mark.parametrize(
    ("change", "fields"),
    [
        ({"amount": "6", "memo": "x"}, "amount, memo"),
        ({"source": "bank", "target": "ada"}, "from, to"),
        ({"hold_s": 60, "metadata": {"a": 1}}, "hold_s, metadata"),
        ({"if_version": {"ada": 2}}, "if_version"),
        ({"source": ["ada", "bank"]}, "postings"),
    ],
)
def test_a_conflict_names_the_id_and_the_fields(ledger, change, fields):
    ledger.transfer(**ORDER)
    text = conflict(ledger.transfer, **ORDER | change)
    assert text.startswith("the id 'ada:order' is")
    assert f"differs in {fields})" in text


def test_conflicts_of_other_operations(ledger):
    ledger.transfer(**ORDER)
    ledger.reverse("ada:order", amount="1", id="refund")
    ledger.update_account("shop", floor="-1", id="limit")
    assert "in amount)" in conflict(ledger.reverse, "ada:order", amount="2", id="refund")
    assert "in account, floor)" in conflict(ledger.update_account, "ada", floor="-2", id="limit")
    assert "in the kind of operation)" in conflict(ledger.transfer, **ORDER | {"id": "limit"})
    with pytest.raises(DeclinedError):
        ledger.transfer("ada", "shop", "500", "EUR", id="k")
    with pytest.raises(ConflictError, match="with a new id") as caught:
        ledger.transfer("ada", "shop", "5", "EUR", id="k")
    text = str(caught.value)
    assert text.startswith("the id 'k'")
    assert "declined as insufficient_funds" in text


@pytest.mark.parametrize(
    ("may", "users", "payer", "shown"),
    [
        (["pay"], [], "ada", ""),
        (["pay", "read"], ["ada"], "bank", ""),
        (["pay", "read"], ["ada"], "ada", " (it differs in amount)"),
    ],
)
def test_a_conflict_shows_only_readable_fields(ledger, may, users, payer, shown):
    ledger.transfer(**ORDER | {"source": payer, "if_version": {"shop": 1}})
    with ledger.client(may=may, users=users) as other:
        text = conflict(other.transfer, **ORDER | {"amount": "6"})
    assert f"'ada:order' is already recorded with different content{shown}. " in text


@pytest.mark.parametrize("dry_run", [False, True])
def test_the_conflict_of_a_group_names_the_changed_member(ledger, dry_run):
    def send(fee, **options):
        with ledger.atomic(**options) as group:
            group.transfer(**ORDER)
            group.transfer("shop", "bank", fee, "EUR", id="fee")

    send("1")
    text = conflict(send, "2", dry_run=dry_run)
    assert "'fee' of operation 1 of the group" in text
    assert "in amount)" in text
    assert "in its group)" in conflict(ledger.transfer, **ORDER)


def test_the_conflict_of_a_member_without_an_id_names_the_text_id_of_its_group(ledger):
    def send(fee):
        with ledger.atomic() as group:
            group.transfer("bank", "shop", fee, "EUR")
            group.transfer(**ORDER)

    send("1")
    assert "operation 0 of the group with the id 'ada:order' is" in conflict(send, "2")


def test_the_largest_batch_names_every_id_but_limits_its_reads(ledger, monkeypatch):
    def batch(amount):
        order = ORDER | {"source": "bank", "amount": amount}
        return [NewTransfer(**order | {"id": f"n{number}"}) for number in range(2000)]

    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", 10_000)
    ledger.transfers(batch(1))
    with pytest.raises(BatchError) as caught:
        ledger.transfers(batch(2))
    texts = list(map(str, caught.value.outcomes))
    assert all(f"'n{number}'" in text for number, text in enumerate(texts))
    assert 0 < sum("in amount)" in text for text in texts) < 50


def test_a_replayed_transfer_equals_the_first(ledger):
    first, second, third = (ledger.transfer(**ORDER) for _ in range(3))
    assert (False, True) == (first.replayed, second.replayed)
    assert first == second == third == pickle.loads(pickle.dumps(third)) == first  # noqa: S301 - our own
    assert (False, True) == (first != second, second != ledger.reverse(first.id))


@pytest.mark.asyncio
async def test_a_follower_marks_replays_and_explains_concurrent_conflicts(tmp_path):
    async with served_books(tmp_path) as books:
        _, ada, shop = await books.open()
        old, new, member = (pay(ada, shop, "1", id=name) for name in "abc")
        for token, path, body in [
            ("admin", "transfers", old),
            ("admin", "transfers", pay(ada, shop, "500", id="declined")),
            ("ada", "transfers", pay(ada, shop, "500", id=f"{ada}:declined")),
            ("pay", "transfers/batch", {"transfers": [old, new]}),
            ("admin", "operations", {"atomic": True, "operations": [{"transfer": member}]}),
            ("admin", "transactions", {"user_id": ada, "kind": "note", "payload": 1, "key": "a"}),
            ("ada", "transactions", {"user_id": ada, "kind": "note", "payload": 1, "key": "b"}),
        ]:
            first, again = [await books.post(path, body, token=token) for _ in range(2)]
            marks = [one.headers.get("idempotent-replayed") for one in (first, again)]
            assert ([None, "true"], first.text) == (marks, again.text), body
        _, reader, payer = await asyncio.gather(
            books.post("transfers", {}),
            books.post("transfers", old | {"memo": "x"}),
            books.post("transfers", new | {"memo": "x"}, token="pay"),
        )
        assert "'a' is already recorded with different content (it differs in memo)" in reader.text
        assert "'b' is already recorded with different content. " in payer.text
        assert "idempotent-replayed" not in reader.headers
