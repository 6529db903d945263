"""The filters of `activity` and `accounts`, and their conversion to query parameters."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from typing import TypedDict

import msgspec

from bitnexus.node.client.calls.arguments import (
    Moment,
    as_text,
    path_segment,
    period_query,
    texts_query,
    validating,
)
from bitnexus.node.client.errors import UsageError
from bitnexus.node.protocol.input.operations import AmountLike, amount_text

MetadataValue = str | int | float | bool | Decimal


class SearchFilters(TypedDict, total=False):
    """The conditions that a transfer must meet. All bounds are inclusive, and None is no bound."""

    metadata: Mapping[str, MetadataValue] | None
    """Top-level values of the transfer's metadata, or of an accepted follow-up's original."""
    min_amount: AmountLike | None
    max_amount: AmountLike | None
    currency: str | None
    """One posting must have this currency, and an absolute amount between the two bounds."""
    since: Moment | None
    until: Moment | None
    """`since` and `until` are booking dates."""
    memo: str | None
    """A part of the memo, in any letter case."""


def filter_query(filters: SearchFilters) -> dict[str, str]:
    """Return the query parameters of the filters. Raises UsageError."""
    if unknown := filters.keys() - SearchFilters.__annotations__.keys():
        known = ", ".join(SearchFilters.__annotations__)
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}. The filters are {known}")
    query = period_query(filters.get("since"), filters.get("until"))
    query |= bounds_query(
        min_amount=filters.get("min_amount"), max_amount=filters.get("max_amount")
    )
    query |= texts_query(currency=filters.get("currency"), memo=filters.get("memo"))
    return query | metadata_query(filters.get("metadata"))


def accounts_query(
    prefix: str,
    match: str | None,
    low: AmountLike | None,
    high: AmountLike | None,
    metadata: object,
) -> dict[str, str]:
    """Return the query parameters that select accounts. Raises UsageError."""
    query = bounds_query(min_balance=low, max_balance=high) | metadata_query(metadata)
    return query | {"prefix": as_text("prefix", prefix)} | texts_query(match=match)


def bounds_query(**bounds: AmountLike | None) -> dict[str, str]:
    """Return the query parameters of the amounts that are not None. Raises UsageError."""
    with validating():
        return {name: amount_text(name, one) for name, one in bounds.items() if one is not None}


def metadata_query(metadata: object) -> dict[str, str]:
    """Return the parameters `metadata.KEY` for a mapping or None. Raises UsageError."""
    query = {}
    if isinstance(metadata, Mapping):
        for key, value in metadata.items():
            name = path_segment("metadata." + as_text("a key of metadata", key))
            query[name] = _value_text(key, value)
    elif metadata is not None:
        raise UsageError(f"metadata must be a dict such as {{'invoice': 1042}}, not {metadata!r}")
    return query


def _value_text(key: str, value: object) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, Decimal):
        return f"{value:f}"  # as a write stores it
    if isinstance(value, int | float):
        return msgspec.json.encode(value).decode()
    raise UsageError(f"metadata[{key!r}] must be a string, a number or a boolean, not {value!r}")
