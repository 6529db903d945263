"""The cases of the corpus that may be silently wrong, or worse than in a release."""

from typing import NamedTuple

from tests.cluster.bookkeeping.imports.corpus.runner import WARNED, WRONG


class KnownCases(NamedTuple):
    """Cases that have an unwanted outcome for the same reason."""

    family: str
    seeds: set
    outcome: str
    reason: str


EXCEPTIONS = (
    KnownCases(
        "own_accounts",
        {37, 50, 61, 67},
        WARNED,
        "0.9.0 imported the first statement, so its transfers lack `bitnexus_statement`. 0.10.0 "
        "inferred that they came from another account's statement, and `--similar skip` omitted "
        "their rows. That inference also dropped new payments after a list, so it only warns.",
    ),
    KnownCases(
        "own_accounts",
        {6, 30},
        WRONG,
        "0.9.0 imported the first statement, which has only transfers between the two accounts. "
        "It cannot be distinguished from an earlier statement of the second account.",
    ),
    KnownCases(
        "marks",
        {63, 76, 96, 113, 115, 132, 214, 237, 244, 317, 380, 384, 446, 448},
        WRONG,
        "Every row has a label, so the column has the shape of a category, and the user passed "
        "`--unsigned`. The question that offers `--unsigned` names the column.",
    ),
    KnownCases(
        "currencies",
        {29, 67, 108},
        WRONG,
        "The currencies are numbers, such as 840, in columns without a known word for a currency. "
        "They cannot be distinguished from other codes.",
    ),
    KnownCases(
        "notes",
        {189, 193},
        WRONG,
        "A card statement without balances has positive charges, and at most two charges per "
        "payment. Without `--unsigned debit`, it cannot be distinguished from a bank statement. "
        "0.9.0 stopped at seed 189 only because it took a note for a mark.",
    ),
)
