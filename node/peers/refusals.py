"""Explains refused keys on the peer port, which show that two members have different member lists.

A node accepts only the keys that its own chain names. If it was down while a member was added, it
refuses that member until it has fetched the change. If no member of its own list runs, an operator
must run `bitnexus node rejoin`. A refusal proves nothing: a new node is also refused until it is
added, and a removed node may be refused too. The advice is therefore conditional.
"""

from typing import Final, NamedTuple

from bitnexus.consensus.messages import MemberId

RECENT_S: Final = 3.0
"""How long a refusal counts. A refused node connects again at least twice per second."""
_PAGE: Final = "docs/operate/members.md#a-node-that-missed-a-change"
UNKNOWN_KEY_ADVICE: Final = (
    "This node refuses an unknown key. If it was down while a member was added, run `bitnexus node "
    f"rejoin` for this node with that member's URL, and restart this node ({_PAGE}). Otherwise "
    "start a majority of the members"
)


class Refusals(NamedTuple):
    """The recent refusals of keys between this node and other nodes."""

    by_peers: frozenset[MemberId] = frozenset()
    """The peers that refuse this node's key."""
    has_unknown_key: bool = False
    """True if this node refuses another node's key."""


def refused_advice(name: str) -> str:
    """Return the advice for the member `name`, which refuses this node's key."""
    return (
        f"The member {name} runs, but refuses this node's key. If it was down while this node was "
        f"added, run `bitnexus node rejoin` for {name} with this node's URL, and restart {name} "
        f"({_PAGE}). If this node was removed, stop this node instead"
    )
