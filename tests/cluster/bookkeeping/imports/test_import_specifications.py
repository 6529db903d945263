"""The code lists, balances, pages, dates and remittance fields of the bank formats."""

import pytest

from bitnexus.cluster.bookkeeping.imports.errors import TableError
from tests.cluster.bookkeeping.imports.bank_files import (
    ENTRIES,
    camt,
    camt_entry,
    ids,
    ofx,
    opened,
    values,
)


def read(content):
    table = opened(content)
    list(table.read())
    return table


def swift(opening, closing, *lines, number="1/1"):
    fields = [":20:S", ":25:42", f":28C:{number}", f":60{opening}", *lines, f":62{closing}"]
    return "\r\n".join([*fields, "-", ""])


def page(number, balances):
    """Return one of three pages, with a payment of 10. A balance is `TYPE:AMOUNT[:SUBTYPE]`."""
    stated = "".join(
        f"<Bal><Tp><CdOrPrtry><Cd>{code}</Cd></CdOrPrtry><SubTp><Cd>{''.join(sub)}</Cd></SubTp>"
        f"</Tp><Amt>{amount}</Amt><CdtDbtInd>CRDT</CdtDbtInd></Bal>"
        for code, amount, *sub in (one.split(":") for one in balances.split())
    )
    return (
        f'<?xml version="1.0"?><Document><BkToCstmrStmt><GrpHdr><MsgPgntn><PgNb>{number}</PgNb>'
        f"<LastPgInd>{int(number == 3)}</LastPgInd></MsgPgntn></GrpHdr><Stmt>{stated}"
        f"{camt_entry('2026-03-02', '10', '', '')}</Stmt></BkToCstmrStmt></Document>\n"
    )


@pytest.mark.parametrize(
    "balances",
    [
        ["PRCD:5 ITBD:15 ITAV:1", "ITBD:15 ITBD:25", "ITBD:25 CLBD:35 CLAV:1 FWAV:1"],
        ["OPBD:5 CLBD:15:INTM", "OPBD:5 OPBD:15:INTM CLBD:25:INTM CLBD:35", "OPBD:25:INTM CLBD:35"],
        ["OPBD:5", "", "CLBD:35"],
    ],
)
def test_camt_pages_are_joined_by_their_balances(balances):
    first, second, third = (page(*one) for one in enumerate(balances, 1))
    table = read(third + first + second)
    assert ([(5, 35)], True, []) == (
        table.balances.periods,
        table.balances.is_confirmed,
        table.warnings(),
    )
    assert 3 == len(set(ids(first + second + third)))
    with pytest.raises(TableError, match="missing or repeated"):
        opened(first + third)


@pytest.mark.parametrize(
    "content",
    [
        page(1, "PRCD:5 ITBD:99"),
        page(2, "ITBD:5 ITBD:99"),
        page(3, "ITBD:5 CLBD:99"),
        swift("F:C260301EUR98,", "F:C260302EUR99,", ":61:260302C1,NTRF")
        + swift("F:C260303EUR5,", "F:C260304EUR5,"),
    ],
)
def test_every_booked_balance_is_checked(content):
    with pytest.raises(TableError, match="closes with 99"):
        opened(content)


@pytest.mark.parametrize(
    ("first", "last", "dates", "expected"),
    [
        ("260107", "260108", "2511200108", "2026-01-08"),
        ("251229", "251231", "2602151230", "2025-12-30"),
        ("240228", "240229", "2312310229", "2024-02-29"),
        ("240101", "261231", "2403020303", "2024-03-03"),
        ("260101", "260131", "260105", "2026-01-05"),
        ("260107", "260108", "251120", "2026-01-08"),
        ("000000", "000000", "2601021231", "2025-12-31"),
    ],
)
def test_mt940_entry_falls_into_its_statement(first, last, dates, expected):
    content = swift(f"F:C{first}EUR1,", f"F:C{last}EUR2,", f":61:{dates}C1,NTRFNONREF")
    assert [(expected,)] == values(content, "date")


@pytest.mark.parametrize("rest", ["//1001", " //1001", "", "\r"])
def test_mt940_entry_needs_no_transaction_type(rest):
    content = swift("F:C260301NGN500,", "F:C260303NGN250,50", f":61:2603030303DN249,50{rest}")
    assert [("2026-03-03", "-249.50")] == values(content, "date", "amount")
    assert ("1001" in rest) == ("1001" in str(list(opened(content).read())))


def test_statements_are_ordered_by_their_own_dates_and_numbers():
    table = read(
        swift("M:C260305EUR3,", "F:C260305EUR4,", ":61:2602010201C1,NTRF", number="2/2")
        + swift("F:C260302EUR2,", "M:C260305EUR3,", ":61:260305C1,NTRF", number="2/1")
        + swift("F:C260101EUR1,", "F:C260302EUR2,", ":61:260302C1,NTRF", number="99")
    )
    assert ([(1, 4)], ("2026-01-02", "2026-03-05")) == (table.balances.periods, table.days)


@pytest.mark.parametrize(
    ("rest", "memo", "remittance"),
    [
        ("\r\n:86:166?20SVWZ+INV-1 and IN?32Shop?60V-2ABWA+Firm", "INV-1 and INV-2", None),
        ("OWN-1\r\n:86:166?20INV-1?21EREF+E1?22KREF+K1?23SVWZ+Rent", "Rent", "OWN-1 | INV-1 | K1"),
        ("\r\n:86:/NAME/SHOP/REMI/INV-1\r\n2", "/NAME/SHOP/REMI/INV-12", None),
        (f"\r\n:86:{'x' * 59} INV-1\r\n2\r\nRent", f"{'x' * 59} INV-12 Rent", None),
        ("NONREF//B1\r\nINV-1\r\n:86:Rent", "Rent", "INV-1"),
    ],
)
def test_mt940_keeps_invoice_numbers(rest, memo, remittance):
    content = swift("F:C260301EUR1,", "F:C260302EUR2,", f":61:260302C1,NTRF{rest}")
    assert [(memo, remittance)] == values(content, "memo", "remittance")


def batch(count):
    payments = "".join(
        f"<TxDtls><Refs><EndToEndId>E{n}</EndToEndId><InstrId>NOTPROVIDED</InstrId></Refs><RmtInf>"
        f"<Ustrd>Rent</Ustrd><Strd><RfrdDocInf><Nb>INV-{n}</Nb></RfrdDocInf></Strd>"
        f"<Strd><CdtrRefInf><Ref>RF{n}</Ref></CdtrRefInf></Strd></RmtInf></TxDtls>"
        for n in range(count)
    )
    return camt([("2026-03-02", "5", "A", "", "BOOK", f"<NtryDtls>{payments}</NtryDtls>")])


def test_camt_keeps_the_references_of_every_payment():
    assert [("RF0", "E0 | INV-0")] == values(batch(1), "payer_reference", "remittance")
    assert [("E0 | RF0 | INV-0 | Rent | E1 | RF1 | INV-1",)] == values(batch(2), "remittance")


def test_a_large_batch_fits_into_a_transaction():
    assert 1 == len(ids(batch(3_000)))


def typed(kind):
    return ofx(ENTRIES[:1]).replace("OTHER", kind)


@pytest.mark.parametrize("kind", ["CASH", "DIRECTDEBIT", "REPEATPMT", "CHECK", "SRVCHG", "POS"])
def test_unsigned_ofx_debit_is_never_income(kind):
    with pytest.raises(TableError, match="--unsigned debit"):
        opened(typed(kind))
    assert [("-2500.00",)] == values(typed(kind), "amount", unsigned="debit")


@pytest.mark.parametrize("kind", ["CREDIT", "DEP", "DIRECTDEP", "DIV"])
def test_unsigned_ofx_credit_is_income(kind):
    assert [("2500.00",)] == values(typed(kind), "amount", unsigned="debit")


@pytest.mark.parametrize("kind", ["INT", "XFER", "OTHER"])
def test_unsigned_ofx_type_without_a_direction_needs_a_decision(kind):
    with pytest.raises(TableError, match="--debit-values"):
        opened(typed(kind), unsigned="debit")
    for debits, amount in ((kind, "-2500.00"), ("none", "2500.00")):
        assert [(amount,)] == values(typed(kind), "amount", unsigned="debit", debit_values=debits)


@pytest.mark.parametrize(("time", "is_used"), [("000000", True), ("", True), ("180000", False)])
def test_ofx_period_that_ends_at_midnight_excludes_the_new_day(time, is_used):
    content = ofx().replace("END>20260331", "END>20260401000000")
    assert is_used == bool(
        read(content.replace("OF>20260331", f"OF>20260401{time}")).balances.periods
    )
