"""Lists the valid fields of an object in a request body, for the error about an unknown field."""

import re
from functools import cache
from typing import Final

from msgspec.inspect import DictType, ListType, Metadata, StructType, Type, UnionType, type_info

_FIELD_STEP: Final = re.compile(r"\.(\w+)")
_ADVICE: Final = {
    "payload": "Put your own data in `payload`. To move money, use POST /api/v1/ledger/transfers",
    "metadata": "Put your own data in `metadata`",
}
_type_info: Final = cache(type_info)


def describe_fields(shape: type, path: str) -> str:
    """Name the fields of the object at a path within `shape`, such as `.postings[0]`."""
    fields = _fields_of(_type_info(shape))
    for name in _FIELD_STEP.findall(path):
        fields = _fields_of(fields.get(name))
    advice = [text for name, text in _ADVICE.items() if name in fields]
    return ". ".join([f"The fields are {', '.join(sorted(fields))}", *advice])


def _fields_of(info: Type | None) -> dict[str, Type]:
    """Return the JSON fields of a struct, which may be optional or inside a list or a mapping."""
    match info:
        case StructType(cls=shape, fields=fields):
            removed = getattr(shape, "removed_fields", ())
            return {field.encode_name: field.type for field in fields if field.name not in removed}
        case Metadata(type=inner) | ListType(item_type=inner) | DictType(value_type=inner):
            return _fields_of(inner)
        case UnionType(types=types):
            return max(map(_fields_of, types), key=len)
        case _:
            return {}
