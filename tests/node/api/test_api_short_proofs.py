"""Short statement proofs from a real follower, with the signatures of the other members."""

import asyncio
import json
from dataclasses import replace
from io import BytesIO
from random import Random

import pytest

from bitnexus import Policy, PolicyError
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.api.handlers import account_proofs
from bitnexus.node.books import booking_dates
from bitnexus.node.proofs import make
from tests.node.api_fixture import problem_of
from tests.node.cli_stage import run
from tests.node.proofs.bank import lines
from tests.support.own_cluster import trusting, verify_statement

pytestmark = pytest.mark.asyncio(loop_scope="module")

SHORT = {"by": "date", "short": "true"}
MARCH = {"from": "2025-03-01", "to": "2025-03-31"}


def claims(proved):
    names = ("opening_balance", "opening_held", "closing_balance", "closing_held", "entries")
    names += ("recorded_balance", "through_us", "lock", "head")
    # Only the whole history shows the late entries before the period, and the recorded funds.
    warnings = proved.warnings | {"recorded_late": None, "funds_not_proved": None}
    return {name: getattr(proved, name) for name in names} | {"warnings": warnings}


async def test_short_proof_equals_the_whole_history_proof(books, ledger, monkeypatch):
    monkeypatch.setattr(make, "PAGE_DISCLOSED_BYTES", 700)
    monkeypatch.setattr(booking_dates, "_RANGE_ENTRIES", 4)
    (bank, ada, shop), random, node = await books.open(), Random(65), books.node

    def day():
        return f"2025-03-0{random.randint(1, 5)}"

    indexes = []
    for _ in range(3):
        await node.transfer(bank, ada, "500", "EUR", date="2025-03-02")
        await node.transfer(ada, bank, "490", "EUR")
        hold = await node.transfer(ada, shop, "10", "EUR", hold_s=600, date=day())
        await node.void(hold.id, amount="2", date=day())
        await node.increase(hold.id, hold_s=900, date=day())
        indexes.append((await node.capture(hold.id, amount="3", final=False, date=day())).index)
    indexes[-1] = (await node.lock_period("2025-03-03")).index
    await node.lock_period(None)
    periods = [("0001-01-01", None), (None, "2025-03-02"), ("2025-03-02", "2025-03-03")]
    for index, (since, until) in zip(indexes, periods, strict=True):
        query = {"by": "date", "at_index": index, "policy": Policy(node.cluster_id)}
        for prove, period in (
            (ledger.balance_proof, {"at": until}),
            (ledger.statement_proof, {"since": since, "until": until}),
        ):
            for name in (shop, ada):
                short = await prove(name, **query, **period)
                assert claims(await prove(name, short=False, **query, **period)) == claims(short)
                assert 2 <= len(short.attesters) <= short.member_count == 3
    assert (True, ["balance_never_held", "recorded_late"]) == (short.locked, list(short.warnings))
    out, entries = BytesIO(), []
    streamed = await prove(ada, short=True, out=out, on_entry=entries.append, **query, **period)
    assert (b"", []) == (streamed.document, streamed.entries)
    assert short.entries == entries == verify_statement(out.getvalue()).entries
    assert out.getvalue().count(b"\n") > 1


async def test_strangers_condition_blocks_no_month_and_stays_private(books):
    _, ada, shop = await books.open()
    await books.node.transfer(ada, shop, "5", "EUR", date="2025-03-10", memo="in March")
    condition = {ada: {"min": "12.34"}}
    await books.node.transfer(ada, shop, "1", "EUR", date="2025-04-10", if_available=condition)
    path, query = f"accounts/{shop}/proof", {"token": "shop", **SHORT}
    march = verify_statement((await books.get(path, **query, **MARCH)).content)
    assert ["in March"] == [one.operation["memo"] for one in march.entries]
    text = (await books.get(path, **query, **{"from": "2025-04-01"})).text
    (entry,) = verify_statement(text).entries
    assert (None, "2025-04-10", 6) == (entry.operation, entry.date, entry.state.balance)
    assert not any(secret.hex() in text for secret in (b"12.34", b"in March"))


async def test_page_without_a_transfer_continues(books):
    name = "\N{EURO SIGN}" * 85
    bank, _, _ = await books.open()
    await books.node.open_account(name, currency="EUR")
    await books.node.transfer(bank, name, "9" * 30, "EUR")
    path, query = f"accounts/{name}/proof", {"limit": 1, "quorum": "majority", **SHORT}
    first = await books.read(path, **query)
    last = await books.read(path, after=first["next"], size=first["size"], **query)
    proved = verify_statement(lines([first, last]), policy=Policy(books.node.cluster_id))
    assert ([], 10**30 - 1) == (first["blocks"], proved.closing_balance)


async def test_other_members_do_not_sign_a_false_balance(books, monkeypatch):
    (_, ada, _), honest = await books.open(), account_proofs.read_period
    path, query = f"accounts/{ada}/proof", SHORT | MARCH

    async def inflated(*arguments):
        return replace(await honest(*arguments), opening=(9, 0), closing=(9, 0))

    monkeypatch.setattr(account_proofs, "read_period", inflated)
    problem = problem_of(await books.get(path, quorum="majority", **query), 503, "no-majority")
    assert "signed a different history" in problem["detail"]
    cosigned = await books.read(path, quorum="majority")
    page = await books.read(path, size=cosigned["size"], **query) | {"head": cosigned["head"]}
    with pytest.raises(PolicyError, match=r"summary\.note: has 1 of the 2"):
        verify_statement(json.dumps(page), policy=Policy(books.node.cluster_id))


async def test_invalid_requests_are_refused(books):
    _, ada, _ = await books.open()
    path = f"accounts/{ada}/proof"
    for query in ({"short": "no"}, {"after": "2025-03-01.1.0"}, {"after": "x", "size": 1}):
        problem_of(await books.get(path, **SHORT | query), 400, "invalid-request")
    problem_of(await books.get(path, token="shop", **SHORT), 403, "forbidden")
    problem_of(await books.get(path, size=1, **SHORT), 404, "not-found")


async def test_commands_save_a_short_proof_or_leave_no_file(books, tmp_path, monkeypatch):
    _, ada, _ = await books.open()
    url = books.url
    monkeypatch.setenv("BITNEXUS_TOKEN", books.tokens["ada"])
    for command in ("statement", "balance"):
        file = tmp_path / command
        start = (run, command, "--node", url, "--short", "--json", "--proof", file)
        assert ExitCode.USAGE == (await asyncio.to_thread(*start, ada, "--by", "time")).code
        assert ExitCode.NOT_FOUND == (await asyncio.to_thread(*start, "ada-unknown")).code
        saved = (await asyncio.to_thread(*start, ada)).document
        assert (True, "100.00") == (saved["short"], saved["closing_balance"])
        assert ExitCode.ALREADY_THERE == (await asyncio.to_thread(*start, ada)).code
        assert saved == run("proof", "verify", file, trusting(file), "--json").document
