"""Compares the metadata of transfers and accounts with the values in a query."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from bitnexus.consensus.accounts.results import Decision
from bitnexus.consensus.payload import DECODE_ERRORS

_METADATA_DECODER: Final = msgspec.msgpack.Decoder()

type _Scalar = tuple[bool, str | float]
"""A metadata value after a flag for booleans, because Python takes True for 1."""


class MetadataFilter:
    """The strings, numbers or booleans that metadata must have at its top-level keys."""

    def __init__(self, alternatives: Mapping[str, Sequence[str]]) -> None:
        self._wanted = {key: _scalars(texts) for key, texts in alternatives.items()}

    def matches(self, *decisions: Decision) -> bool:
        """Return True if each key has a wanted value in the metadata of any of the decisions."""
        decoded = (_METADATA_DECODER.decode(one.operation.payload) for one in decisions)
        objects = [one for one in decoded if isinstance(one, dict)]
        return all(
            any(_scalar(one.get(key)) in wanted for one in objects)
            for key, wanted in self._wanted.items()
        )


def _scalars(texts: Sequence[str]) -> set[_Scalar | None]:
    """Return the values that the texts stand for: each text, and its number or boolean."""
    values: list[object] = [*texts]
    for text in texts:
        if text == text.strip():
            with suppress(*DECODE_ERRORS):
                values.append(msgspec.json.decode(text, type=bool | int | float))
    return set(map(_scalar, values))


def _scalar(value: object) -> _Scalar | None:
    return (isinstance(value, bool), value) if isinstance(value, str | int | float) else None
