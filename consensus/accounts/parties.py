"""The accounts that an operation names, by role.

Rights, budgets, dry runs and the disclosures of proofs use these lists. A new field that names an
account must be added to `parties_of` and `accounts_named`.
"""

from collections.abc import Sequence

import msgspec

from bitnexus.consensus.accounts.amounts import to_atoms
from bitnexus.consensus.accounts.operations import (
    FollowUp,
    Increase,
    Open,
    Operation,
    TransferTerms,
    Update,
    payers_of,
)
from bitnexus.consensus.accounts.results import Decision


class Parties(msgspec.Struct, frozen=True, gc=False):
    """The accounts in a request, once for each mention and without netting."""

    debited: Sequence[str]
    """The accounts with a negative posting, and all sources."""
    credited: Sequence[str]
    observed: Sequence[str]
    """The accounts in conditions. The verdict discloses something about their state."""
    managed: Sequence[str] = ()
    """The account that is opened or updated."""

    @property
    def names(self) -> set[str]:
        """The accounts of all roles."""
        return {*self.debited, *self.credited, *self.observed, *self.managed}


def parties_of(operation: Operation) -> Parties:
    """Return the accounts that an operation names. A follow-up also affects its original's."""
    terms = operation.terms
    options = terms.options
    debited: list[str] = []
    credited: list[str] = []
    observed: list[str] = []
    if type(terms) is TransferTerms:
        postings = terms.postings
        if terms.if_version or options.if_available:
            observed += [account for account, _ in terms.if_version]
            observed += [one.account for one in options.if_available]
        if options.draw is not None:
            debited += options.draw.sources
            credited.append(options.draw.target)
    elif type(terms) is Open or type(terms) is Update:
        return Parties((), (), (), [operation.user_id])
    else:
        postings = options.postings
    for posting in postings:
        (debited if posting.amount[:1] == "-" else credited).append(posting.account)
    return Parties(debited, credited, observed)


def accounts_named(operation: Operation) -> int:
    """Count the postings, the sources and the conditions. The verdict `too_large` depends on it."""
    terms = operation.terms
    options = terms.options
    if type(terms) is not TransferTerms:
        return len(options.postings)
    count = len(terms.postings) + len(terms.if_version) + len(options.if_available)
    return count if options.draw is None else count + len(options.draw.sources) + 1


def owners_of(follow_up: FollowUp, original: Decision) -> list[str]:
    """Return the accounts on whose behalf a follow-up acts.

    These are the original's payers for an increase, and otherwise its payees.
    """
    terms = original.operation.terms
    if isinstance(follow_up, Increase):
        return payers_of(terms) if isinstance(terms, TransferTerms) else []
    return payees_of(original)


def payees_of(transfer: Decision) -> list[str]:
    """Return the accounts that a transfer credits after netting, or else its target."""
    if (draw := transfer.operation.terms.options.draw) is not None:
        return [draw.target]  # also if nothing was reserved before an increase
    totals: dict[str, int] = {}
    for posting in transfer.postings:
        totals[posting.account] = totals.get(posting.account, 0) + to_atoms(posting.amount)
    return [account for account, atoms in totals.items() if atoms > 0]
