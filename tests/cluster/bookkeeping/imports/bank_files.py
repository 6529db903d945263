"""Writes the same bank statement as CAMT.053, MT940, OFX 1 and OFX 2."""

import io
from decimal import Decimal
from xml.sax.saxutils import escape

from bitnexus.cluster.bookkeeping.imports.formats import open_table
from bitnexus.cluster.bookkeeping.imports.options import FileOptions
from bitnexus.cluster.bookkeeping.imports.staging import Staging
from bitnexus.cluster.bookkeeping.imports.tables import Record, Skipped

ENTRIES = [
    ("2026-03-02", "2500.00", "A1", "Gehalt März"),
    ("2026-03-13", "-4.50", "A2", "Total"),
    ("2026-03-13", "-4.50", "A3", "Total"),
    ("2026-03-14", "-800.125", "A4", "Opening balance"),
]


def closing_of(entries, opening):
    return Decimal(opening) + sum(Decimal(one[1]) for one in entries)


def camt_entry(day, amount, entry_id, memo, status="BOOK", more=""):
    return (
        f"<Ntry>{_camt_amount(amount)}<Sts>{status}</Sts><BookgDt><Dt>{day}</Dt></BookgDt>"
        f"<ValDt><Dt>2026-01-01</Dt></ValDt><AcctSvcrRef>{entry_id}</AcctSvcrRef>{more}"
        f"<AddtlNtryInf>{escape(memo)}</AddtlNtryInf></Ntry>\n"
    )


def camt(entries=ENTRIES, opening="1000.00", closing=None, account="KW81", more=""):
    balances = "".join(
        f"<Bal><Tp><CdOrPrtry><Cd>{code}</Cd></CdOrPrtry></Tp>{_camt_amount(amount)}</Bal>"
        for code, amount in (
            ("OPBD", opening),
            ("CLAV", "7"),
            ("CLBD", closing or closing_of(entries, opening)),
        )
    )
    return (
        '<?xml version="1.0" encoding="UTF-8"?>\n'
        '<Document xmlns="urn:iso:std:iso:20022:tech:xsd:camt.053.001.02"><BkToCstmrStmt><Stmt>'
        f"<Acct><Id><IBAN>{account}</IBAN></Id></Acct>{balances}\n"
        f"{''.join(camt_entry(*one) for one in entries)}{more}</Stmt></BkToCstmrStmt></Document>"
    )


def mt940(entries=ENTRIES, opening="1000.00", closing=None, account="KW81"):
    def money(amount, middle=""):
        return f"{'CD'[Decimal(amount) < 0]}{middle}{str(amount).lstrip('-').replace('.', ',')}"

    lines = [":20:STARTUMS", f":25:{account}", ":28C:1/1", f":60F:{money(opening, '260301KWD')}"]
    for day, amount, entry_id, memo in entries:
        lines += [f":61:260101{day[5:7]}{day[8:]}{money(amount)}NTRFNONREF//{entry_id}"]
        lines += [f":86:{memo}"]
    lines += [f":62F:{money(closing or closing_of(entries, opening), '260331KWD')}", "-", ""]
    return "\r\n".join(lines)


def ofx(entries=ENTRIES, opening="1000.00", account="KW81", more="", *, is_xml=False):
    def leaves(**values):
        return "".join(f"<{n}>{escape(str(v))}{f'</{n}>' * is_xml}\n" for n, v in values.items())

    listed = "".join(
        f"<STMTTRN>{leaves(TRNTYPE='OTHER', DTPOSTED=day.replace('-', '') + '233000[-5:EST]')}"
        f"{leaves(MEMO='', TRNAMT=amount, FITID=entry_id, NAME=memo)}</STMTTRN>"
        for day, amount, entry_id, memo in entries
    )
    header = '<?xml version="1.0"?><?OFX OFXHEADER="200"?>' if is_xml else "OFXHEADER:100\n"
    return (
        f"{header}\n<OFX><BANKMSGSRSV1><STMTTRNRS><STMTRS>{leaves(CURDEF='KWD')}"
        f"<BANKACCTFROM>{leaves(ACCTID=account)}</BANKACCTFROM>"
        f"<BANKTRANLIST>{leaves(DTEND='20260331')}{listed}</BANKTRANLIST>{more}"
        f"<LEDGERBAL>{leaves(BALAMT=closing_of(entries, opening), DTASOF='20260331')}</LEDGERBAL>"
        "</STMTRS></STMTTRNRS></BANKMSGSRSV1></OFX>"
    )


def ofx_xml(*arguments, **options):
    return ofx(*arguments, **options, is_xml=True)


def _camt_amount(amount):
    side = "DBIT" if Decimal(amount) < 0 else "CRDT"
    return f'<Amt Ccy="KWD">{str(amount).lstrip("-")}</Amt><CdtDbtInd>{side}</CdtDbtInd>'


def opened(content, **options):
    data = content.encode() if isinstance(content, str) else content
    return open_table(io.BytesIO(data), "file", FileOptions(user="=a", kind="=b", **options))


def values(content, *keys, **options):
    outcomes = list(opened(content, **options).read())
    assert all(isinstance(one, Record | Skipped) for one in outcomes), outcomes
    records = [one for one in outcomes if isinstance(one, Record)]
    return [tuple(one.payload.get(key) for key in keys) for one in records]


def ids(content):
    staging = Staging(io.BytesIO(), None)
    assert [] == list(staging.load(opened(content).read()))
    return [row.key for row in staging]
