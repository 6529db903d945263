"""The subjects under which the index lists a transaction: users, accounts, transfers, references.

All subjects share the table of user histories, so the index has the same format in all chain
formats. A subject that is not a user starts with a mark. Each mark is a lone surrogate that stands
for a byte that never occurs in UTF-8, so no user id can collide with another subject.
"""

from array import array
from collections.abc import Sequence
from struct import Struct
from typing import Final

from bitnexus.consensus.accounts.operations import Movement, RecordTerms
from bitnexus.consensus.accounts.results import AccountState, Decision, PeriodLock, StatusChange
from bitnexus.consensus.compiled import LIBRARY, list_subjects

ACCOUNT: Final = "\udcff"
"""Followed by an account's name: every decision that gives the account a new version."""
TRANSFER: Final = "\udcfe"
"""Followed by a transfer's id in hex: every accepted follow-up of that transfer."""
REFERENCE: Final = "\udcfd"
"""Followed by a reference: every transfer with that reference, including declined transfers."""
OPEN_HOLD: Final = "\udcfc"
"""Followed by a hold's key in hex: every follow-up that leaves the hold open with that deadline.

These entries let the index check its list of open holds without reading the chain.
"""
INCOMING: Final = "\udcfa"
"""See `incoming_subject`: every decision that leaves a hold open which credits an account."""
LOCKS: Final = "\udcfb"
"""Every accepted period lock."""
_NOUNS: Final = {
    ACCOUNT: "account",
    TRANSFER: "transfer",
    REFERENCE: "reference",
    OPEN_HOLD: "open hold",
    INCOMING: "incoming hold",
    LOCKS: "period lock",
}
MARKS: Final = tuple(_NOUNS)

HOLD_KEY: Final = Struct(">Q16s")
"""The key of an open hold: its deadline in microseconds, and its id."""
DEADLINE_SHIFT: Final = 40
"""Incoming holds share a subject if their deadlines differ only in this many bits (13 days)."""


def subjects_of(decision: Decision) -> list[str]:
    """Return the subjects under which the index lists a decision.

    Twin: `ledger_list_subjects` in `consensus/_account_index.c`.
    """
    operation, subjects = decision.operation, []
    for result in decision.results:
        if isinstance(result, AccountState):
            subjects.append(ACCOUNT + result.name)
        elif isinstance(result, StatusChange) and result.transfer != operation.id:
            subjects.append(TRANSFER + result.transfer.hex())
            if result.deadline_us is not None and not result.has_ended:
                subjects.append(
                    OPEN_HOLD + HOLD_KEY.pack(result.deadline_us, result.transfer).hex()
                )
        elif isinstance(result, PeriodLock):
            subjects.append(LOCKS)
    change = decision.status_change
    if change is not None and change.deadline_us is not None:
        subjects += [
            incoming_subject(one, change.deadline_us) for one in hold_payees(decision, change)
        ]
    terms = operation.terms
    if isinstance(terms, Movement) and terms.reference is not None:
        subjects.append(REFERENCE + terms.reference)
    elif isinstance(terms, RecordTerms) and decision.reason is None:
        subjects.append(operation.user_id)
    return subjects


def hold_payees(decision: Decision, change: StatusChange) -> list[str]:
    """Return the accounts with a positive posting in what remains of a hold after a decision."""
    if change.has_ended:
        return []
    postings = decision.postings if change.remainder is None else change.remainder.postings
    # Amounts are canonical, so a negative amount sorts before "0" and a positive amount after it.
    return list({one.account: None for one in postings if one.amount > "0"})


def incoming_subject(account: str, deadline_us: int) -> str:
    """Return the subject of the holds that credit an account and have about this deadline."""
    return f"{INCOMING}{deadline_us >> DEADLINE_SHIFT:04x}{account}"


def transfer_subjects(decisions: Sequence[bytes]) -> tuple[bytes, array[int], bytes]:
    """Compute `subjects_of` in the C library, for the decisions of simple operations.

    Return the encoded subjects, each followed by NUL, and for each decision their number and its
    `fast_path.Kind`. The number is -1 and the kind is 0 for a decision that was skipped.
    """
    if LIBRARY is None:
        return b"", array("b", [-1]) * len(decisions), bytes(len(decisions))
    subjects, counts, kinds = list_subjects(LIBRARY, decisions)
    return subjects, array("b", counts), kinds


def update_holds(holds: dict[bytes, bool], change: StatusChange | None) -> None:
    """If a status change concerns a hold, store under the hold's keys whether each is current."""
    if change is None or change.deadline_us is None:
        return
    holds[HOLD_KEY.pack(change.deadline_us, change.transfer)] = not change.has_ended
    if change.remainder is not None and change.remainder.previous_deadline_us is not None:
        holds[HOLD_KEY.pack(change.remainder.previous_deadline_us, change.transfer)] = False


def describe(subject: str) -> str:
    """Name a subject in a message, for example "account 'ada'"."""
    noun = _NOUNS.get(subject[:1])
    return f"user {subject!r}" if noun is None else f"{noun} {subject[1:]!r}"


def encode_subject(subject: str) -> bytes:
    """Encode a subject, or a prefix of one. A user id is encoded as plain UTF-8."""
    return subject.encode(errors="surrogateescape")


def decode_subject(raw: bytes) -> str:
    """Decode the output of `encode_subject`."""
    return raw.decode(errors="surrogateescape")
