"""The cases of the corpus that no rule can decide, or that stop although a release was right."""

from typing import NamedTuple

from tests.cluster.bookkeeping.imports.corpus.runner import WRONG


class KnownCases(NamedTuple):
    """Cases that have an unwanted outcome for the same reason."""

    family: str
    seeds: set
    outcome: str
    reason: str


EXCEPTIONS = (
    KnownCases(
        "own_accounts",
        {6, 30},
        WRONG,
        "0.9.0 imported the first statement, which has only transfers between the two accounts. "
        "It cannot be distinguished from an earlier statement of the second account.",
    ),
    KnownCases(
        "currencies",
        {67},
        WRONG,
        "The currencies are numbers, such as 840, in columns without a known word for a currency. "
        "They cannot be distinguished from other codes.",
    ),
    KnownCases(
        "notes",
        {193},
        WRONG,
        "A card statement without balances has positive charges, and at most two charges per "
        "payment. Without `--unsigned debit`, it cannot be distinguished from a bank statement.",
    ),
)


def _seeds(text):
    return set(map(int, text.split()))


NEWLY_ASKED = {
    "layouts": _seeds("55"),
    "marks": _seeds("249"),
    "notes": _seeds(
        "2 7 8 15 16 24 27 31 33 37 41 45 46 47 51 53 60 63 65 69 72 78 79 80 81 88 98 105 106 "
        "112 115 119 126 129 130 156 160 162 164 165 172 175 182 183 191 202 203 208 209 213 "
        "214 219 226 227 228 239 241 247 250 251 257"
    ),
    "lists": _seeds("2 3 4 5 7 11 14 15 19 28"),
    "sequels": _seeds(
        "0 3 6 8 9 10 12 13 16 18 25 30 33 34 39 42 45 48 50 53 55 65 67 68 77 80 83 84 90 93 97 98"
    ),
    "own_accounts": _seeds("37 50 61 67"),
    "balance_payments": _seeds(
        "23 27 34 37 39 42 53 57 59 69 71 72 74 89 96 98 99 100 104 110 117 118 119 120 121 "
        "122 123 131 133 135 136 139 144 145 146 149 158"
    ),
    "currencies": _seeds("9 24 68 77 83 96 128"),
    "original_currencies": _seeds("3 4 14 26 30 32 36 38 40 41 44 45 48 53 54 61 65 77 79"),
}
"""The ordinary files that need an option, because each has the shape of a misread file."""
