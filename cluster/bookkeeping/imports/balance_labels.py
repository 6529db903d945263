"""Rates how strongly the text of a row suggests a balance.

`names.summary_labels` has the exact labels, whose rows are skipped. The words here are weaker
evidence, because a payer can write them too. They never change how a row is read.
"""

from __future__ import annotations

import re
from enum import IntEnum
from itertools import accumulate
from typing import Final

from bitnexus.cluster.bookkeeping.imports.amounts import currency_code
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
_MONTH: Final = r"(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*\.?"
_DATE: Final = re.compile(
    r"\d{1,4}([./-])\d{1,2}\1\d{1,4}"
    rf"|\d\d?(st|nd|rd|th)?[ .-]+{_MONTH}[ ,-]+\d{{2,4}}|\b{_MONTH} \d\d?(st|nd|rd|th)?,? \d{{4}}"
)
_WORD: Final = re.compile(r"[^\W_]+")
_CONNECTIVES: Final = frozenset(
    {"as", "at", "of", "on", "in", "en", "per", "am", "vom", "zum", "au", "al", "del", "em", "op"}
)
_BARE_WORDS: Final = frozenset({"balance", "saldo", "solde"})
"""Payers write these words alone for the rest of a price."""
_LABEL_CHARACTERS: Final = 200
_NAME_WORDS: Final = 3


class Label(IntEnum):
    """The evidence that a text labels a balance, the weakest first."""

    NONE = 0
    """The text has no word for a balance, or is `Balance transfer`."""
    MENTION = 1
    """The text has a word for a balance, as `Balance top-up` does."""
    TERM = 2
    """The text has a bank's term for a balance, as `Closing balance for January` does."""
    NAME = 3
    """The text is the name of a balance, apart from a date, a currency and punctuation."""


def mentions_balance(text: str) -> bool:
    """Return whether a text contains a known word for a balance."""
    return _MENTION.search(text.lower()) is not None


def rate_label(cell: str) -> Label:
    """Return the evidence that a cell labels a balance."""
    if not mentions_balance(cell):
        return Label.NONE
    text = cell[:_LABEL_CHARACTERS].lower()
    words = _WORD.findall(_DATE.sub(" ", text))
    words = [fold(word) for word in words if word not in _CONNECTIVES and not currency_code(word)]
    name = "".join(words)
    if name not in _BARE_WORDS and summary_labels([name]):
        return Label.NAME
    starts = list(accumulate(words[:_NAME_WORDS]))
    is_term = "balance" in summary_labels(starts) or _TERM.search(text)
    return Label.TERM if is_term else Label.MENTION
