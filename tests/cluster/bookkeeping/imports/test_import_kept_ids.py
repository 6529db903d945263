"""`import --keep-ids` records the file's ids, and never records a row twice."""

from functools import partial
from uuid import NAMESPACE_OID, uuid5

import pytest

from bitnexus import ConflictError
from bitnexus.cluster.errors import ExitCode


class Sales:
    """A file of payments from Ada, who has 100.00, to a new shop."""

    def __init__(self, served, ledger, command, file):
        self.bank, self.ada, self.shop = served.open()
        self.ledger, self._command, self._file = ledger, command, file
        self.id = f"{self.shop}:sale"

    def write(self, *ids, amount="10.00", header="id", is_dated=True):
        lines = [f"{header},from,to,amount,currency" + ",date" * is_dated]
        lines += [
            f"{n},{self.ada},{self.shop},{amount},EUR" + ",2024-01-05" * is_dated for n in ids
        ]
        self._file.write_text("\n".join(lines))

    def run(self, options="--keep-ids", code=0, **more):
        return self._command(f"import {self._file} {options}", code, **more).stderr

    @property
    def balance(self):
        return self.ledger.account(self.shop).balance


@pytest.fixture
def sales(served, command, tmp_path):
    with served.ledger() as ledger:
        yield Sales(served, ledger, command, tmp_path / "sales.csv")


def uuid_of(text):
    return str(uuid5(NAMESPACE_OID, text))


@pytest.mark.parametrize(
    ("header", "ids", "options"),
    [
        ("id", ["charge-1", "charge-2"], ""),
        ("ID", ["1001", "1007"], ""),
        ("id", [uuid_of("a"), uuid_of("b")], ""),
        ("id", [uuid_of("c"), "charge-3"], "--id-from id"),
    ],
)
def test_a_kept_id_stops_a_repeat_and_allows_a_refund(sales, header, ids, options):
    sales.write(*ids, header=header)
    assert "" == sales.run(f"--keep-ids {options}")
    for one in ids:
        with pytest.raises(ConflictError):
            sales.ledger.transfer(sales.ada, sales.shop, "10.00", "EUR", id=one)
    sales.ledger.reverse(ids[0])
    assert "" == sales.run(f"--keep-ids {options}")
    assert 10 == sales.balance


@pytest.mark.parametrize("is_dated", [True, False])
@pytest.mark.parametrize("spell", [str, uuid_of])
def test_adding_or_omitting_the_option_records_nothing_twice(sales, spell, is_dated):
    sales.write(spell(sales.id), is_dated=is_dated)
    sales.run("--ignore-columns id")
    sales.run()
    assert 10 == sales.balance
    sales.run("--undo --yes")
    assert "" == sales.run()
    sales.run("--rest")
    assert (10, "posted") == (sales.balance, sales.ledger.get_transfer(spell(sales.id)).status)
    sales.run("--keep-ids --undo --yes")
    assert 0 == sales.balance
    for _ in range(2):
        sales.run()
        assert 10 == sales.balance


def test_a_declined_row_is_retried_under_a_derived_id(sales):
    sales.write(sales.id, amount="150.00")
    retry = "--keep-ids --retry-declined --ignore-columns id"
    for options in ("--keep-ids", "--keep-ids", retry):
        sales.run(options, ExitCode.DECLINED)
    sales.ledger.transfer(sales.bank, sales.ada, "500", "EUR")
    assert "`--ignore-columns id`" in sales.run("--keep-ids --retry-declined", ExitCode.INPUT)
    for _ in range(2):
        sales.run(retry)
        assert 150 == sales.balance


def test_the_id_of_another_transfer_conflicts_only_if_it_is_kept(sales):
    sales.ledger.transfer(sales.bank, sales.ada, "1", "EUR", id=sales.id)
    sales.write(f"{sales.id}-new", sales.id)
    assert "already used" in sales.run(code=ExitCode.REFUSED)
    assert 0 == sales.balance
    sales.run("--ignore-columns id")
    assert 20 == sales.balance


@pytest.mark.parametrize(
    ("header", "second", "error"),
    [
        ("id", "", "id: must have 1 to 256 bytes"),
        ("id", "x" * 257, "not 257"),
        ("id", "first", "row 2 has the same id"),
        ("name", "second", "needs a column named `id`"),
    ],
)
def test_ids_that_cannot_be_kept_record_nothing(sales, header, second, error):
    sales.write("first", second, header=header)
    assert error in sales.run(code=ExitCode.INPUT)
    sales.run("--keep-ids --again", ExitCode.USAGE)
    assert 0 == sales.balance
    sales.run(f"--ignore-columns {header}")
    assert 20 == sales.balance


def test_a_scoped_token_keeps_only_ids_in_its_scope(sales):
    run = partial(sales.run, token="ada-read-pay")
    sales.ledger.transfer(sales.bank, sales.shop, "1", "EUR", id=sales.id)
    sales.write(f"{sales.ada}:1", sales.id)
    assert "not scoped to the id" in run(code=ExitCode.NOT_ALLOWED)
    sales.write(f"{sales.ada}:1")
    assert "" == run() + run()
    sales.write(f"{sales.ada}:1", sales.id)
    run("--ignore-columns id")
    assert 21 == sales.balance


@pytest.mark.parametrize("is_dated", [True, False])
def test_only_new_rows_need_a_decision_about_their_ids(sales, is_dated):
    sales.write(sales.id, is_dated=is_dated)
    sales.run()
    assert "" == sales.run("--rest")
    sales.write(sales.id, f"{sales.id}-2", is_dated=is_dated)
    for options in ("--rest", "--rest --dry-run", "--rest --id-from id"):
        error = sales.run(options, ExitCode.INPUT)
        assert "`--keep-ids`" in error
        assert "`--ignore-columns id`" in error
    assert 10 == sales.balance
    assert "" == sales.run("--rest --ignore-columns id")
    assert 20 == sales.balance


@pytest.mark.parametrize(("spell", "options"), [(str, "--id-from id"), (uuid_of, ""), (str, "")])
def test_an_edited_row_is_not_recorded_again_without_the_option(sales, spell, options):
    sales.write(spell(sales.id))
    sales.run(f"--keep-ids {options}")
    sales.write(spell(sales.id), amount="11.00")
    sales.run(options, ExitCode.REFUSED)
    assert 10 == sales.balance


def test_a_kept_row_is_not_paid_again_to_a_new_account(sales):
    sales.write(sales.id)
    sales.run()
    sales.shop += "-new"
    sales.write(sales.id)
    sales.run("--open-accounts --floor 0", ExitCode.REFUSED)
    assert 90 == sales.ledger.account(sales.ada).balance


@pytest.mark.parametrize("spell", [str, uuid_of])
def test_a_row_that_was_imported_with_id_from_conflicts_until_it_is_undone(sales, spell):
    write = partial(sales.write, spell(sales.id))
    write()
    sales.run("--id-from id --ignore-columns id")
    write(amount="11.00")
    for options in ("--keep-ids", "--keep-ids --id-from id"):
        sales.run(options, ExitCode.REFUSED)
    write()
    sales.run()
    assert 10 == sales.balance
    sales.run("--id-from id --undo --yes")
    write(amount="11.00")
    assert ("", 11) == (sales.run(), sales.balance)


def test_the_advice_for_ids_that_are_equal_by_chance_records_the_rows(sales):
    sales.write(sales.id)
    sales.run()
    sales.write(sales.id, amount="11.00")
    for options in ("", "--keep-ids"):
        assert "by chance, rename the column 'id'" in sales.run(options, ExitCode.REFUSED)
    sales.write(sales.id, amount="11.00", header="number")
    sales.run("")
    assert 21 == sales.balance


@pytest.mark.parametrize(
    ("header", "options"), [("id", "--keep-ids"), ("ID", "--ignore-columns ID")]
)
def test_a_small_id_is_not_mistaken_for_an_amount(sales, header, options):
    sales.write("1", header=header)
    sales.run(options)
    assert 10 == sales.balance
