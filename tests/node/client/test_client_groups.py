"""`atomic()`, `batch()`, dry runs and prepared groups, against a cluster and in memory."""

import json
from contextlib import suppress
from decimal import Decimal
from random import Random
from unittest.mock import Mock
from uuid import UUID, uuid4

import pytest

from bitnexus import (
    AccessError,
    BatchError,
    ConflictError,
    DeclinedError,
    FileSigner,
    InvalidContentError,
    MissingSignaturesError,
    NotFoundError,
    OperationResult,
    Prepared,
    Transfer,
    UnknownOutcomeError,
    UsageError,
    id_to_uuid,
)
from bitnexus.node.protocol.input.operation_lists import member_id
from bitnexus.testing import AsyncMemoryLedger, MemoryLedger, explore
from tests.node.books_thread import real_or_memory as served

__all__ = ["served"]


@pytest.fixture
def ledger(served):
    with served.ledger() as ledger:
        ledger.upgrade_chain()
        yield ledger


@pytest.fixture
def names(served):
    return served.open()


@pytest.fixture
def client(served):
    return served.ledger


def statuses(results):
    return [one.reason or one.status for one in results]


def balances(ledger, *names):
    return [str(ledger.account(name).balance) for name in names]


def every_kind(operations, ada, shop):
    till = f"{shop}:till"
    operations.open_account(till, currency="EUR", id=f"{till}:open")
    operations.transfer(ada, till, "30", "EUR", hold_s=600, id=f"{ada}:stay")
    operations.increase(f"{ada}:stay", amount="10", id=f"{ada}:more")
    operations.capture(f"{ada}:stay", amount="25", final=False, id=f"{ada}:night")
    operations.void(f"{ada}:stay", id=f"{ada}:rest")
    operations.reverse(f"{ada}:night", amount="5", id=f"{ada}:refund")
    operations.update_account(till, frozen="debits", id=f"{till}:freeze")
    operations.lock_period("2001-01-31", id=f"{ada}:lock")


EVERY_STATUS = ["accepted", "held", "held", "posted", "voided", "posted", "accepted", "accepted"]


@pytest.mark.parametrize("method", ["atomic", "batch"])
def test_a_dry_run_predicts_a_list_of_every_kind_and_spends_no_id(ledger, names, method):
    _, ada, shop = names
    index, runs = ledger.account(ada).read_index, []
    for dry_run in (True, False, False, True):
        with getattr(ledger, method)(dry_run=dry_run) as operations:
            every_kind(operations, ada, shop)
        runs.append(operations.results)
        assert (ledger.account(ada).read_index == index) == (len(runs) == 1)
    dry, first, retry, dry_retry = runs
    assert statuses(dry) == statuses(first) == EVERY_STATUS
    assert (retry, dry_retry) == (first, dry)
    assert [(one.id, one.postings) for one in dry] == [(one.id, one.postings) for one in first]
    assert {(type(one), one.dry_run, one.index, one.block_hash) for one in dry} == {
        (OperationResult, True, None, None)
    }
    assert isinstance(first[3], Transfer)
    assert (first[0].state.frozen, first[-1].through) == ("debits", "2001-01-31")
    assert balances(ledger, ada, f"{shop}:till") == ["80.00", "20.00"]


def test_a_declined_group_raises_the_error_of_its_member_and_moves_nothing(ledger, names):
    bank, ada, shop = names

    def run(**options):
        with ledger.atomic(**options) as group:
            group.transfer(ada, shop, "60", "EUR", id=f"{ada}:order")
            group.transfer(ada, bank, "60", "EUR")
            group.open_account(f"{ada}:new", currency="EUR")
        return statuses(group.results)

    assert run(dry_run=True) == ["group_declined", "insufficient_funds", "group_declined"]
    for _ in range(2):
        with pytest.raises(DeclinedError, match=r"operation 1 .* insufficient funds") as caught:
            run()
        error = caught.value
        assert (error.position, error.account, error.available) == (1, ada, Decimal(40))
        assert ledger.get_transfer(error.id).reason == "insufficient_funds"
    assert balances(ledger, ada, shop) == ["100.00", "0.00"]


def test_members_derive_their_ids_from_the_first_id_and_their_position(ledger, names):
    _, ada, shop = names
    for _ in range(2):
        with ledger.atomic() as group:
            group.transfer(ada, shop, "1", "EUR")
            group.transfer(ada, shop, "1", "EUR", id=f"{ada}:first")
            group.transfer(ada, shop, "1", "EUR")
    first = id_to_uuid(f"{ada}:first").bytes
    ids = [id_to_uuid(one.id).bytes for one in group.results]
    assert ids == [member_id(first, 0), first, member_id(first, 2)]
    assert balances(ledger, shop) == ["3.00"]


def test_the_derivation_of_ids_never_changes():
    assert member_id(id_to_uuid("order-17").bytes, 1).hex() == "d86951d926148b39ab3f2c07b905ada2"


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_taken_id_fails_a_whole_group_but_only_one_operation_of_a_batch(ledger, names, dry_run):
    _, ada, shop = names
    ledger.transfer(ada, shop, "1", "EUR", id=f"{ada}:taken")

    def run(method):
        with method(dry_run=dry_run) as operations:
            operations.transfer(ada, shop, "2", "EUR", id=f"{ada}:free")
            operations.transfer(ada, shop, "4", "EUR", id=f"{ada}:taken")
            operations.transfer(ada, shop, "500", "EUR")

    with pytest.raises(ConflictError, match="operation 1 of the group"):
        run(ledger.atomic)
    with pytest.raises(BatchError) as caught:
        run(ledger.batch)
    posted, conflict, declined = caught.value.outcomes
    assert statuses([posted, declined]) == ["posted", "insufficient_funds"]
    assert isinstance(conflict, ConflictError)
    assert balances(ledger, shop) == ["1.00" if dry_run else "3.00"]


def test_nothing_is_sent_after_an_exception_or_beyond_the_limits(ledger, names):
    _, ada, shop = names

    def run(count, amount="0.01", **options):
        with ledger.atomic() as group:
            for _ in range(count):
                group.transfer(ada, shop, "0.01", "EUR", **options)
            group.transfer(ada, shop, amount, "EUR")
        return group

    for arguments, options, cause in [
        ((1, "x"), {}, "amount"),
        ((100,), {}, "limit for an atomic group is 100"),
        ((9,), {"metadata": "x" * 30_000}, "262144 encoded bytes"),
        ((2,), {"id": "twice"}, "occurs twice"),
        ((1,), {"timeout_s": 1}, "timeout_s"),
    ]:
        with pytest.raises(InvalidContentError, match=cause):
            run(*arguments, **options)
    with pytest.raises(InvalidContentError, match="after the block"):
        run(99).transfer(ada, shop, "1", "EUR")
    assert balances(ledger, shop) == ["1.00"]


@pytest.mark.parametrize("dry_run", [True, False])
@pytest.mark.parametrize("method", ["atomic", "batch"])
def test_a_scoped_token_follows_up_an_original_of_the_same_list(
    ledger, client, names, method, dry_run
):
    _, ada, shop = names
    with client("ada-pay") as own, getattr(own, method)(dry_run=dry_run) as operations:
        operations.open_account(f"{ada}:pot", currency="EUR")
        operations.transfer(ada, f"{ada}:pot", "9", "EUR", hold_s=60, id=f"{ada}:hold")
        operations.increase(f"{ada}:hold", amount="1")
        operations.capture(f"{ada}:hold", id=f"{ada}:capture")
        operations.reverse(f"{ada}:capture", amount="4")
        operations.transfer(ada, shop, "1", "EUR")
    assert statuses(operations.results) == ["accepted", "held", "held", *["posted"] * 3]
    assert [one.balance for one in operations.results[-1].postings] == [Decimal(93), None]
    assert balances(ledger, ada) == ["100.00" if dry_run else "93.00"]


@pytest.mark.parametrize("dry_run", [True, False])
def test_a_scoped_token_cannot_claim_another_scope_s_hold(ledger, client, names, dry_run):
    bank, ada, shop = names
    foreign = ledger.transfer(bank, shop, "7", "EUR", hold_s=60, id=uuid4()).id

    def run(method, hold_id, payee):
        with method(dry_run=dry_run) as operations:
            operations.transfer(ada, payee, "1", "EUR", hold_s=60, id=hold_id)
            operations.void(hold_id)

    with client("ada-pay") as own:
        own.open_account(f"{ada}:pot", currency="EUR")
        with pytest.raises(ConflictError):
            run(own.atomic, foreign, f"{ada}:pot")
        with pytest.raises(BatchError) as caught:
            run(own.batch, foreign, f"{ada}:pot")
        assert list(map(type, caught.value.outcomes)) == [ConflictError, AccessError]
        with pytest.raises(AccessError, match=r"operations\[1\].void.original"):
            run(own.atomic, f"{ada}:hold", shop)
    assert ledger.get_transfer(foreign).status == "held"


@pytest.mark.parametrize("dry_run", [True, False])
@pytest.mark.parametrize(("token", "forbidden"), [("pay", 1), ("manage", 0), ("eve", 0)])
def test_each_operation_needs_its_own_rights(ledger, client, names, token, forbidden, dry_run):
    _, ada, shop = names

    def run(method):
        with method(dry_run=dry_run) as operations:
            operations.transfer(ada, shop, "1", "EUR")
            operations.update_account(shop, frozen="debits")

    with client(token) as own:
        with pytest.raises(AccessError, match=rf"operations\[{forbidden}\]"):
            run(own.atomic)
        assert ledger.account(shop).version == 1
        with pytest.raises(BatchError) as caught:
            run(own.batch)
    failed = [isinstance(one, AccessError) for one in caught.value.outcomes]
    assert failed == [token != "pay", token != "manage"]
    assert ledger.account(shop).version == 1 + (token != "eve" and not dry_run)


def test_members_signed_by_two_parties_make_an_atomic_swap(ledger, client, names, tmp_path):
    bank, ada, shop = names
    keys = {name: FileSigner.create(tmp_path / name) for name in (ada, shop)}
    ledger.transfer(bank, shop, "50", "EUR")
    for name, key in keys.items():
        ledger.update_account(name, keys=[key.public_key])

    def swap(group, amount="10"):
        group.transfer(ada, shop, amount, "EUR", id=f"{ada}:swap")
        group.transfer(shop, ada, "3", "EUR")
        return group

    text = ledger.prepare(swap(ledger.atomic())).to_json()
    first, second = (Prepared.from_json(text).sign(key) for key in keys.values())
    assert first.describe().count("signed by") == first.describe().count("\noperation ") == 2
    with pytest.raises(MissingSignaturesError, match=shop):
        ledger.submit_prepared(first)
    altered = json.loads(first.to_json())
    altered["request"]["operations"][1]["transfer"]["memo"] = "other"
    with pytest.raises(UsageError, match="signature"):
        Prepared.from_json(json.dumps(altered))
    with pytest.raises(UsageError, match="content differs"):
        first.merge(ledger.prepare(swap(ledger.atomic(), "11")))
    with client(signer=keys[ada]) as signing, signing.atomic(dry_run=True) as dry:
        swap(dry)
    assert statuses(dry.results) == ["posted"] * 2
    with pytest.raises(NotFoundError):
        ledger.get_transfer(f"{ada}:swap")
    results = ledger.submit_prepared(Prepared.from_json(first.merge(second).to_json()))
    with client(signer=keys.values()) as signing, signing.atomic() as again:
        swap(again)
    assert again.results == results
    assert balances(ledger, ada, shop) == ["93.00", "57.00"]


@pytest.mark.parametrize("recorded", [True, False])
def test_a_group_with_an_unknown_outcome_is_retried_with_the_error_s_id(recorded):
    def run(dry_run=False, **first):
        with ledger.atomic(dry_run=dry_run) as group:
            group.open_account("ada", currency="EUR", **first)
            group.transfer("bank", "ada", "5", "EUR")
        return statuses(group.results)

    with MemoryLedger() as ledger:
        ledger.open_account("bank", currency="EUR", floor=None)
        ledger.fail_next_write(recorded=recorded)
        assert run(dry_run=True) == ["accepted", "posted"]
        with pytest.raises(UnknownOutcomeError) as caught:
            run()
        assert run(id=caught.value.transaction_id) == ["accepted", "posted"]
        assert balances(ledger, "ada") == ["5.00"]


def send_journal(ledger, journal, ada, shop):
    with ledger.batch() as batch:
        for number, amount in journal:
            if number % 3 == 0:
                batch.transfer(shop, ada, amount, "EUR", id=f"{ada}:{number}")
                continue
            with batch.atomic() as group:
                group.transfer(ada, shop, amount, "EUR", id=f"{ada}:{number}")
                group.transfer(ada, shop, "1", "EUR")
    return batch.results


def test_a_journal_is_decided_in_order_and_a_replay_with_other_cuts_changes_nothing(ledger, names):
    _, ada, shop = names
    random = Random(1)
    journal = [(number, random.randint(1, 60)) for number in range(40)]
    balance, expected = 100, []
    for number, amount in journal:
        after = balance + amount if number % 3 == 0 else balance - amount - 1
        is_accepted = 0 <= after <= 100
        expected += ["posted" if is_accepted else "declined"] * (2 if number % 3 else 1)
        balance = after if is_accepted else balance

    runs = []
    for end, size in ((20, 7), (40, 40), (40, 3)):
        parts = [journal[:end][start : start + size] for start in range(0, end, size)]
        runs.append([result for part in parts for result in send_journal(ledger, part, ada, shop)])

    assert expected == [result.status for result in runs[1]]
    assert runs[0] == runs[1][: len(runs[0])]
    assert runs[1] == runs[2]
    assert balance == ledger.account(ada).balance


def test_a_group_has_the_same_outcome_in_a_batch_and_alone(ledger, names):
    _, ada, shop = names
    with ledger.batch() as batch:
        batch.transfer(ada, shop, "1", "EUR")
        with batch.atomic() as nested:
            every_kind(nested, ada, shop)
        with pytest.raises(InvalidContentError, match="only when their `with` block ends"):
            _ = nested.results
    with ledger.atomic() as alone:
        every_kind(alone, ada, shop)
    assert EVERY_STATUS == statuses(nested.results)
    assert alone.results == nested.results


def test_a_conflict_fails_only_its_own_group_of_a_batch(ledger, names):
    _, ada, shop = names
    with pytest.raises(BatchError) as caught:
        send_journal(ledger, [(1, 5), (1, 6), (2, 7)], ada, shop)
    kinds = [type(outcome) for outcome in caught.value.outcomes]
    assert [Transfer] * 2 + [ConflictError] * 2 + [Transfer] * 2 == kinds


def test_each_group_of_a_failed_batch_has_its_own_outcome(ledger, names):
    _, ada, shop = names
    ledger.transfer(ada, shop, "1", "EUR", id=f"{ada}:used")
    failure = pytest.raises(BatchError, match="1 of 2 items of the batch have no result")
    with failure, ledger.batch() as batch:
        with batch.atomic() as conflicting:
            conflicting.transfer(ada, shop, "2", "EUR", id=f"{ada}:used")
        with batch.atomic() as recorded:
            recorded.transfer(ada, shop, "3", "EUR")
    assert ["posted"] == statuses(recorded.results)
    with pytest.raises(ConflictError):
        _ = conflicting.results
    with pytest.raises(BatchError):
        _ = batch.results


@pytest.mark.parametrize("method", ["atomic", "batch"])
def test_a_list_that_has_raised_another_error_has_no_results(ledger, method):
    with pytest.raises(KeyError), getattr(ledger, method)() as operations:
        raise KeyError
    with pytest.raises(InvalidContentError, match="has raised an error"):
        _ = operations.results


def test_a_misplaced_operation_or_group_is_rejected_before_anything_is_sent(ledger, names):
    _, ada, shop = names
    with ledger.batch() as batch:
        with suppress(KeyError), batch.atomic() as abandoned:
            abandoned.transfer(ada, shop, "1", "EUR")
            with pytest.raises(InvalidContentError, match="before the `with` block of its group"):
                batch.transfer(ada, shop, "1", "EUR")
            with pytest.raises(InvalidContentError, match="cannot contain a group"):
                abandoned.atomic()
            raise KeyError
        batch.transfer(ada, shop, "2", "EUR")
    assert [] == abandoned.results
    with pytest.raises(InvalidContentError, match="never closed"), ledger.batch() as batch:
        batch.atomic().transfer(ada, shop, "1", "EUR")
    too_long = pytest.raises(InvalidContentError, match=r"operations\[0\]\.atomic: has 101 items")
    with too_long, ledger.batch() as batch, batch.atomic() as group:
        for _ in range(101):
            group.transfer(ada, shop, "0.01", "EUR")
    assert ["2.00"] == balances(ledger, shop)


def test_explore_cuts_a_batch_between_its_groups():
    outcomes = []

    def job(ledger):
        with pytest.raises(BatchError) as caught:
            send_journal(ledger, [(1, 5), (2, 6), (3, 1)], "ada", "shop")
        outcomes.extend(caught.value.outcomes)

    def test(ledger, run):
        ledger.open_account("ada", currency="EUR", floor=None)
        ledger.open_account("shop", currency="EUR")
        run.job(job, ledger)

    explore(test, replay="0:partial-batch")
    assert [Transfer] * 2 + [UnknownOutcomeError] * 3 == list(map(type, outcomes))


@pytest.mark.asyncio
async def test_a_dry_run_uses_the_ledger_s_clock():
    async with AsyncMemoryLedger() as ledger:
        now = await ledger.advance(seconds=0)
        deadline = now.replace(year=now.year + 4)
        for wanted in ("accepted", "request_expired"):
            async with ledger.batch(dry_run=True) as batch:
                batch.open_account("ada", currency="EUR", valid_until=deadline)
            assert statuses(batch.results) == [wanted]
            await ledger.advance(seconds=5 * 365 * 86_400)


@pytest.mark.parametrize("method", ["atomic", "batch"])
def test_a_dry_run_gives_a_leader_no_signature_to_record(ledger, client, names, tmp_path, method):
    _, ada, shop = names
    key = FileSigner.create(tmp_path / "key")
    ledger.update_account(ada, keys=[key.public_key])
    signer = Mock(public_key=key.public_key, sign=Mock(wraps=key.sign))
    with client(signer=[signer]) as signing:
        for dry_run, signatures in ((True, 0), (False, 1)):
            with getattr(signing, method)(dry_run=dry_run) as operations:
                operations.transfer(ada, shop, "1", "EUR", id=f"{ada}:order")
            assert (statuses(operations.results), signer.sign.call_count) == (
                ["posted"],
                signatures,
            )


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_member_cannot_take_the_uuid_of_another_scope_s_id(client, names, dry_run):
    _, ada, shop = names
    foreign = id_to_uuid(f"{shop}:payout")

    def run(operation_id):
        with own.atomic(dry_run=dry_run) as group:
            group.transfer(ada, shop, "1", "EUR", id=f"{ada}:first")
            group.transfer(ada, shop, "1", "EUR", id=operation_id)

    with client("ada-pay") as own:
        for operation_id in (foreign, UUID(bytes=member_id(foreign.bytes, 1))):
            with pytest.raises(AccessError, match=r"\bid: "):
                run(operation_id)
