"""Finds the references and ids of an account's entries in the text of a bank's lines.

Banks change case, spacing and punctuation, so references are compared without them. A reference
must start and end at a word boundary: `INV-1` is not found in `INV-17`.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Final, NamedTuple
from unicodedata import normalize

from bitnexus.cluster.bookkeeping.reconcile.items import Item
from bitnexus.node.protocol.input.identifiers import id_to_bytes
from bitnexus.node.protocol.input.uuid7 import uuid_text

_WORD: Final = re.compile(r"[^\W_]+")
_ID: Final = re.compile(r"\w[\w:.-]*\w")
_DIGIT: Final = re.compile(r"\d")
_GAP: Final = re.compile(r"(?<!\d) | (?!\d)")
_SERIES: Final = re.compile(r"(?<![^\W_])([^\W\d_]{2,})[\W_]?\d")
_DATE_OR_AMOUNT: Final = re.compile(r"[+-]?\d+[.,]\d\d|\d{4}-\d\d-\d\d|\d\d[./]\d\d[./]\d{2,4}")
_PREFIX: Final = re.compile(r"(?<![^\W_])([^\W\d_]+)[\W_]{0,3}\d")
_NUMBER: Final = re.compile(r"\d+(?:[-/.]\d+)*")
_LONG_KEY: Final = 12
"""From this length on, gaps between digits are ignored too, as in `RF18 5390 0754 7034`."""
_DISTINCTIVE_DIGITS: Final = 5


class Mention(NamedTuple):
    """The transfer ids or the reference keys that a line contains."""

    keys: frozenset[str]
    is_distinctive: bool
    """False for a word or a short number within a text, which can occur by chance."""


class References:
    """The references of the entries, and their mentions in the lines."""

    def __init__(self, lines: Sequence[Item], entries: Sequence[Item]) -> None:
        self.keys = {text: _key(_words(text)) for text in {one.reference for one in entries}}
        """The normalized form of each reference."""
        self._known = set(self.keys.values()) - {""}
        self._longest: dict[str, int] = {}
        """The length of the longest key, by its first character."""
        for key in self._known:
            self._longest[key[0]] = max(len(key), self._longest.get(key[0], 0))
        self._ids = {one.transfer for one in entries}
        self.mentions = {line: found for line in lines if (found := self._mention(line)).keys}

    def contradict(self, lines: list[Item], entries: list[Item]) -> bool:
        """Return whether a line appears to name another payment than these entries."""
        has_reference = any(one.reference for one in entries)
        return self.name_others(lines, entries) or (
            has_reference and any(not self._forms.isdisjoint(_forms_in(one)) for one in lines)
        )

    def name_others(self, lines: list[Item], entries: list[Item]) -> bool:
        """Return whether a line has the id or the distinctive reference of only other entries."""
        own = {key for one in entries for key in (one.transfer, self.keys[one.reference])}
        found = filter(None, map(self.mentions.get, lines))
        return any(one.is_distinctive and own.isdisjoint(one.keys) for one in found)

    def named(self, lines: list[Item], entries: list[Item]) -> list[Item]:
        """Return the entries whose id or distinctive reference is in one of the lines."""
        found = filter(None, map(self.mentions.get, lines))
        keys = {key for one in found if one.is_distinctive for key in one.keys}
        return [one for one in entries if one.transfer in keys or self.keys[one.reference] in keys]

    @cached_property
    def _forms(self) -> set[str | int]:
        """The series of the references, and the lengths of the distinctive numeric references."""
        forms: set[str | int] = set()
        for text, key in self.keys.items():
            if not (digits := key.replace(" ", "")).isdecimal():
                forms.update(_PREFIX.findall(" ".join(_words(text)))[:1])
            elif _is_distinctive(key):
                forms.add(len(digits))
        return forms

    def _mention(self, line: Item) -> Mention:
        details = (cell for cell in line.details if not _DATE_OR_AMOUNT.fullmatch(cell))
        cells = list(filter(None, (line.reference, line.memo, *details)))
        keys = {key for cell in cells for key in self._keys_in(_words(cell))}
        # If a text is both an id and a reference, it stands for all entries with that reference.
        ids = {one for text, one in self._ids_in(cells) if _key(_words(text)) not in keys}
        own = _key(_words(line.reference))
        distinctive = ids or {key for key in keys if key == own or _is_distinctive(key)}
        return Mention(frozenset(distinctive or keys), bool(distinctive))

    def _ids_in(self, cells: list[str]) -> Iterator[tuple[str, str]]:
        """Yield each text that is the id of an entry, with its UUID. Text ids are hashed."""
        words = {word for cell in cells for word in (*cell.split(), *_ID.findall(cell))}
        words |= {word.partition(":")[2] for word in words}
        texts = {*cells, *(word for word in words if _is_distinctive(word) or "-" in word)}
        for text in texts | set(map(str.lower, texts)):
            with suppress(ValueError):  # The text is not a valid id.
                if (transfer := uuid_text(id_to_bytes(text))) in self._ids:
                    yield text, transfer

    def _keys_in(self, words: list[str]) -> Iterator[str]:
        """Yield the longest reference that starts at each word, without overlaps."""
        start = 0
        while start < len(words):
            remaining, found, following = self._longest.get(words[start][0], 0), "", start + 1
            for end in range(start, len(words)):
                remaining -= len(words[end])
                if remaining < 0:
                    break
                if (key := _key(words[start : end + 1])) in self._known:
                    found, following = key, end + 1
            if found:
                yield found
            start = following


def series_of(entry: Item) -> str:
    """Return the letters before the number in an entry's reference, such as `inv` for `INV-17`."""
    found = _SERIES.match(entry.reference)
    return found[1].casefold() if found else ""


def series_in(line: Item) -> set[str]:
    """Return the series of everything in a line that has the form of a numbered reference."""
    return set(_SERIES.findall("  ".join((line.reference, line.memo, *line.details)).casefold()))


def _forms_in(line: Item) -> Iterator[str | int]:
    """Yield the letters before each number in a line, and the length of each number."""
    for cell in (line.reference, line.memo, *line.details):
        yield from _PREFIX.findall(" ".join(_words(cell)))
        for number in _NUMBER.findall(cell):
            if not _DATE_OR_AMOUNT.fullmatch(number):
                lengths = list(map(len, _words(number)))
                yield from (*lengths, sum(lengths))


def _words(text: str) -> list[str]:
    return _WORD.findall(normalize("NFKC", text).casefold())


def _key(words: list[str]) -> str:
    joined = "".join(words)
    return joined if len(joined) >= _LONG_KEY else _GAP.sub("", " ".join(words))


def _is_distinctive(key: str) -> bool:
    digits = key.replace(" ", "")
    return len(digits) >= _DISTINCTIVE_DIGITS if digits.isdecimal() else bool(_DIGIT.search(key))
