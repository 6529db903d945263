"""Decides between a recovered node and the old site that it replaces. This module does no I/O.

A node that can still halt stops no other site. A recovered node is *pending* at first: it may halt
for the old site, so it writes to no copy and releases no evidence. It then becomes *active*, and
never halts or waits for the old site again. The two sites therefore never stop each other.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

OLD_MEMBERS: Final = "old_members"
"""The name of the source that is not a copy."""


class Finding(Enum):
    """The result of checking a copy or the old members."""

    AWAITED = auto()
    """The first check since the node's start has not ended."""
    UNKNOWN = auto()
    """The copy could not be compared. This includes an empty repository, which may be unmounted."""
    NOTHING = auto()
    """The chain has all blocks of the copy, or no old member is ready."""
    EXPIRIES = auto()
    """The old site has added only elections and expiries. This node expires the same holds."""
    TRANSACTIONS = auto()
    """The old site has added other transactions to the copy."""
    READY = auto()
    """An old member is ready, so it may have payments that no copy has yet."""


class Source(NamedTuple):
    """A copy, named by its setting, or `OLD_MEMBERS`."""

    name: str
    finding: Finding
    is_required: bool
    """False if the operator has accepted the loss of this source's transactions."""


class Facts(NamedTuple):
    """The inputs of the decision."""

    is_active: bool
    """True if the node is active, and would also be active after a restart."""
    may_be_active: bool
    """True if the active marker is written but not synced, so a restart can find either state."""
    is_halted: bool
    has_transaction: bool
    """True if the node has sealed a transaction since its recovery."""
    has_timed_out: bool
    """True once the time for the checks at the node's start has passed."""
    sources: tuple[Source, ...]


class Decision(NamedTuple):
    """The permissions and the next step of a recovered node."""

    must_wait: bool = False
    """True while the node must seal no transaction."""
    may_publish: bool = False
    """True if the node may release its evidence, and write to its copies and witnesses."""
    may_expire: bool = False
    """True if holds may expire without a request. An expiry would make a pending node active."""
    must_activate: bool = False
    halts_for: str | None = None
    """The source because of which the node must halt with ROLLEDBACK."""
    warns_of: tuple[str, ...] = ()
    """The copies because of which the node must raise SPLITBRAIN."""


def decide(facts: Facts) -> Decision:
    """Return the decision. The caller must carry it out before the node seals another block."""
    forked = tuple(one.name for one in facts.sources if one.finding is Finding.TRANSACTIONS)
    if facts.is_active:
        return Decision(may_expire=True, may_publish=True, warns_of=forked)
    if facts.has_transaction or facts.may_be_active:
        return Decision(must_activate=True, warns_of=forked)
    if facts.is_halted:
        return Decision()
    required = {one.name: one.finding for one in facts.sources if one.is_required}
    for name, finding in required.items():
        if finding in {Finding.TRANSACTIONS, Finding.READY}:
            return Decision(halts_for=name)
    if Finding.AWAITED in required.values() and not facts.has_timed_out:
        return Decision(must_wait=True, warns_of=forked)
    required.pop(OLD_MEMBERS, None)  # the members of a dead site never respond
    is_compared = set(required.values()) <= {Finding.NOTHING, Finding.EXPIRIES}
    return Decision(must_activate=is_compared, warns_of=forked)
