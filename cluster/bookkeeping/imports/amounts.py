"""Parses amounts and currencies as banks write them: `$103.00`, `(25.00)`, `4.711,98 €`, `5.00 DR`.

The decimal mark is clear in `1.250,50` but ambiguous in `1.250`. For an ambiguous amount, the
caller supplies the mark from an option or from the other cells of the column.
"""

import re
from decimal import Decimal
from functools import lru_cache
from typing import Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports.errors import CellError, QuestionError
from bitnexus.cluster.bookkeeping.imports.options import DecimalMark
from bitnexus.cluster.bookkeeping.imports.rows import NumberCell, ShiftJisCell
from bitnexus.consensus.currencies import DECIMALS

_SYMBOLS: Final = {
    "€": "EUR",
    "EURO": "EUR",
    "£": "GBP",
    "₹": "INR",
    "₽": "RUB",
    "РУБ": "RUB",
    "₺": "TRY",
    "₩": "KRW",
    "₪": "ILS",
    "₴": "UAH",
    "₫": "VND",
    "฿": "THB",
    "₱": "PHP",
    "₦": "NGN",
    "ZŁ": "PLN",
    "KČ": "CZK",
    "FT": "HUF",
    "円": "JPY",
    "人民币": "CNY",
    "RMB": "CNY",
    "US$": "USD",
    "CA$": "CAD",
    "A$": "AUD",
    "AU$": "AUD",
    "NZ$": "NZD",
    "HK$": "HKD",
    "S$": "SGD",
    "R$": "BRL",
    "MX$": "MXN",
    "NT$": "TWD",
}
YEN_SIGNS: Final = frozenset({"¥", "￥"})
SHARED_SYMBOLS: Final = {
    "$": "USD|..D|MXN|ARS|CLP|COP|CUP|DOP|UYU|BRL|CVE|MOP|NIO|TOP|WST|USD.+",
    "C$": "CAD|NIO",
    **dict.fromkeys(YEN_SIGNS, "JPY|CN[YH]"),
    "元": "CNY|CNH|TWD|HKD|MOP",
    "KR": "SEK|NOK|DKK|ISK",
    "FR": "CHF|..F",
    "RS": "INR|..R",
    "R": "ZAR",
}
"""The symbols that several currencies use, each with a pattern of codes, the most common first."""

_MAX_CHARACTERS: Final = 100
_MAX_DIGITS: Final = 40
"""The limit on each side of the decimal point. A node omits longer amounts from its totals."""
_PLAIN: Final = str.maketrans(
    dict.fromkeys("\u00a0\u2009\u202f", " ")
    | dict.fromkeys("\u2212\u2013", "-")
    | dict.fromkeys("\u200e\u200f", "")
    | {"\u2019": "'"}
    | {chr(code + 0xFEE0): chr(code) for code in range(ord("!"), ord("~"))}  # fullwidth forms
)
_NUMBER: Final = re.compile(r"[0-9](?:[0-9.,' ]*[0-9])?(?:[.,]-{0,2})?|(?<!\w)[.,][0-9]+")
_SIMPLE: Final = re.compile(r"(-?)([0-9]{1,40}([.,][0-9]{1,2})?)")
"""Matches the most common amounts, which need no further checks."""
_AFFIX: Final = re.compile(r"[-+()]|[^-+()\s]+")
_SIGNS: Final = {
    "": "",
    "+": "+",
    "-": "-",
    "()": "-",
    "DR": "DR",
    "DB": "DR",
    "D": "DR",
    "S": "DR",
    "CR": "CR",
    "C": "CR",
    "H": "CR",
}
_GROUPED: Final = re.compile(r"[1-9][0-9]{0,2}(?:([.,' ])(?:[0-9]{2}\1)*[0-9]{3})(?:\1[0-9]{3})*")
"""An integer grouped in thousands, or in lakhs and crores."""
_AMBIGUOUS: Final = re.compile(r"[1-9][0-9]{0,2}[.,][0-9]{3}")
_CODE: Final = re.compile(r"[A-Z][A-Z0-9]{2,9}")
_FORMAT_TEXT: Final = re.compile(
    r'\[\$([^\]-]*)[^\]]*\]|\[[^\]]*\]|[_*].|"([^"]*)"|([^\s\d#?.,;()_*"\[-]+)'
)
"""Captures the literal text of a number format, without colors, conditions and padding."""


class WrittenAmount(NamedTuple):
    """The parts of an amount, before its decimal mark and its direction are applied."""

    digits: str
    sign: str
    """Empty, `+`, `-`, `DR` or `CR`."""
    symbol: str
    """An ISO 4217 code, one of `SHARED_SYMBOLS`, or empty."""
    mark: DecimalMark | None
    """The decimal mark, if the digits determine it."""

    @property
    def is_zero(self) -> bool:
        """Whether all digits are zero."""
        return not self.digits.strip("0.,")


@lru_cache(maxsize=4096, typed=True)
def split_amount(cell: str) -> WrittenAmount | None:
    """Split a cell into digits, sign and currency. Return None if the cell is not an amount."""
    if isinstance(cell, NumberCell):
        return WrittenAmount(cell.removeprefix("-"), "-" * cell.startswith("-"), "", "point")
    if isinstance(cell, ShiftJisCell):
        cell = cell.replace("\\", "¥")
    if simple := _SIMPLE.fullmatch(cell):
        return WrittenAmount(simple[2], simple[1], "", _decimal_mark(simple[3] or ""))
    return _split_formatted((cell if cell.isascii() else cell.translate(_PLAIN)).strip())


def _split_formatted(text: str) -> WrittenAmount | None:
    found = _NUMBER.search(text) if len(text) <= _MAX_CHARACTERS else None
    if found is None:
        return None
    sign = symbol = ""
    for affix in _AFFIX.findall(f"{text[: found.start()]} {text[found.end() :]}".upper()):
        word = affix.removesuffix(".")
        if word in _SIGNS or word in {"(", ")"}:
            sign += word
        elif symbol in {"", *SHARED_SYMBOLS} and (word in SHARED_SYMBOLS or currency_code(word)):
            symbol = currency_code(word) or word
        else:
            return None
    is_letter_first = text[: found.start()].strip().upper() in {"C", "D", "H", "S"}
    digits = found[0].rstrip("-")  # "12,-" means 12.00, not -12.
    if sign not in _SIGNS or is_letter_first:
        return None
    mark = _decimal_mark(digits)
    whole = digits if mark is None else digits.partition(_character(mark))[0]
    fraction = digits[len(whole) + 1 :]
    if not (_GROUPED.fullmatch(whole) or f"0{whole}".isdigit()) or not f"0{fraction}".isdigit():
        return None
    return WrittenAmount(digits, _SIGNS[sign], symbol, mark)


def magnitude(cell: str, written: WrittenAmount, column_mark: DecimalMark | None) -> Decimal:
    """Return the unsigned value of an amount, with all the decimals that the cell has.

    Raises:
        CellError: the cell contradicts the decimal mark of its column, or has too many digits.
        QuestionError: the cell is ambiguous and `column_mark` is None.
    """
    mark = written.mark or column_mark
    if mark is None and written.symbol in YEN_SIGNS and "," in written.digits:
        mark = "point"  # Yen and yuan never have three decimals.
    if mark is None and _AMBIGUOUS.fullmatch(written.digits):
        small, large = written.digits.replace(",", "."), re.sub("[.,]", "", written.digits)
        point, comma = (small, large) if "." in written.digits else (large, small)
        raise QuestionError(
            f"{cell!r} is ambiguous. Pass `--decimal point` for {point} "
            f"or `--decimal comma` for {comma}.",
            decimal="point",
        )
    if column_mark not in {None, mark} and not isinstance(cell, NumberCell):
        raise CellError(f"{cell!r} has a decimal {mark}, which contradicts --decimal {column_mark}")
    whole, _, fraction = written.digits.partition(_character(mark or "point"))
    if not whole.isdigit():
        whole = re.sub("[.,' ]", "", whole) or "0"
    if max(len(whole), len(fraction)) > _MAX_DIGITS:
        raise CellError(f"the amount has more than {_MAX_DIGITS} digits")
    return Decimal(f"{whole}.{fraction}")


@lru_cache(maxsize=4096)
def currency_code(text: str) -> str | None:
    """Return the ISO 4217 code for a code in any letter case, or for an unambiguous symbol."""
    name = text.translate(_PLAIN).strip().upper()
    return name if name in DECIMALS else _SYMBOLS.get(name.removesuffix("."))


def format_symbol(number_format: str) -> str:
    """Return the currency code or shared symbol in a format such as `[$€-407]0.00`, if any."""
    for parts in _FORMAT_TEXT.findall(number_format.replace("\\", "")):
        text = "".join(parts).strip().upper()
        if code := currency_code(text):
            return code
        if text.removesuffix(".") in SHARED_SYMBOLS:
            return text.removesuffix(".")
    return ""


@lru_cache(maxsize=256)
def read_currency(text: str) -> str:
    """Return the code in a currency cell. Withdrawn codes and other assets are also accepted.

    Raises:
        CellError: the text is not a code or an unambiguous symbol.
    """
    code = currency_code(text) or text.strip().upper()
    if not _CODE.fullmatch(code):
        raise CellError(f"{text!r} is not a currency code. Pass `--currency =CODE`")
    return code


@lru_cache(maxsize=256)
def _decimal_mark(digits: str) -> DecimalMark | None:
    marks = [character for character in digits if character in ",."]
    if not marks or _AMBIGUOUS.fullmatch(digits):
        return None
    is_grouping = marks.count(marks[-1]) > 1
    return "comma" if (marks[-1] == ",") != is_grouping else "point"


def _character(mark: DecimalMark) -> str:
    return "," if mark == "comma" else "."
