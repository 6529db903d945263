"""Locates the first error in a JSON document, so that the response can give its path.

msgspec rejects bad input quickly, but it does not always report the location, and it accepts some
input that a ledger must reject. This scanner reads tokens without building values, and stops after
a fixed number of tokens.
"""

import json
import math
import re
from dataclasses import dataclass
from itertools import count
from typing import Final

from bitnexus.consensus.payload import MAX_PAYLOAD_DEPTH
from bitnexus.node.protocol.input.exact_numbers import is_exact, precision_error

MAX_TOKENS: Final = 1_000
"""The limit on tokens per scan (about 2 ms), which bounds the cost of each invalid request."""
MAX_TEXT_BYTES: Final = 512 * 1024
"""The largest document that is scanned."""

_TOKEN: Final = re.compile(
    r"""[ \t\n\r]*+(?:
        (?P<text>"(?:[^"\\\x00-\x1f]++|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4})*+")
      | (?P<number>-?(?:0|[1-9][0-9]*+)(?P<real>\.[0-9]++)?(?P<power>[eE][+-]?[0-9]++)?)
        (?![0-9A-Za-z.+-])
      | (?P<word>true|false|null)\b
      | (?P<mark>[\[\]{},:])
      | (?P<end>\Z)
    )""",
    re.VERBOSE,
)
_NOT_JSON: Final = re.compile(r"[ \t\n\r]*+(?P<found>-?[0-9A-Za-z_.+-]{1,20}|.?)", re.DOTALL)
_MIN_INTEGER: Final = -(1 << 63)
_MAX_INTEGER: Final = (1 << 64) - 1
_MAX_INTEGER_DIGITS: Final = 20
_MAX_SHOWN_KEY: Final = 40
_MAX_SHOWN_TOKEN: Final = 20
_NO_TEXT: Final = "contains an unterminated string, or an invalid character or escape"


@dataclass(frozen=True, slots=True)
class JsonViolation:
    """An error in a JSON document and its path. `is_syntax` is true if the JSON is malformed."""

    path: str
    detail: str
    is_syntax: bool


class _ViolationError(Exception):
    def __init__(self, finding: JsonViolation | None) -> None:
        super().__init__()
        self.finding = finding


def find_violation(text: bytes, *, path: str = "$", depth_around: int = 1) -> JsonViolation | None:
    """Return the first error in a JSON document, or None if the limited scan finds no error.

    `path` is the path of the document itself. `depth_around` is the number of containers around a
    payload, which may itself be nested MAX_PAYLOAD_DEPTH levels deep.
    """
    if len(text) > MAX_TEXT_BYTES:
        return None
    # Invalid UTF-8 becomes an unpaired surrogate, which is then reported with its string's path.
    scanner = _Scanner(text.decode("utf-8", "surrogateescape"), path, depth_around)
    try:
        scanner.run()
    except _ViolationError as found:
        return found.finding
    return None


def show_step(step: str | int) -> str:
    """Format one step of a JSON path: `.memo`, `['two words']` or `[3]`."""
    if isinstance(step, int):
        return f"[{step}]"
    short = step if len(step) <= _MAX_SHOWN_KEY else step[:_MAX_SHOWN_KEY] + "..."
    return f".{short}" if short.isidentifier() else f"[{short!a}]"


class _Scanner:
    """A recursive-descent JSON scanner, limited to the maximum nesting depth of a payload."""

    def __init__(self, text: str, path: str, depth_around: int) -> None:
        self._text = text
        self._place = 0
        self._left = MAX_TOKENS
        self._depth = 0
        self._max_depth = depth_around + MAX_PAYLOAD_DEPTH
        self._path = [path]
        """The root path, followed by one step for each open container."""

    def run(self) -> None:
        """Scan the document. Raises _ViolationError at the first error or at the scan limit."""
        self._take_value(self._next())
        if self._match().lastgroup != "end":
            raise self._fault("has extra data after the JSON value")

    def _next(self) -> re.Match[str]:
        """Read the next token. The end of the input is an error."""
        token = self._match()
        if token.lastgroup == "end":
            raise self._fault("ends too early")
        return token

    def _match(self) -> re.Match[str]:
        if not self._left:
            raise _ViolationError(None)
        self._left -= 1
        token = _TOKEN.match(self._text, self._place)
        if token is None:
            raise self._not_json()
        self._place = token.end()
        return token

    def _take_value(self, token: re.Match[str]) -> None:
        mark = token["mark"]
        if mark in {"{", "["}:
            if self._depth >= self._max_depth:
                del self._path[self._max_depth - MAX_PAYLOAD_DEPTH + 1 :]
                detail = f"is nested deeper than {MAX_PAYLOAD_DEPTH}"
                raise self._fault(detail, is_syntax=False)
            self._depth += 1
            self._path.append("")
            (self._take_members if mark == "{" else self._take_items)()
            self._path.pop()
            self._depth -= 1
        elif mark is not None:
            raise self._fault(f"expected a value, found {mark!a}")
        elif token["text"] is not None:
            self._read_text(token["text"], "")
        elif token["number"] is not None:
            self._check_number(token)

    def _take_members(self) -> None:
        """Scan an object after its opening brace."""
        keys: set[str] = set()
        token = self._next()
        while keys or token["mark"] != "}":
            self._path[-1] = ""  # An invalid key is reported at the object's path.
            if token["text"] is None:
                raise self._fault("expected a key in double quotes")
            key = self._read_text(token["text"], "has a key that ")
            self._path[-1] = show_step(key)
            if key in keys:
                raise self._fault("is a duplicate key", is_syntax=False)
            keys.add(key)
            self._expect(":", "a colon")
            self._take_value(self._next())
            if self._expect(",}", "a comma or a closing bracket") == "}":
                return
            token = self._next()

    def _take_items(self) -> None:
        """Scan an array after its opening bracket."""
        self._path[-1] = show_step(0)
        token = self._next()
        if token["mark"] == "]":
            return
        for number in count(1):
            self._take_value(token)
            if self._expect(",]", "a comma or a closing bracket") == "]":
                return
            self._path[-1] = show_step(number)
            token = self._next()

    def _expect(self, marks: str, what: str) -> str:
        token = self._next()
        mark = token["mark"]
        if mark is None or mark not in marks:
            found = token.group().strip()[:_MAX_SHOWN_TOKEN]
            raise self._fault(f"expected {what}, found {found!a}")
        return mark

    def _read_text(self, token: str, subject: str) -> str:
        """Decode a string token, rejecting unpaired surrogates and NUL."""
        text: str = json.loads(token)
        if any("\ud800" <= character <= "\udfff" for character in text):
            raise self._fault(f"{subject}contains an unpaired surrogate or invalid UTF-8")
        if "\x00" in text:
            raise self._fault(f"{subject}must not contain a NUL character", is_syntax=False)
        return text

    def _check_number(self, token: re.Match[str]) -> None:
        number = token["number"]
        if token["real"] is not None or token["power"] is not None:
            if not math.isfinite(float(number)):
                raise self._fault("is out of range for a 64-bit float", is_syntax=False)
            if not is_exact(number):
                raise self._fault(precision_error(number), is_syntax=False)
        elif (
            len(number.lstrip("-")) > _MAX_INTEGER_DIGITS
            or not _MIN_INTEGER <= int(number) <= _MAX_INTEGER
        ):
            raise self._fault("must be from -2^63 to 2^64-1", is_syntax=False)

    def _not_json(self) -> _ViolationError:
        """Build the error for an invalid token, such as NaN, a comment or a control character."""
        found = _NOT_JSON.match(self._text, self._place)
        assert found is not None
        if found["found"] == '"':
            return self._fault(_NO_TEXT)
        if found["found"].startswith("\ufeff"):
            return self._fault("a byte order mark is not JSON. Save the text as UTF-8 without it")
        return self._fault(f"{found['found']!a} is not JSON")

    def _fault(self, detail: str, *, is_syntax: bool = True) -> _ViolationError:
        return _ViolationError(JsonViolation("".join(self._path), detail, is_syntax))
