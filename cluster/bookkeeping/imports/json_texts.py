"""Splits JSON lines, a JSON array or concatenated JSON objects into individual JSON values.

The values are not re-encoded, so every number keeps its digits.
"""

import json
import re
from collections.abc import Iterator
from typing import Final

from bitnexus.node.protocol.batch_limits import MAX_BODY_BYTES

type Text = tuple[int, bytes | str]
"""A line number, counted from 1, and either the JSON as bytes or an error message as str."""

_BOM: Final = b"\xef\xbb\xbf"
_SPACE: Final = re.compile(r"[ \t\r\n]*")
_MAX_VALUE_CHARACTERS: Final = 60_000_000
"""Large enough for a user's history, which is a single value."""


def _nothing(_: str) -> None:
    """Discard a number. The scanner only looks for the end of a value."""


_SCANNER: Final = json.JSONDecoder(
    parse_int=_nothing, parse_float=_nothing, parse_constant=_nothing
)


def are_lines(head: bytes) -> bool:
    """Return whether a file has one value per line, judging by its first value."""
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
        # An error at the end of the line means that the object continues on the next line.
        return error.pos < len(shown)
    except RecursionError:
        return True
    # A second object on the line means that the values are concatenated.
    return not shown[end:].lstrip().startswith("{")


def split_lines(chunks: Iterator[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yield each line that is not blank. Stop after a line that exceeds the size limit."""
    number = 0
    rest = b""
    for chunk in chunks:
        *whole, rest = (rest + chunk).split(b"\n")
        for line in whole:
            number += 1
            if line and not line.isspace():
                yield number, line.removeprefix(_BOM)  # Each concatenated file can have a BOM.
        if len(rest) > MAX_BODY_BYTES:
            break
    if rest.strip():
        yield number + 1, rest.removeprefix(_BOM)


def split_values(chunks: Iterator[bytes]) -> Iterator[Text]:
    """Yield the elements of an array, or concatenated values."""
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
                yield reader.line, "expected a comma or ] after a transaction"
                return
            if not is_array and not reader.peek():
                return
    if reader.peek():
        yield reader.line, "unexpected text after the end of the array"


class _Values:
    """A buffered reader of JSON values."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self.line = 1
        self._chunks = chunks
        self._text = ""
        self._at = 0

    def peek(self) -> str:
        """Return the next character that is not whitespace, or an empty string at the end."""
        while True:
            found = _SPACE.match(self._text, self._at)
            assert found is not None, "_SPACE always matches, even an empty string"
            self._move(found.end())
            if self._at < len(self._text):
                return self._text[self._at]
            if not self._read_more():
                return ""

    def take(self, character: str) -> bool:
        """Consume a character if it is the next one."""
        if self.peek() != character:
            return False
        self._move(self._at + 1)
        return True

    def value(self) -> Text:
        """Return the text of the next value, or an error message."""
        self.peek()
        line = self.line
        while True:
            try:
                _, end = _SCANNER.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                if self._read_more():
                    continue  # The buffer may end inside the value.
                if len(self._text) > _MAX_VALUE_CHARACTERS:
                    return line, f"a JSON value exceeds {_MAX_VALUE_CHARACTERS:,} characters"
                error_line = line + self._text.count("\n", self._at, error.pos)
                return error_line, f"is not JSON: {error.msg}"
            except RecursionError:
                return line, "is nested too deeply"
            if end == len(self._text) and self._read_more():
                continue  # The buffer may end inside a number.
            text = self._text[self._at : end]
            self._move(end)
            return line, text.encode()

    def _move(self, at: int) -> None:
        self.line += self._text.count("\n", self._at, at)
        self._at = at

    def _read_more(self) -> bool:
        """Drop the consumed text and double the buffer. Return False at the end or the limit."""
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
