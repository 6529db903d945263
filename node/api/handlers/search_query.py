"""Declares and parses the query parameters that filter transfers and accounts."""

from typing import Final

from bitnexus.consensus.accounts.amounts import InvalidAmountError, canonical_amount, to_atoms
from bitnexus.consensus.accounts.operations import MAX_MEMO_BYTES, check_currency
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.api.handlers.history_query import check_text, read_moment
from bitnexus.node.api.messages.problems import ProblemError, ProblemKind, fault_error
from bitnexus.node.api.messages.query import ChoiceParam, KeyedParam, Query, TextParam
from bitnexus.node.books.account_reads import AccountFilter
from bitnexus.node.books.metadata_filter import MetadataFilter
from bitnexus.node.books.transfer_filter import TransferFilter

FILTER_PARAMETERS: Final = (
    KeyedParam(
        "metadata",
        "Parameters such as `metadata.invoice=1042`. Only transfers whose metadata has this string,"
        " number or boolean at this top-level key. A follow-up also matches the metadata of its"
        " original",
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
    ChoiceParam(
        "forced",
        ("true", "false"),
        "Only transfers and follow-ups whose request had `force`, or only the others",
        has_default=False,
    ),
)
STATE_PARAMETERS: Final = (
    TextParam("min_balance", "Only accounts with at least this balance, which may be negative"),
    TextParam("max_balance", "Only accounts with at most this balance, which may be negative"),
    KeyedParam(
        "metadata",
        "Parameters such as `metadata.tier=gold`. Only accounts whose metadata has this string,"
        " number or boolean at this top-level key",
    ),
)


def parse_filter(query: Query) -> TransferFilter:
    """Parse the `FILTER_PARAMETERS` of a query. Raises ProblemError."""
    low, high = _read_bounds(query, "amount", is_signed=False)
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
    forced = query.optional_choice("forced")
    return TransferFilter(
        metadata=query.keyed("metadata"),
        memos=query.readings("memo"),
        min_atoms=low,
        max_atoms=high,
        currency=currency,
        first_day=first and first.day,
        last_day=last and last.day,
        is_forced=None if forced is None else forced == "true",
    )


def parse_account_filter(query: Query) -> AccountFilter | None:
    """Parse the `STATE_PARAMETERS`, or return None if all are omitted. Raises ProblemError."""
    (low, high), metadata = _read_bounds(query, "balance", is_signed=True), query.keyed("metadata")
    if low is None and high is None and not metadata:
        return None
    return AccountFilter(low, high, MetadataFilter(metadata) if metadata else None)


def _read_bounds(query: Query, noun: str, *, is_signed: bool) -> tuple[int | None, int | None]:
    low, high = (_read_atoms(query, f"{end}_{noun}", is_signed=is_signed) for end in ("min", "max"))
    if low is not None and high is not None and low > high:
        raise _fault(f"max_{noun}", f"is less than `min_{noun}`")
    return low, high


def _read_atoms(query: Query, name: str, *, is_signed: bool) -> int | None:
    if (text := query.literal(name)) is None:
        return None
    try:
        atoms = to_atoms(canonical_amount(text))
    except InvalidAmountError as error:
        raise _fault(name, str(error)) from None
    if atoms < 0 and not is_signed:
        raise _fault(name, "must not be negative, because it is compared with absolute amounts")
    return atoms


def _fault(name: str, detail: str) -> ProblemError:
    return fault_error(ProblemKind.INVALID_REQUEST, f"query.{name}", detail)
