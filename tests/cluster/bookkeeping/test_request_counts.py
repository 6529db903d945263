"""Imports and journals need a few requests and blocks, however many rows and accounts they have."""

import itertools
from contextlib import contextmanager, suppress
from random import Random
from uuid import uuid4

import pytest

from bitnexus import LedgerClient, NotFoundError
from bitnexus.cluster.bookkeeping.imports import transfer_lookup, transfers
from bitnexus.cluster.bookkeeping.imports.transfer_lookup import Clue, Payment, get_transfers
from bitnexus.cluster.cli.accounts import import_undo
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.runtime.writes import write_budget
from tests.node.books_stage import served_books
from tests.node.books_thread import Served
from tests.support.loop_thread import LoopThread

ROWS = 150
FEW_REQUESTS = 60
FEW_BLOCKS = 8
_NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with LoopThread() as thread:
        books = thread.enter(served_books(tmp_path_factory.mktemp("books"), size=1))
        served = Served(books)
        served.books = books
        yield served


@pytest.fixture
def prefix():
    return f"ada-{next(_NUMBERS)}:"


@pytest.fixture
def load(command, tmp_path):
    def run_import(lines, options, code=0, token="admin"):  # noqa: S107 - a name
        (tmp_path / "rows.csv").write_text("\n".join(lines))
        return command(f"import {tmp_path}/rows.csv {options}", code, token)

    return run_import


@contextmanager
def cheaply(served):
    responses = served.books.api.counts
    requests = responses.total()
    index = served.books.node.applied_index
    yield
    assert responses.total() - requests < FEW_REQUESTS
    assert served.books.node.applied_index - index < FEW_BLOCKS


def statement(month):
    rows = (
        f"2026-{month:02}-{1 + row // 10:02},{month * 1000 + row}.25,EUR,P{month}-{row}"
        for row in range(ROWS)
    )
    return ["Date,Amount,Currency,Reference", *rows]


def payroll(payer, payees, month):
    rows = (f"2026-{month:02}-01,{payer},{payees}{row},{row + 1}.25,EUR" for row in range(ROWS))
    return ["date,from,to,amount,currency", *rows]


@pytest.mark.parametrize("ids", ["", "--id-from Reference"])
def test_a_statement_is_imported_undone_and_imported_again(served, load, prefix, ids):
    options = f"--account {prefix}bank --counter-account {prefix}other --open-accounts"
    options += f" --unsigned credit --balance none {ids}"
    load(statement(1), options)
    with cheaply(served):
        assert f"{ROWS} recorded" in load(statement(3), options, token="ada").stdout
    with cheaply(served):
        load(statement(3), options, ExitCode.OK if ids else ExitCode.ALREADY_THERE)
    with cheaply(served):
        assert f"\n{ROWS} reversed" in load(statement(3), f"{options} --undo --yes").stdout
    with cheaply(served):
        assert f"{ROWS} recorded" in load(statement(3), options).stdout


@pytest.mark.parametrize("token", ["admin", "ada"])
@pytest.mark.parametrize("option", ["--keep-ids", "--ignore-columns id"])
def test_a_list_with_ids_is_imported_and_extended(served, load, prefix, option, token):
    def with_ids(month):
        _, *rows = payroll(f"{prefix}bank", prefix, month)
        return [f"{prefix}pay-{month}-{number},{row}" for number, row in enumerate(rows)]

    header, options = "id,date,from,to,amount,currency", f"{option} --open-accounts --floor none"
    with cheaply(served):
        assert f"{ROWS} recorded" in load([header, *with_ids(1)], options).stdout
    with cheaply(served):
        extended = load([header, *with_ids(1), *with_ids(2)], options, token=token)
    assert f"{ROWS} recorded" in extended.stdout


def test_a_used_id_is_found_among_many_unused_ids(command, load, prefix):
    for name in ("bank", "other", "shop"):
        command(f"account open {prefix}{name} --currency EUR --floor none")
    command(f"transfer {prefix}other {prefix}shop 1 EUR --id {prefix}pay-7")
    _, *rows = payroll(f"{prefix}bank", prefix, 1)
    lines = [f"{prefix}pay-{number},{row}" for number, row in enumerate(rows)]
    options = "--keep-ids --open-accounts --floor 0"
    result = load(["id,date,from,to,amount,currency", *lines], options, ExitCode.REFUSED)
    assert "nothing was recorded" in result.stderr


def test_a_batch_of_reversals_that_is_too_large_is_split(served, load, prefix, monkeypatch):
    options = f"--account {prefix}a --counter-account {prefix}b --open-accounts --unsigned credit"
    options += " --balance none"
    load(statement(1), options)
    monkeypatch.setattr(write_budget, "MAX_BYTES", 100_000)
    index = served.books.node.applied_index
    assert f"\n{ROWS} reversed" in load(statement(1), f"{options} --undo --yes").stdout
    assert 1 < served.books.node.applied_index - index < FEW_BLOCKS


def test_a_decline_in_a_batch_stops_the_undo_and_counts_the_reversals(
    command, load, prefix, monkeypatch
):
    command(f"account open {prefix}bank --currency EUR --floor none")
    lines = payroll(f"{prefix}bank", prefix, 1)[:4]
    load(lines, "--open-accounts --floor 0")
    command(f"transfer {prefix}2 {prefix}bank 1 EUR")
    with monkeypatch.context() as patch:  # as if the money had left after the preview
        patch.setattr(import_undo, "schedule", lambda targets, _: (targets[::-1], []))
        error = load(lines, "--undo --yes", ExitCode.DECLINED).stderr
    assert f"insufficient funds (2.25 available in account '{prefix}2')" in error
    assert "2 reversed; run the command again to resume" in error
    command(f"transfer {prefix}bank {prefix}2 1 EUR")
    assert "\n1 reversed" in load(lines, "--undo --yes").stdout


def test_a_list_opens_and_pays_many_wallets(served, command, load, prefix):
    command(f"account open {prefix}bank --currency EUR --floor none")
    parties = f"{prefix}bank", f"shop-{prefix}"
    with cheaply(served):
        load(payroll(*parties, 1), "--open-accounts --floor 0")
    for month, token in ((2, "admin"), (3, "ada-read-pay")):
        with cheaply(served):
            assert f"{ROWS} recorded" in load(payroll(*parties, month), "", token=token).stdout
        with cheaply(served):
            load(payroll(*parties, month), "", ExitCode.ALREADY_THERE, token)
    with cheaply(served):
        assert f"\n{ROWS} reversed" in load(payroll(*parties, 2), "--undo --yes").stdout
    with cheaply(served):
        assert f"account shop-{prefix}{ROWS - 1}\n" in command("journal --authors").stdout


def test_declined_rows_stay_known_until_they_are_retried(served, command, load, prefix):
    command(f"account open {prefix}bank --currency EUR")
    lines = payroll(f"{prefix}bank", prefix, 1)
    load(lines, "--open-accounts --floor 0", ExitCode.DECLINED)
    command(f"account update {prefix}bank --floor none")
    with cheaply(served):
        assert f"declined: {ROWS} rows" in load(lines, "", ExitCode.DECLINED).stderr
    with cheaply(served):
        assert f"{ROWS} recorded" in load(lines, "--retry-declined").stdout


def test_a_list_finds_the_same_similar_rows_through_its_payers(served, load, prefix, monkeypatch):
    chance = Random(1)
    payers = [f"{prefix}payer{number}" for number in range(3)]
    payees = [payers[1], *(f"{prefix}payee{number}" for number in range(9))]
    lines = ["date,from,to,amount,currency,memo"]
    with served.ledger() as ledger, ledger.batch() as batch:
        for name in {*payers, *payees}:
            batch.open_account(name, currency="EUR", floor=None)
        for row in range(60):
            payer, payee = chance.choice(payers[::2]), chance.choice(payees)
            amount, day = chance.randint(1, 2), f"2026-01-0{chance.randint(1, 3)}"
            postings = [(payer, -amount, "EUR"), (payee, amount, "EUR")]
            if row % 20 == 0:
                postings += [(payees[2], 5, "EUR"), (payees[3], -5, "EUR")]
            batch.transfer(postings=postings, date=day, memo=chance.choice(["a", "b"]))
            if payee != payers[1]:
                lines.append(f"{day},{chance.choice(payers[:2])},{payee},{amount},EUR,a")
        batch.transfer(payers[0], payers[1], 1, "EUR", date="2026-01-01")
        lines.append(f"2026-01-01,{payers[0]},{payers[1]},1,EUR,a")
    expected = load(lines, "", ExitCode.ALREADY_THERE).stdout
    monkeypatch.setattr(transfers, "LOOKUPS_PER_PAGE", 1)
    assert expected.count("nearly matches") > 5
    assert expected == load(lines, "", ExitCode.ALREADY_THERE).stdout


@pytest.mark.asyncio
@pytest.mark.parametrize("token", ["admin", "ada", "shop"])
async def test_lists_return_the_same_transfers_as_requests_by_id(served, monkeypatch, token):
    monkeypatch.setattr(transfer_lookup, "LOOKUPS_PER_PAGE", 2)
    monkeypatch.setattr(transfer_lookup, "PAGE_SIZE", 5)
    monkeypatch.setattr(transfer_lookup, "_SAMPLES", 1)
    chance, (_, ada, shop), clues = Random(2), served.open(), {}
    with served.ledger() as ledger, ledger.batch() as batch:
        for _ in range(40):
            key, day = str(uuid4()), f"2026-01-0{chance.randint(1, 9)}"
            clues[key] = Clue([ada, shop], day)
            if amount := chance.choice([0, 1, 1, 1_000]):
                batch.transfer(ada, shop, amount, "EUR", id=key, date=day)
            if amount and chance.random() < 0.3:
                batch.reverse(key)
    async with LedgerClient(served.url, token=served.tokens[token]) as ledger:
        expected = {}
        for key in clues:
            with suppress(NotFoundError):
                expected[key] = await ledger.get_transfer(key)
        for count in (2, 3, 5, 8, 13, 21, 30, 40):
            wanted = {key: clues[key] for key in chance.sample(list(clues), count)}
            if count % 3 == 0:
                wrong = Clue([ada], "2020-01-01", is_certain=False)
                wanted = {key: wrong._replace(payment=Payment(ada, id=key)) for key in wanted}
            own = {key: expected[key] for key in wanted if key in expected}
            assert own == await get_transfers(ledger, wanted)
