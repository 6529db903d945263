"""Reads ISO 20022 bank-to-customer statements (CAMT.053) of any schema version."""

import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Final, NoReturn
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.statements.model import (
    BankEntry,
    BankStatement,
    parse_amount,
    parse_day,
    sequence_number,
    stated_day,
    usable_id,
)

_NOT_BOOKED: Final = frozenset({"PDNG", "INFO", "FUTR"})
_MAX_DEPTH: Final = 100
_NEXT_DOCUMENT: Final = re.compile(r"(?<=Document>)[\s\ufeff]*(?=<\?xml|<(?:\w+:)?Document\b)")
_REMITTANCE: Final = (
    *(f"Refs/{name}" for name in ("EndToEndId", "InstrId", "PmtInfId", "ChqNb")),
    *(f"RmtInf/Strd/{name}" for name in ("CdtrRefInf/Ref", "RfrdDocInf/Nb", "AddtlRmtInf")),
    *(f"RmtInf/Strd/{name}/RefNb" for name in ("TaxRmt", "GrnshmtRmt")),
    "RltdRmtInf/RmtId",
    "AddtlTxInf",
)


def read_camt(text: str) -> list[BankStatement]:
    """Return the statements of one or more XML documents. Raises TableError."""
    return [one for document in _NEXT_DOCUMENT.split(text) for one in _Reader().read(document)]


class _Reader:
    """Converts each entry as soon as it ends, so that the tree of a large file stays small."""

    def __init__(self) -> None:
        self._tree = TreeBuilder()
        self._depth = 0
        self._statements: list[BankStatement] = []
        self._entries: list[BankEntry] = []
        self._pending: list[str] = []
        self._currencies: set[str] = set()
        self._pagination = Element("")

    def read(self, text: str) -> list[BankStatement]:
        parser = expat.ParserCreate(namespace_separator=" ")
        parser.buffer_text = True
        parser.StartDoctypeDeclHandler = _refuse_doctype
        parser.StartElementHandler = self._start
        parser.EndElementHandler = self._end
        parser.CharacterDataHandler = self._tree.data
        try:
            parser.Parse(text.lstrip(), True)  # noqa: FBT003 - positional only
        except expat.ExpatError as error:
            raise TableError(f"the file is not well-formed XML: {error}") from error
        except TableError as error:
            raise TableError(f"line {parser.CurrentLineNumber}: {error}") from error
        if not self._statements:
            root = self._tree.close()
            name = next((one for one in root if root.tag == "Document"), root).tag
            raise TableError(
                f"the file is XML with the element <{name:.50}>, but has no CAMT.053 statement "
                "(<BkToCstmrStmt> with <Stmt>). Download the account statement as CAMT.053"
            )
        return self._statements

    def _start(self, name: str, attributes: dict[str, str]) -> None:
        self._depth += 1
        if self._depth > _MAX_DEPTH:
            raise TableError(f"the XML elements are nested more than {_MAX_DEPTH} levels deep")
        self._tree.start(_local(name), attributes)

    def _end(self, name: str) -> None:
        self._depth -= 1
        element = self._tree.end(_local(name))
        if element.tag == "Ntry":
            self._add_entry(element)
            element.clear()
        elif element.tag == "MsgPgntn":
            self._pagination = element
        elif element.tag == "Stmt":
            self._statements.append(self._statement(element))
            self._entries, self._pending, self._currencies = [], [], set()
            element.clear()

    def _add_entry(self, entry: Element) -> None:
        status, amount = _text(entry, "Sts/Cd", "Sts/Prtry", "Sts"), _signed(entry)
        if status in _NOT_BOOKED:
            self._pending.append(f"{amount:f} with the status {status}")
            return
        if status != "BOOK":
            raise TableError(f"the entry's status <Sts> is {status[:50]!r}. Expected BOOK or PDNG")
        self._currencies.add(_currency(entry))
        # A batch is one entry of the account. Its details describe the individual payments.
        details = entry.findall("NtryDtls/TxDtls")
        single = details[0] if len(details) == 1 else Element("")
        is_reversal = _text(entry, "RvslInd") in {"true", "1"}
        party = "RltdPties/Cdtr" if (amount < 0) != is_reversal else "RltdPties/Dbtr"
        day = _text(entry, "BookgDt/Dt", "BookgDt/DtTm", "ValDt/Dt", "ValDt/DtTm")
        self._entries.append(
            BankEntry(
                parse_day(day, "the booking date <BookgDt>"),
                amount,
                # NtryRef is not used, because many banks number the entries of each file from 1.
                usable_id(_text(entry, "AcctSvcrRef") or _text(single, "Refs/AcctSvcrRef")),
                _unstructured(single)
                or _text(entry, "AddtlNtryInf")
                or _text(single, "AddtlTxInf"),
                usable_id(_text(single, "RmtInf/Strd/CdtrRefInf/Ref", "Refs/EndToEndId")),
                _text(single, f"{party}/Nm", f"{party}/Pty/Nm"),
                _text(single, f"{party}Acct/Id/IBAN", f"{party}Acct/Id/Othr/Id"),
                tuple(_remittance(entry)),
            )
        )

    def _statement(self, statement: Element) -> BankStatement:
        pagination = next(statement.iterfind("StmtPgntn"), self._pagination)
        page = sequence_number(_text(pagination, "PgNb"))
        is_last = _text(pagination, "LastPgInd") not in {"false", "0"}
        opening, closing = ends = _booked_balances(statement, is_first=page <= 1, is_last=is_last)
        self._currencies.update(_currency(one) for one in ends if one is not None)
        first, last = ("" if one is None else _text(one, "Dt/Dt", "Dt/DtTm") for one in ends)
        currencies = (self._currencies - {""}) or {_text(statement, "Acct/Ccy")}
        if len(currencies) > 1:
            raise TableError(f"the statement mixes the currencies {', '.join(sorted(currencies))}")
        start = _text(statement, "FrToDt/FrDtTm")
        is_previous = opening is not None and _text(opening, "Tp/CdOrPrtry/Cd", "Tp/Cd") == "PRCD"
        return BankStatement(
            _text(statement, "Acct/Id/IBAN", "Acct/Id/Othr/Id"),
            currencies.pop(),
            self._entries,
            None if opening is None else _signed(opening),
            None if closing is None else _signed(closing),
            tuple(self._pending),
            first_day=stated_day(start or first),
            repeats_closing_day=is_previous and not start,
            last_day=stated_day(last or _text(statement, "FrToDt/ToDtTm")),
            sequence=(sequence_number(_text(statement, "ElctrncSeqNb")), page),
        )


def _booked_balances(
    statement: Element, *, is_first: bool, is_last: bool
) -> tuple[Element | None, Element | None]:
    """Return the balances before and after the entries of a page.

    Pages are joined by ITBD, or by OPBD and CLBD with the subtype INTM. The types OPAV, ITAV, CLAV,
    FWAV, XPCD and INFO are not sums of booked entries.
    """

    def find(code: str) -> list[Element]:
        balances = statement.iterfind("Bal")
        found = [one for one in balances if _text(one, "Tp/CdOrPrtry/Cd", "Tp/Cd") == code]
        return [one for one in found if _text(one, "Tp/SubTp/Cd") == "INTM"] or found

    openings, interim, closings = find("OPBD") or find("PRCD"), find("ITBD"), find("CLBD")
    if interim and not (closings and is_last):
        closings = [interim.pop()]
        openings = openings or interim
    if interim and not is_first:
        openings = interim
    return openings[0] if openings else None, closings[-1] if closings else None


def _remittance(entry: Element) -> Iterator[str]:
    """Yield the references and texts of all payments of an entry."""
    yield from (one.text or "" for one in entry.iterfind("NtryDtls/Btch/PmtInfId"))
    for payment in entry.iterfind("NtryDtls/TxDtls"):
        yield from (one.text or "" for path in _REMITTANCE for one in payment.iterfind(path))
        yield _unstructured(payment)
    yield _text(entry, "AddtlNtryInf")


def _unstructured(payment: Element) -> str:
    return " ".join(one.text or "" for one in payment.iterfind("RmtInf/Ustrd")).strip()


def _refuse_doctype(*_: object) -> NoReturn:
    raise TableError("the file has a DOCTYPE, which can declare XML entities and is not allowed")


def _local(name: str) -> str:
    return name.rpartition(" ")[2]


def _text(element: Element, *paths: str) -> str:
    """Return the first text at one of the paths that is not blank."""
    return next(filter(None, (element.findtext(path, "").strip() for path in paths)), "")


def _signed(element: Element) -> Decimal:
    """Return the amount of an entry or a balance. A reversal states its own direction too."""
    amount, side = parse_amount(_text(element, "Amt"), "<Amt>"), _text(element, "CdtDbtInd")
    if side not in {"CRDT", "DBIT"}:
        raise TableError(f"<CdtDbtInd> is {side[:50]!r}. Expected CRDT or DBIT")
    if amount < 0:
        raise TableError(f"<Amt> {amount:f} is negative, but only <CdtDbtInd> may state the sign")
    return amount.copy_negate() if side == "DBIT" and amount else amount


def _currency(element: Element) -> str:
    return next((one.get("Ccy", "") for one in element.iterfind("Amt")), "")
