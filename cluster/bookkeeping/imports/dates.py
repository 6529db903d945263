"""Parses the date column of a table, using the same day, month and year order for every cell."""

import re
from collections import Counter
from collections.abc import Mapping
from datetime import date
from functools import lru_cache
from typing import Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports.errors import CellError, QuestionError
from bitnexus.cluster.bookkeeping.imports.names import fold

_POSITIONS: Final = {"day-first": (2, 1, 0), "month-first": (2, 0, 1), "year-first": (0, 1, 2)}
"""The positions of the year, the month and the day among the three numbers of a date."""
_MONTH_NAMES: Final = (
    "january januar janner janvier enero gennaio januari janeiro",
    "february februar fevrier febrero febbraio februari fevereiro",
    "march marz mrz mars marzo maart mrt marco",
    "april avril abril aprile",
    "may mai mayo maggio mei maio maj",
    "june juni juin junio giugno junho",
    "july juli juillet julio luglio julho",
    "august aout agosto augustus",
    "september septembre septiembre settembre setembro",
    "october oktober octobre octubre ottobre outubro",
    "november novembre noviembre novembro",
    "december dezember decembre diciembre dicembre dezembro",
)
_TIME: Final = r"(?P<time>(?:T|,? +)[0-9]{1,2}[:.][0-9]{2}.*)?"
_WEEKDAY: Final = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
_NUMERIC: Final = re.compile(
    rf"{_WEEKDAY}([0-9]{{1,4}})[/.年-] ?([0-9]{{1,2}})[/.月-] ?([0-9]{{1,4}})[.日]?{_TIME}",
    re.IGNORECASE,
)
SPACED_DATE: Final = re.compile(
    r"([0-9]{4} [0-9]{1,2} [0-9]{1,2}|[0-9]{1,2} [0-9]{1,2} [0-9]{4})\b"
)
"""Requires a full year, because `20 11 12` is more likely a sort code."""
_COMPACT: Final = re.compile(rf"([0-9]{{8}}|[0-9]{{6}}$)(?:([0-9]{{6}})(?:[.\[].*)?)?{_TIME}")
_DAY: Final = r"(?P<day>[0-9]{1,2})(?:st|nd|rd|th)?"
_MONTH: Final = r"(?P<month>[^\W\d]{3,10})"
_YEAR: Final = r"(?P<year>[0-9]{4}|[0-9]{2})"
_NAMED: Final = [
    re.compile(rf"{_WEEKDAY}{first}[ ./-]*{second}[ .,/-]{gap}{_YEAR}{_TIME}", re.IGNORECASE)
    for first, second, gap in ((_DAY, _MONTH, "*"), (_MONTH, _DAY, "+"))
]
_YEARS: Final = range(1900, 2200)
_CENTURY: Final = 100
_MAX_CHARACTERS: Final = 64


class WrittenDate(NamedTuple):
    """The possible meanings of a date cell."""

    readings: Mapping[str, tuple[int, int, int]]
    """Year, month and day for each order in which the cell is valid. The year may be below 100."""
    time: str
    """The text after the date, such as ` 14:30`."""


@lru_cache(maxsize=4096)
def split_date(cell: str) -> WrittenDate | None:
    """Return the possible meanings of a cell, or None if it is not a date in any order."""
    text = cell.strip()
    if len(text) > _MAX_CHARACTERS:
        return None
    if SPACED_DATE.match(text):
        text = text.replace(" ", "-", 2)
    readings: dict[str, tuple[int, int, int] | None] = {}
    time = None
    if found := _NUMERIC.fullmatch(text):
        time = found["time"]
        for order, positions in _POSITIONS.items():
            readings[order] = _valid(*(found[at + 1] for at in positions))
        if len(found[1]) == len("2026"):
            readings = dict.fromkeys(_POSITIONS, readings["year-first"])
    elif found := _COMPACT.fullmatch(text):
        digits, clock = found[1], found[2]
        time = f" {clock[:2]}:{clock[2:4]}:{clock[4:]}" if clock else found["time"]
        readings["day-first"] = _valid(digits[4:], digits[2:4], digits[:2])
        readings["month-first"] = _valid(digits[4:], digits[:2], digits[2:4])
        readings["year-first"] = _valid(digits[:-4], digits[-4:-2], digits[-2:])
    elif found := _NAMED[0].fullmatch(text) or _NAMED[1].fullmatch(text):
        time = found["time"]
        reading = _valid(found["year"], str(_month(found["month"])), found["day"])
        readings = dict.fromkeys(_POSITIONS, reading)
    valid = {order: reading for order, reading in readings.items() if reading is not None}
    return WrittenDate(valid, time or "") if valid else None


@lru_cache(maxsize=4096)
def label_of(cell: str) -> str:
    """Return the words of a cell without numbers and months, which differ between statements."""
    words = (word for word in cell.split() if not any(map(str.isdigit, word)) and fold(word))
    return " ".join(word for word in words if len(fold(word)) < len("May") or not _month(word))


class DateColumn:
    """Determines the order of a date column from all its cells, and then reads the cells."""

    def __init__(self, order: str | None, century_start: int | None) -> None:
        self._order = order
        self._century_start = century_start
        self._votes: Counter[str] = Counter()
        self._forms: set[tuple[bool, bool]] = set()
        """The kinds of cell seen, as pairs: (the year comes first, the day is 12 or less)."""
        self.read = lru_cache(maxsize=4096)(self._read)

    @property
    def has_dates(self) -> bool:
        """Whether any surveyed cell is a date."""
        return bool(self._votes)

    def survey(self, cell: str) -> None:
        """Count a vote for each date order in which the cell is valid."""
        if written := split_date(cell):
            _, month, day = next(iter(written.readings.values()))
            if month != day:
                is_fixed = len(written.readings) == len(_POSITIONS) and cell[:4].isdigit()
                self._forms.add((is_fixed, day <= len(_MONTH_NAMES)))
            # By convention, the month never comes first in a date with dots.
            is_dotted = "." in cell.strip()[:3] and "day-first" in written.readings
            for order in written.readings:
                self._votes[order] += not (is_dotted and order == "month-first")

    def orders(self) -> list[str]:
        """Return the date order from the options, or else the orders that fit the most cells."""
        most = max(self._votes.values(), default=0)
        fitting = [order for order in _POSITIONS if self._votes[order] == most]
        return fitting if self._order is None else [self._order]

    def check_conversion(self) -> None:
        """Raise QuestionError if a spreadsheet seems to have converted only ambiguous dates."""
        if self._order is None and self._forms == {(True, True), (False, False)}:
            raise QuestionError(
                "only the dates up to the 12th of a month were converted, so a spreadsheet may "
                "have swapped their day and month. Import the original file, or pass "
                f"`--dates {self.orders()[0]}` if the dates are correct.",
                dates=self.orders()[0],
            )

    def _read(self, cell: str) -> tuple[str, str]:
        """Return the date of a cell as YYYY-MM-DD, and the text after the date.

        Raises:
            CellError: the cell is not a date in the order of the column.
            QuestionError: the order or the century is ambiguous.
        """
        written = split_date(cell)
        if written is None:
            raise CellError(f"{cell!r} is not a date")
        orders = self.orders()
        readings = {order: written.readings[order] for order in orders if order in written.readings}
        if not readings:
            raise CellError(f"{cell!r} does not match the column's date order ({orders[0]})")
        year, month, day = next(iter(readings.values()))
        questions = []
        if len(set(readings.values())) > 1:
            options = " or ".join(f"`--dates {order}`" for order in readings)
            questions.append(f"{cell!r} is ambiguous. Pass {options}.")
        if year < _CENTURY and self._century_start is None:
            questions.append(
                f"{cell!r} has a two-digit year. Pass the earliest possible year: "
                "`--century-start 1950` reads 99 as 1999 and 26 as 2026."
            )
        if questions:
            raise QuestionError(" ".join(questions), dates=next(iter(readings)), century_start=1950)
        if len(readings) < len(orders):
            raise CellError(f"{cell!r} is {next(iter(readings))}, but other dates are not")
        if year < _CENTURY and self._century_start is not None:
            year = self._century_start + (year - self._century_start) % _CENTURY
        try:
            return date(year, month, day).isoformat(), written.time
        except ValueError as error:
            raise CellError(f"{cell!r} is not a date in {year}") from error


def _valid(year: str, month: str, day: str) -> tuple[int, int, int] | None:
    is_short = len(year) == len("26")
    if len(day) > len("31") or not (is_short or int(year) in _YEARS):
        return None
    try:
        date(int(year) + 2000 * is_short, int(month), int(day))
    except ValueError:
        return None
    return int(year), int(month), int(day)


def _month(name: str) -> int:
    """Return the number of the month whose name has this prefix, or 0 unless exactly one does."""
    start = f" {fold(name)}"
    found = [number for number, names in enumerate(_MONTH_NAMES, 1) if start in f" {names}"]
    return found[0] if len(found) == 1 else 0
