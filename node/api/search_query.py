"""Declares and parses the query parameters that filter transfers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from bitnexus.consensus.accounts.amounts import InvalidAmountError, canonical_amount, to_atoms
from bitnexus.consensus.accounts.operations import MAX_MEMO_BYTES, check_currency
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.api.history_query import check_text, read_moment
from bitnexus.node.api.problems import ProblemError, ProblemKind, fault_error
from bitnexus.node.api.query import KeyedParam, TextParam
from bitnexus.node.books.transfer_filter import TransferFilter

if TYPE_CHECKING:
    from bitnexus.node.api.query import Query

FILTER_PARAMETERS: Final = (
    KeyedParam(
        "metadata",
        "Parameters such as `metadata.invoice=1042`. Only transfers whose metadata has this string,"
        " number or boolean at this top-level key. An accepted follow-up also matches the metadata"
        " of its original",
    ),
    TextParam("min_amount", "Only transfers with a posting of at least this absolute amount"),
    TextParam("max_amount", "Only transfers with a posting of at most this absolute amount"),
    TextParam(
        "currency",
        "Only transfers with a posting in this currency. One posting must match `currency`,"
        " `min_amount` and `max_amount`",
    ),
    TextParam("from", "The first booking date, such as 2026-03-01"),
    TextParam("to", "The last booking date, such as 2026-03-31"),
    TextParam("memo", "Only transfers whose memo contains this text, ignoring case"),
)


def parse_filter(query: Query) -> TransferFilter:
    """Parse the `FILTER_PARAMETERS` of a query. Raises ProblemError."""
    low, high = _read_atoms(query, "min_amount"), _read_atoms(query, "max_amount")
    if low is not None and high is not None and low > high:
        raise _fault("max_amount", "is less than `min_amount`")
    first, last = (read_moment(query, name, needs_day=True) for name in ("from", "to"))
    if first and last and first > last:
        raise _fault("to", "is before `from`")
    if (currency := query.text("currency")) is not None:
        try:
            check_currency(currency)
        except InvalidTransactionError as error:
            raise _fault("currency", error.detail) from None
    if (memo := query.text("memo")) is not None:
        check_text("query.memo", memo, MAX_MEMO_BYTES)
    return TransferFilter(
        metadata=query.keyed("metadata"),
        memos=query.readings("memo"),
        min_atoms=low,
        max_atoms=high,
        currency=currency,
        first_day=first and first.day,
        last_day=last and last.day,
    )


def _read_atoms(query: Query, name: str) -> int | None:
    if (text := query.literal(name)) is None:
        return None
    try:
        atoms = to_atoms(canonical_amount(text))
    except InvalidAmountError as error:
        raise _fault(name, str(error)) from None
    if atoms < 0:
        raise _fault(name, "must not be negative, because it is compared with absolute amounts")
    return atoms


def _fault(name: str, detail: str) -> ProblemError:
    return fault_error(ProblemKind.INVALID_REQUEST, f"query.{name}", detail)
