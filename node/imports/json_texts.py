"""Splits JSON into the texts of its transactions: lines, an array, or objects over several lines.

A text is cut out as it stands, so that every number keeps its digits. Relies on the standard
library's scanner to find where a value ends.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

from bitnexus.node.api.transaction_decoder import MAX_BODY_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterator

Text = tuple[int, bytes | str]
"""A line's number from 1, and the JSON there; or, as str, what is wrong there."""

_BOM: Final = b"\xef\xbb\xbf"
_SPACE: Final = re.compile(r"[ \t\r\n]*")
_MAX_VALUE_CHARACTERS: Final = 60_000_000
"""The longest value: the whole history of a user is one."""


def _nothing(_: str) -> None:
    """Numbers are only passed over here."""


_SCANNER: Final = json.JSONDecoder(
    parse_int=_nothing, parse_float=_nothing, parse_constant=_nothing
)


def are_lines(head: bytes) -> bool:
    """Whether a JSON text has one value on each line, going by its first line with a value."""
    for line in head.split(b"\n"):
        text = line.strip()
        if text:
            break
    else:
        return True
    if text.startswith(b"["):
        return False
    shown = text.decode("utf-8", "replace")
    try:
        _, end = _SCANNER.raw_decode(shown)
    except json.JSONDecodeError as error:
        # A line that is merely at fault is refused as one; an object goes on where this one ends.
        return error.pos < len(shown)
    except RecursionError:
        return True
    # More than one value on it: they may have been written without any line's end.
    return not shown[end:].lstrip().startswith("{")


def split_lines(chunks: Iterator[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yield each line that is not blank. One that is too long for any transaction is the last."""
    number = 0
    rest = b""
    for chunk in chunks:
        *whole, rest = (rest + chunk).split(b"\n")
        for line in whole:
            number += 1
            if line and not line.isspace():
                yield number, line.removeprefix(_BOM)  # files may have been joined
        if len(rest) > MAX_BODY_BYTES:
            break
    if rest.strip():
        yield number + 1, rest.removeprefix(_BOM)


def split_values(chunks: Iterator[bytes]) -> Iterator[Text]:
    """Yield the values of an array, or of a text that has one after the other."""
    reader = _Values(chunks)
    is_array = reader.take("[")
    if is_array and reader.take("]"):
        is_array = False
    elif is_array or reader.peek():
        while True:
            line, value = reader.value()
            yield line, value
            if isinstance(value, str):
                return
            if is_array and reader.take("]"):
                is_array = False
                break
            if is_array and not reader.take(","):
                yield reader.line, "a comma or ] must stand here, between transactions"
                return
            if not is_array and not reader.peek():
                return
    if reader.peek():
        yield reader.line, "there is more after the end of the array"


class _Values:
    """A text that is read on as it is needed."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self.line = 1
        self._chunks = chunks
        self._text = ""
        self._at = 0

    def peek(self) -> str:
        """The next character that is no space; nothing at the end."""
        while True:
            found = _SPACE.match(self._text, self._at)
            assert found is not None, "it also matches nothing"
            self._move(found.end())
            if self._at < len(self._text):
                return self._text[self._at]
            if not self._read_on():
                return ""

    def take(self, character: str) -> bool:
        """Pass over this character if it comes next."""
        if self.peek() != character:
            return False
        self._move(self._at + 1)
        return True

    def value(self) -> Text:
        """The next value, as it stands, or what is wrong with it."""
        self.peek()
        line = self.line
        while True:
            try:
                _, end = _SCANNER.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                if self._read_on():
                    continue  # it may only have been cut off here
                if len(self._text) > _MAX_VALUE_CHARACTERS:
                    return line, f"a JSON value exceeds {_MAX_VALUE_CHARACTERS:,} characters"
                at_fault = line + self._text.count("\n", self._at, error.pos)
                return at_fault, f"is not JSON: {error.msg}"
            except RecursionError:
                return line, "is nested too deep"
            if end == len(self._text) and self._read_on():
                continue  # a number may go on
            text = self._text[self._at : end]
            self._move(end)
            return line, text.encode()

    def _move(self, at: int) -> None:
        self.line += self._text.count("\n", self._at, at)
        self._at = at

    def _read_on(self) -> bool:
        """Have as much again of the text, without what was taken; False at its end."""
        self._text, self._at = self._text[self._at :], 0
        wanted = 2 * len(self._text)
        parts = [self._text]
        size = len(self._text)
        while size <= wanted and size <= _MAX_VALUE_CHARACTERS:
            chunk = next(self._chunks, b"")
            if not chunk:
                break
            parts.append(chunk.decode())
            size += len(parts[-1])
        is_more = len(parts) > 1
        self._text = "".join(parts)
        return is_more
