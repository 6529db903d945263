"""Recognizes the words that mark a row of a statement as a balance, or as a payment.

`names.summary_labels` has the exact labels, whose rows are skipped. The words here are weaker
evidence, because a payer can write them too. They never change how a row is read.
"""

from __future__ import annotations

import re
from typing import Final

from bitnexus.cluster.bookkeeping.imports.amounts import currency_code
from bitnexus.cluster.bookkeeping.imports.names import fold, summary_labels

_BALANCE: Final = re.compile(
    r"(?<!re)balan[cç]|sald[oi]|\bsolde?\b(?<!sold)|kontostand|(anfangs|end|schluss)bestand"
    r"|(brought|carried) +(forward|down)|\b[bc]/f(wd)?\b|zůstat|zostat|egyenleg|bakiye"
    r"|остат[ок]|баланс|залиш|υπ[οό]λοιπο|余额|餘額|结余|残高|繰越|잔액|رصيد|יתר[הת]"
)
_PAYMENT: Final = re.compile(
    r"\b(balancetransfer|transfer[ts]?|payments?|sweep|deposit|withdrawal|fees?|interest|invoice"
    r"|due|rechnung|zahlung|einzahlung|auszahlung|überweisung|umbuchung|zinsen|virement|paiement"
    r"|facture|fattura|fatt|bonifico|pagamento|factura|pago|transferencia|factuur|overboeking)\b"
    r"|payout"
)
_DATE: Final = re.compile(
    r"\d{1,4}([./-])\d{1,2}\1\d{1,4}"
    r"|\d{1,2}(st|nd|rd|th)?[ .-]+[^\W\d]{3,10}[ .,-]+\d{2,4}"
    r"|\b(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*\.? \d{1,2}(st|nd|rd|th)?,? \d{4}"
)
_WORD: Final = re.compile(r"[^\W_]+")
_CONNECTIVES: Final = frozenset(
    {"as", "at", "of", "on", "in", "en", "per", "am", "vom", "zum", "au", "al", "del", "em", "op"}
)
_LABEL_CHARACTERS: Final = 100


def mentions_balance(text: str) -> bool:
    """Return whether a text contains a known word for a balance."""
    return _BALANCE.search(text.lower()) is not None


def mentions_payment(text: str) -> bool:
    """Return whether a text contains a known word for a payment, as `Balance transfer` does."""
    return _PAYMENT.search(text.lower()) is not None


def is_balance_label(cell: str) -> bool:
    """Return whether a cell is a balance's label, apart from a date, a currency and punctuation."""
    if len(cell) > _LABEL_CHARACTERS or not mentions_balance(cell):
        return False
    words = _WORD.findall(_DATE.sub(" ", cell.lower()))
    if len(words) == len(("EUR", "balance")) and currency_code(words[0]):
        return False  # Wallets name their accounts this way.
    rest = (word for word in words if word not in _CONNECTIVES and not currency_code(word))
    return bool(summary_labels([fold("".join(rest))]))
