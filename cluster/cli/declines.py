"""Completes the message of a decline with the current values, and with the next step.

A decline does not record the values that can change, such as a remainder or a ceiling. They are
read with the user's token, so the message reveals nothing outside the token's scope.
"""

from contextlib import suppress
from decimal import Decimal
from typing import Final

from bitnexus.cluster.cli.node_options import ClientOptions
from bitnexus.cluster.errors import CommandError
from bitnexus.node.protocol.account_types import Account, DeclinedError, Transfer

_REASONS_IN_ORIGINAL: Final = frozenset({"exceeds_hold", "exceeds_transfer", "not_held"})
_ACCOUNT_FIELDS: Final = {
    "account_not_empty": ("balance", "held"),
    "ceiling_exceeded": ("balance", "ceiling"),
    "condition_failed": ("version", "available"),
}
"""The fields of the account that each rule compares."""


def decline_message(
    error: DeclinedError, text: str, nodes: ClientOptions, *, subject: object, option: str | None
) -> str:
    """Return `text`, which describes `error`, with the additions.

    `subject` is the write's first argument, which is the original of a follow-up. `option` is
    `--id` or `--key` if the user has chosen the id.
    """
    sentences, name = [text], error.account
    with suppress(CommandError):  # the token may lack the right to read
        if error.reason in _REASONS_IN_ORIGINAL:
            original = nodes.call(lambda ledger: ledger.get_transfer(str(subject)))
            sentences.append(f"{subject!r} is now {_transfer_text(original)}")
        elif error.reason in _ACCOUNT_FIELDS and name is not None:
            account = nodes.call(lambda ledger: ledger.account(name))
            sentences.append(f"{name!r} now has {_account_text(account, error.reason)}")
        elif error.reason == "period_locked":
            locks = nodes.call(lambda ledger: ledger.period_locks_page(limit=1)).locks
            if locks and locks[0].through:
                sentences.append(f"Booking dates are now locked through {locks[0].through}")
    if option is not None and "new id" not in text:
        sentences.append(f"A new attempt needs a new {option}")
    return ". ".join(sentences)


def _transfer_text(transfer: Transfer) -> str:
    remaining = [one for one in transfer.remaining if one.amount > 0]
    amounts = ", ".join(f"{one.amount:f} {one.currency} to {one.account!r}" for one in remaining)
    return f"{transfer.status}, with {amounts} remaining" if amounts else transfer.status


def _account_text(account: Account, reason: str) -> str:
    texts = []
    for field in _ACCOUNT_FIELDS[reason]:
        value = getattr(account, field)
        shown = f"{value:f} {account.currency}" if isinstance(value, Decimal) else value or "none"
        texts.append(f"{field} {shown}")
    return " and ".join(texts)
