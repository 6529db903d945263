"""Rates how strongly the text of a row suggests a balance.

`names.summary_labels` has the exact labels, whose rows are skipped. The words here are weaker
evidence, because a payer can write them too. They never change how a row is read.
"""

import re
from enum import IntEnum
from itertools import accumulate
from typing import Final

from bitnexus.cluster.bookkeeping.imports.names import fold, summary_labels

_TERMS: Final = (
    r"(brought|carried) +(forward|down)|\b[bc]/(f|fwd|d)\b|^balance a[st]\b|kontostand|saldovortrag"
    r"|(anfangs|end|schluss)bestand|ходящий остаток|期[初末]余额|繰越"
)
_TERM: Final = re.compile(_TERMS)
_MENTION: Final = re.compile(
    r"(?<!re)balan[cç](?!e[ _]?transfers?\b)|\bbal\b|sald[oi]|\bsolde\b|zůstat|zostat|egyenleg"
    rf"|bakiye|остат[ок]|баланс|залиш|υπ[οό]λοιπο|余额|餘額|结余|残高|잔액|رصيد|יתר[הת]|{_TERMS}"
)
_PAYMENT: Final = re.compile(
    r"transfer|\b(xfer|trf)\b|traspaso|payout|sweep|autopay|ausgleich|top.?up|recarga|ricarica"
    r"|пополнени|invoice|fattur|factur|rechnung\b|\b(inv|ft)\."
)
_CARRIED: Final = re.compile(
    r"transfer(red|id[oa])|abrechnung|\b(last|prior|previous)\b|letzte|vorig|anterior|pr[eé]c[eé]dent"
)
"""These words outweigh a word for a payment, as in `Balance from last invoice`."""
_WORD: Final = re.compile(r"[^\W\d_]+")
_LABEL_CHARACTERS: Final = 200
_NAME_WORDS: Final = 3
_SHARED_WORDS: Final = 2


class Label(IntEnum):
    """The evidence that a text labels a balance, the weakest first."""

    NONE = 0
    """The text has no word for a balance, or names a payment, as `Balance top-up` does."""
    MENTION = 1
    """The text has a word for a balance, as `Balance due` does."""
    TERM = 2
    """The text has a bank's term for a balance, as `Closing balance for January` does."""


def mentions_balance(text: str) -> bool:
    """Return whether a text contains a known word for a balance."""
    return _MENTION.search(text.lower()) is not None


def names_payment(text: str) -> bool:
    """Return whether a text contains a known word for a transfer, a top-up or an invoice."""
    return _PAYMENT.search(text.lower()) is not None


def are_paired(first: str, second: str) -> bool:
    """Return whether two texts differ but share words, like `Start of month` and `End of month`."""
    words, others = (set(_WORD.findall(text.lower())) for text in (first, second))
    return words != others and len(words & others) >= _SHARED_WORDS


def rate_label(cell: str) -> Label:
    """Return the evidence that a cell labels a balance."""
    if not mentions_balance(cell):
        return Label.NONE
    text = cell[:_LABEL_CHARACTERS].lower()
    starts = list(accumulate(map(fold, _WORD.findall(text)[:_NAME_WORDS])))
    if "balance" in summary_labels(starts) or _TERM.search(text):
        return Label.TERM
    return Label.NONE if names_payment(text) and not _CARRIED.search(text) else Label.MENTION
