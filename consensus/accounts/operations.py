"""Operations: the requests that are decided against the state, and their canonical encoding.

An operation is msgpack `[id, user_id, kind, payload, terms, signatures]`. The terms alone determine
its meaning, because plain records may use any kind. This module rejects an operation that is
invalid in itself. Such an operation is never recorded, in contrast to a declined operation.

`user_id` is the operation's *scope*: the account that is opened or updated, the debited account
that sorts first, the id of the original transfer, or the user of a conditional or signed record.
"""

from __future__ import annotations

import re
from datetime import date
from typing import TYPE_CHECKING, Annotated, Final
from uuid import UUID

import msgspec
from msgspec.structs import astuple, replace

from bitnexus.consensus.accounts.amounts import (
    MAX_DECIMALS,
    UNITS_LIMIT,
    InvalidAmountError,
    canonical_amount,
    format_units,
    to_units,
)
from bitnexus.consensus.payload import (
    DECODE_ERRORS,
    ENCODER,
    InvalidTransactionError,
    check_payload,
    encode_payload,
)
from bitnexus.consensus.transaction import (
    MAX_KIND_BYTES,
    MAX_TRANSACTION_BYTES,
    MAX_USER_ID_BYTES,
    RESERVED_KINDS,
    TRANSACTION_ID_BYTES,
    check_text,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

ACCOUNTS_FORMAT: Final = 2
"""The first chain format that can hold operations."""
MIN_POSTINGS: Final = 2
MAX_POSTINGS: Final = 500
MAX_MEMO_BYTES: Final = 1024
MAX_REFERENCE_BYTES: Final = 256
MAX_HOLD_S: Final = 3650 * 24 * 3600
MAX_KEYS: Final = 10
MAX_SIGNATURES: Final = 32
KEY_BYTES: Final = 32
SIGNATURE_BYTES: Final = 64
MAX_BATCH_OPERATIONS: Final = 2_000
MAX_BATCH_BYTES: Final = 1 << 20
"""The limits of an ordered batch, which must fit into one message to the leader."""

_CURRENCY: Final = re.compile(r"[A-Z][A-Z0-9_]{0,15}")
_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_NO_PAYLOAD: Final = msgspec.Raw(ENCODER.encode(None))

_Id = Annotated[
    bytes, msgspec.Meta(min_length=TRANSACTION_ID_BYTES, max_length=TRANSACTION_ID_BYTES)
]
_Key = Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]


class _Fields(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """An immutable msgpack array with a fixed number of fields."""


class Posting(_Fields, frozen=True):
    """One line of a transfer. A negative amount debits the account."""

    account: str
    amount: str
    currency: str


class Signature(_Fields, frozen=True):
    """A client's Ed25519 public key, and its signature of the operation (`signatures.py`)."""

    key: _Key
    signature: Annotated[
        bytes, msgspec.Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)
    ]


class Signers(_Fields, frozen=True):
    """The sorted keys of an account, of which `threshold` must sign whatever takes its money."""

    threshold: int
    keys: tuple[_Key, ...]


NO_SIGNERS: Final = Signers(0, ())
"""Removes an account's keys in an `Update`."""


class Open(_Fields, frozen=True, tag="open"):
    """Opens the account `user_id`. A floor of None allows any negative balance."""

    currency: str
    decimals: int
    floor: str | None
    signers: Signers | None = None
    """Omitted from the encoding if it is None."""


class Update(_Fields, frozen=True, tag="update"):
    """Changes the floor of the account `user_id` if `sets_floor`, and closes or reopens it."""

    sets_floor: bool
    floor: str | None
    closed: bool | None
    signers: Signers | None = None
    """The account's new keys. Omitted from the encoding if it is None, which keeps the keys."""


class Movement(_Fields, frozen=True, kw_only=True):
    """The terms that all transfers share. `date` is the booking date, as YYYY-MM-DD."""

    date: str | None = None
    memo: str | None = None
    reference: str | None = None


class TransferTerms(Movement, frozen=True, kw_only=True, tag="transfer"):
    """Applies all postings or none. With `hold_s`, it only reserves the debits."""

    postings: tuple[Posting, ...]
    hold_s: int | None = None
    if_version: tuple[tuple[str, int], ...] = ()
    """The expected version of some accounts, sorted by account."""


class Capture(Movement, frozen=True, kw_only=True, tag="capture"):
    """Posts a hold, or only `amount` of it, and releases the rest."""

    original: _Id
    amount: str | None = None


class Void(Movement, frozen=True, kw_only=True, tag="void"):
    """Releases a hold."""

    original: _Id


class Expire(Movement, frozen=True, kw_only=True, tag="expire"):
    """Releases a hold whose deadline has passed. Only the leader creates this operation."""

    original: _Id


class Reverse(Movement, frozen=True, kw_only=True, tag="reverse"):
    """Applies the opposite postings of a posted transfer."""

    original: _Id


class Condition(_Fields, frozen=True, tag="condition"):
    """Makes a plain record conditional on `last`, the id of its user's newest record or None."""

    last: _Id | None


class Record(_Fields, frozen=True, tag="record"):
    """Marks a plain record that has signatures and no condition."""


FollowUp = Capture | Void | Expire | Reverse
RecordTerms = Record | Condition
Terms = Open | Update | TransferTerms | FollowUp | RecordTerms


class Operation(_Fields, frozen=True):
    """A request. `payload` is the msgpack of a record's payload, or of the metadata."""

    id: _Id
    user_id: str
    kind: str
    payload: msgspec.Raw
    terms: Terms
    signatures: tuple[Signature, ...]
    """Sorted by key."""


_DECODER: Final = msgspec.msgpack.Decoder(Operation)


def encode_operation(
    terms: Terms, *, operation_id: bytes, user_id: str, kind: str = "", payload: object = None
) -> bytes:
    """Return the canonical bytes of an operation. Raises InvalidTransactionError.

    Amounts must be canonical text. Only a conditional record has a `kind` of its own.
    """
    raw_payload = _NO_PAYLOAD if payload is None else msgspec.Raw(encode_payload(payload))
    kind = kind if isinstance(terms, Condition) else kind_of(terms)
    operation = Operation(operation_id, user_id, kind, raw_payload, terms, ())
    _check_fields(operation)
    raw = operation_bytes(operation)
    _check_size(raw)
    return raw


def decode_operation(raw: bytes) -> Operation:
    """Decode an operation that is known to be valid. Raises InvalidTransactionError."""
    try:
        return _DECODER.decode(raw)
    except DECODE_ERRORS as error:
        raise InvalidTransactionError("operation", str(error)) from None


def check_operation(raw: bytes) -> Operation:
    """Validate untrusted bytes against the rules of `encode_operation`, and decode them."""
    _check_size(raw)
    operation = decode_operation(raw)
    _check_fields(operation)
    if operation.payload != _NO_PAYLOAD:
        check_payload(bytes(operation.payload))
    if operation_bytes(operation) != raw:
        raise InvalidTransactionError("operation", "is not in its canonical encoding")
    return operation


def kind_of(terms: Terms) -> str:
    """Return the name of the operation, such as "transfer"."""
    return str(terms.__struct_config__.tag)


def debited_accounts(postings: Sequence[Posting]) -> list[str]:
    """Validate a transfer's postings, and return the sorted accounts that it debits after netting.

    Raises InvalidTransactionError.
    """
    if not MIN_POSTINGS <= len(postings) <= MAX_POSTINGS:
        detail = f"has {len(postings)} postings, but must have {MIN_POSTINGS} to {MAX_POSTINGS}"
        raise InvalidTransactionError("postings", detail)
    sums: dict[str, int] = {}
    changes: dict[tuple[str, str], int] = {}
    for number, posting in enumerate(postings):
        try:
            check_text("account", posting.account, MAX_USER_ID_BYTES)
            check_currency(posting.currency)
            units = _units("amount", posting.amount)
        except InvalidTransactionError as error:
            field = f"postings[{number}].{error.field}"
            raise InvalidTransactionError(field, error.detail) from None
        key = posting.account, posting.currency
        sums[posting.currency] = sums.get(posting.currency, 0) + units
        changes[key] = changes.get(key, 0) + units
    for currency, total in sums.items():
        if total:
            shown = format_units(total, MAX_DECIMALS).rstrip("0").rstrip(".")
            detail = f"must sum to zero in each currency, but sum to {shown} {currency}"
            raise InvalidTransactionError("postings", detail)
    debited = sorted([account for (account, _), units in changes.items() if units < 0])
    if not debited:
        detail = "must move money, but each account's net amount is 0"
        raise InvalidTransactionError("postings", detail)
    return debited


def scope_of(terms: TransferTerms | FollowUp) -> str:
    """Return the scope of a transfer. Raises InvalidTransactionError for invalid postings."""
    if isinstance(terms, TransferTerms):
        return debited_accounts(terms.postings)[0]
    return str(UUID(bytes=terms.original))


def operation_bytes(operation: Operation) -> bytes:
    """Return the canonical bytes of an operation, without validating it."""
    terms = operation.terms
    if isinstance(terms, Open | Update) and terms.signers is None:
        shorter = kind_of(terms), *astuple(terms)[:-1]
        return ENCODER.encode(replace(operation, terms=shorter))
    return ENCODER.encode(operation)


def _check_fields(operation: Operation) -> None:
    terms = operation.terms
    if operation.signatures:
        check_keys("signatures", [one.key for one in operation.signatures], MAX_SIGNATURES)
    elif isinstance(terms, Record):
        raise InvalidTransactionError("signatures", "an unsigned record must have four fields")
    if isinstance(terms, RecordTerms):
        check_text("user_id", operation.user_id, MAX_USER_ID_BYTES)
        check_text("kind", operation.kind, MAX_KIND_BYTES)
        if operation.kind in RESERVED_KINDS:
            raise InvalidTransactionError("kind", f"{operation.kind!r} is reserved for the cluster")
        return
    if operation.kind != kind_of(terms):
        raise InvalidTransactionError("kind", "does not match the terms")
    if isinstance(terms, Open | Update):
        check_text("account", operation.user_id, MAX_USER_ID_BYTES)
        _check_account_terms(terms)
        return
    if operation.user_id != scope_of(terms):
        raise InvalidTransactionError("user_id", "is not the scope of the operation")
    _check_movement(terms)


def _check_account_terms(terms: Open | Update) -> None:
    if terms.floor is not None:
        _units("floor", terms.floor)
    if terms.signers is not None and (terms.signers != NO_SIGNERS or isinstance(terms, Open)):
        threshold, keys = terms.signers.threshold, terms.signers.keys
        check_keys("keys", keys, MAX_KEYS)
        if not 1 <= threshold <= len(keys):
            detail = f"must be from 1 to the number of keys ({len(keys)}), not {threshold}"
            raise InvalidTransactionError("threshold", detail)
    if isinstance(terms, Update):
        changes_nothing = terms.closed is None and terms.signers is None
        if not terms.sets_floor and (terms.floor is not None or changes_nothing):
            raise InvalidTransactionError("account", "specify `floor`, `closed` or `keys`")
        return
    check_currency(terms.currency)
    if not 0 <= terms.decimals <= MAX_DECIMALS:
        raise InvalidTransactionError("decimals", f"must be from 0 to {MAX_DECIMALS}")
    floor = to_units(terms.floor or "0", terms.decimals)
    if floor is None:
        raise InvalidTransactionError("floor", f"has more than {terms.decimals} decimals")
    if abs(floor) >= UNITS_LIMIT:
        raise InvalidTransactionError("floor", f"is too large for {terms.decimals} decimals")


def check_keys(field: str, keys: Sequence[bytes], limit: int) -> None:
    """Raise InvalidTransactionError unless the keys are sorted, unique and within the limit."""
    if len(keys) > limit:
        raise InvalidTransactionError(field, f"has {len(keys)} entries; the limit is {limit}")
    if list(keys) != sorted(set(keys)):
        raise InvalidTransactionError(field, "must list each key once, in order")


def _check_movement(terms: TransferTerms | FollowUp) -> None:
    if terms.date is not None and not _is_date(terms.date):
        detail = f"must be a date such as 2026-03-31, not {terms.date!r:.40}"
        raise InvalidTransactionError("date", detail)
    if terms.memo is not None:
        check_text("memo", terms.memo, MAX_MEMO_BYTES)
    if terms.reference is not None:
        check_text("reference", terms.reference, MAX_REFERENCE_BYTES)
    if isinstance(terms, TransferTerms):
        if terms.hold_s is not None and not 1 <= terms.hold_s <= MAX_HOLD_S:
            raise InvalidTransactionError("hold_s", f"must be from 1 to {MAX_HOLD_S} seconds")
        if terms.if_version:
            _check_versions(terms.if_version)
    elif (
        isinstance(terms, Capture)
        and terms.amount is not None
        and _units("amount", terms.amount) <= 0
    ):
        raise InvalidTransactionError("amount", "must be positive")


def _check_versions(versions: Sequence[tuple[str, int]]) -> None:
    if len(versions) > MAX_POSTINGS:
        raise InvalidTransactionError("if_version", f"has more than {MAX_POSTINGS} accounts")
    accounts = [account for account, _ in versions]
    if accounts != sorted(set(accounts)):
        raise InvalidTransactionError("if_version", "must list each account once, in order")
    for account, version in versions:
        check_text("if_version", account, MAX_USER_ID_BYTES)
        if not 1 <= version < 1 << 63:
            raise InvalidTransactionError("if_version", f"{version} is not an account's version")


def _units(field: str, amount: str) -> int:
    """Validate canonical text, and convert it to units of the smallest possible decimal."""
    try:
        is_canonical = canonical_amount(amount) == amount
    except InvalidAmountError as error:
        raise InvalidTransactionError(field, str(error)) from None
    units = to_units(amount, MAX_DECIMALS)
    if not is_canonical or units is None:
        raise InvalidTransactionError(field, "is not in its canonical form")
    return units


def check_currency(currency: str) -> None:
    """Raise InvalidTransactionError unless `currency` is a valid currency code."""
    if not _CURRENCY.fullmatch(currency):
        detail = (
            "must be 1 to 16 upper-case ASCII letters, digits or underscores and start with a"
            f" letter, such as EUR, not {currency!r:.40}"
        )
        raise InvalidTransactionError("currency", detail)


def _check_size(raw: bytes) -> None:
    if len(raw) > MAX_TRANSACTION_BYTES:
        detail = f"has {len(raw)} bytes; the limit is {MAX_TRANSACTION_BYTES}"
        raise InvalidTransactionError("operation", detail)


def _is_date(text: str) -> bool:
    try:
        date.fromisoformat(text)
    except ValueError:
        return False
    return _DATE.fullmatch(text) is not None
