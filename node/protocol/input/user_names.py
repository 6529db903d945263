"""Validates the user ids of new transactions, so that look-alike ids cannot be confused.

A history is looked up by the exact bytes of the id. An id that looks like another id, or that a
browser cannot put in a URL, is rejected and never silently normalized. These rules are not part of
the chain format. Transactions from older releases stay readable, and their retries get receipts.
"""

import unicodedata
from collections.abc import Sequence
from typing import Final

from bitnexus.consensus.transaction import CLUSTER_USER_ID

_DOTS: Final = frozenset({".", ".."})
_SPECIAL: Final = _DOTS | {CLUSTER_USER_ID}
_INVISIBLE: Final = "\u200b\u200e\u200f\u2060\ufeff"
"""Zero-width characters, such as a byte order mark, that editors and exports leave in text."""


def name_fault(user_id: str) -> str | None:
    """Return why a user id is invalid for a new transaction, or None if it is valid."""
    if user_id == CLUSTER_USER_ID:
        return "is reserved for the cluster's own transactions: use another user id"
    return spelling_fault(user_id)


def spelling_fault(user_id: str) -> str | None:
    """Return why the spelling of a user id is invalid, or None if it is valid."""
    if user_id in _DOTS:
        return "must not be . or .., which browsers treat as a relative path: use another user id"
    if any(end.isspace() or end in _INVISIBLE for end in user_id[:1] + user_id[-1:]):
        return "must not begin or end with a space or an invisible character: remove it"
    if not user_id.isascii() and not unicodedata.is_normalized("NFC", user_id):
        composed = unicodedata.normalize("NFC", user_id)
        return f"is not in Unicode's composed form (NFC): write it as {composed!a}"
    return None


def are_valid_names(user_ids: Sequence[str]) -> bool:
    """Return whether all user ids are valid for new transactions, with a fast path for ASCII."""
    text = "".join(user_ids)
    if text.isascii() and text.isprintable() and " " not in text:
        return _SPECIAL.isdisjoint(user_ids)
    return all(name_fault(name) is None for name in set(user_ids))
