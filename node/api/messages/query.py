"""Declares query parameters and parses query strings strictly.

One declaration drives the parser, its errors and the OpenAPI document. Unknown and repeated
parameters are rejected, so that a typo is never silently ignored.

A `+` is a space, as in HTML forms. Some clients send a literal `+` without encoding it, so a value
that has a `+` has a second *reading*, which a lookup tries if the first reading finds nothing.
"""

import re
from binascii import a2b_qp
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from bitnexus.node.protocol.problem_kinds import ProblemError, ProblemKind, fault_error

_MAX_QUERY_BYTES: Final = 4096
_PERCENT: Final = re.compile(r"(?:[^%]|%[0-9A-Fa-f]{2})*+")
_MAX_DIGITS: Final = 19
_MAX_SHOWN: Final = 40


@dataclass(frozen=True, slots=True)
class IntParam:
    """An integer parameter with inclusive bounds. If omitted, its value is `default`."""

    name: str
    low: int
    high: int
    default: int | None
    description: str
    is_required: bool = False
    """Marks the parameter as required in OpenAPI. The handler must enforce this itself."""


@dataclass(frozen=True, slots=True)
class ChoiceParam:
    """A parameter with a fixed set of values. The first value is the default."""

    name: str
    options: tuple[str, ...]
    description: str
    has_default: bool = True
    """False if the handler derives the default from other parameters."""


@dataclass(frozen=True, slots=True)
class TextParam:
    """A string parameter that the handler validates."""

    name: str
    description: str
    is_required: bool = False


@dataclass(frozen=True, slots=True)
class KeyedParam:
    """Any number of string parameters that are called `name.KEY`."""

    name: str
    description: str


type Parameter = IntParam | ChoiceParam | TextParam | KeyedParam
type _Value = int | str | tuple[str, ...] | dict[str, tuple[str, ...]] | None


class Query:
    """The parsed and validated parameters of a query string."""

    __slots__ = ("_values",)

    def __init__(self, values: dict[str, _Value]) -> None:
        self._values = values

    def __contains__(self, name: str) -> bool:
        """Return True if the route has this parameter, even if the request omits it."""
        return name in self._values

    def integer(self, name: str) -> int:
        """Return the value of an `IntParam` that has a default."""
        value = self._values[name]
        assert isinstance(value, int)
        return value

    def optional_integer(self, name: str) -> int | None:
        """Return the value of an `IntParam`, or None if it was omitted."""
        value = self._values[name]
        assert value is None or isinstance(value, int)
        return value

    def choice(self, name: str) -> str:
        """Return the value of a `ChoiceParam`."""
        value = self._values[name]
        assert isinstance(value, str)
        return value

    def with_choice(self, name: str, value: str) -> Query:
        """Return a copy in which a `ChoiceParam` has another value."""
        return Query(self._values | {name: value})

    def optional_choice(self, name: str) -> str | None:
        """Return the value of a `ChoiceParam` without a default, or None if it was omitted."""
        return None if self._values[name] is None else self.choice(name)

    def text(self, name: str) -> str | None:
        """Return the value of a `TextParam`, or None if it was omitted."""
        return readings[0] if (readings := self.readings(name)) else None

    def literal(self, name: str) -> str | None:
        """Like `text`, but keep each `+`. Use this for values that cannot contain a space."""
        return readings[-1] if (readings := self.readings(name)) else None

    def readings(self, name: str) -> tuple[str, ...]:
        """Return `text`, and `literal` if it differs. An omitted parameter has no reading."""
        value = self._values[name]
        assert isinstance(value, tuple)
        return value

    def keyed(self, name: str) -> dict[str, tuple[str, ...]]:
        """Return the readings of each key of a `KeyedParam`."""
        value = self._values[name]
        assert isinstance(value, dict)
        return value

    async def choose(self, name: str, finds: Callable[[str], Awaitable[object]]) -> str | None:
        """Return `text`, unless `finds` is true only for `literal`."""
        readings = self.readings(name)
        if len(readings) > 1 and not await finds(readings[0]) and await finds(readings[1]):
            return readings[1]
        return self.text(name)


def parse_query(raw: bytes, parameters: tuple[Parameter, ...]) -> Query:
    """Parse a query string. Raises ProblemError for an unknown, repeated or invalid parameter."""
    given = _pairs(raw)
    known = {parameter.name for parameter in parameters}
    keyed = tuple(f"{one.name}." for one in parameters if isinstance(one, KeyedParam))
    for name in given:
        if name not in known and not name.startswith(keyed):
            names = [f"{one}.KEY" if f"{one}." in keyed else one for one in sorted(known)]
            choices = ", ".join(names) or "no parameters"
            raise _fault(name, f"is not a parameter of this endpoint, which accepts {choices}")
    return Query({parameter.name: _read(parameter, given) for parameter in parameters})


def decode_percent(raw: str) -> str:
    """Decode percent-encoded UTF-8 strictly, leaving `+` unchanged. Raises ValueError."""
    if not raw.isascii() or _PERCENT.fullmatch(raw) is None:
        raise ValueError("is not percent-encoded")
    # Quoted-printable differs only in its escape character, and decodes 20 times faster than
    # `unquote`. A UnicodeDecodeError is a ValueError too.
    return a2b_qp(raw.replace("=", "%3D").replace("%", "=")).decode()


def _pairs(raw: bytes) -> dict[str, tuple[str, ...]]:
    """Return the readings of each parameter."""
    if not raw.isascii() or len(raw) > _MAX_QUERY_BYTES:
        detail = f"must be ASCII and have at most {_MAX_QUERY_BYTES} bytes"
        raise fault_error(ProblemKind.INVALID_REQUEST, "query", detail)
    given: dict[str, tuple[str, ...]] = {}
    for part in filter(None, raw.decode("ascii").split("&")):  # Many clients send a trailing "&".
        encoded_name, _, encoded_value = part.partition("=")
        try:
            name = decode_percent(encoded_name.replace("+", " "))
            forms = dict.fromkeys((encoded_value.replace("+", " "), encoded_value))
            readings = tuple(map(decode_percent, forms))
        except ValueError:
            raise _fault(encoded_name, "is not percent-encoded UTF-8") from None
        if not name:
            raise fault_error(ProblemKind.INVALID_REQUEST, "query", "has an unnamed parameter")
        if name in given:
            raise _fault(name, "is given twice")
        given[name] = readings
    return given


def _read(parameter: Parameter, given: dict[str, tuple[str, ...]]) -> _Value:
    readings = given.get(parameter.name, ())
    value = readings[0] if readings else None
    match parameter:
        case IntParam():
            return parameter.default if value is None else _read_integer(parameter, value)
        case ChoiceParam():
            if value is None:
                return parameter.options[0] if parameter.has_default else None
            if value not in parameter.options:
                raise _fault(parameter.name, f"must be {' or '.join(parameter.options)}")
            return value
        case TextParam():
            return readings
        case KeyedParam(name):
            if readings:
                raise _fault(name, f"needs a key, as in `{name}.KEY=VALUE`")
            keys = [one.removeprefix(f"{name}.") for one in given if one.startswith(f"{name}.")]
            return {key: given[f"{name}.{key}"] for key in keys}


def _read_integer(parameter: IntParam, value: str) -> int:
    is_number = value.isascii() and value.isdigit() and len(value) <= _MAX_DIGITS
    if not is_number or not parameter.low <= int(value) <= parameter.high:
        detail = f"must be an integer from {parameter.low} to {parameter.high}"
        raise _fault(parameter.name, detail)
    return int(value)


def _fault(name: str, detail: str) -> ProblemError:
    return fault_error(ProblemKind.INVALID_REQUEST, f"query.{name[:_MAX_SHOWN]}", detail)
