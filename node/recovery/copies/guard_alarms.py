"""The alarms of `node.recovery.copies.guard`. Each alarm names its cause and its remedy."""

from collections.abc import Mapping, Sequence
from typing import Final

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.node.recovery.copies.copy import Branch

_REMEDY: Final = (
    "To accept the risk of lost payments instead, run `bitnexus node confirm --unsafe --data-dir "
    "DIR` on its machine (docs/operate/forced-recovery.md#an-unconfirmed-node)"
)


def pending_copy(copies: Mapping[str, str], absent: Sequence[str], *, has_leader: bool) -> Alarm:
    """Return the alarm of a copied node. `copies` has the problem of each awaited copy."""
    waits = [f"the voter {name}" for name in absent] + _awaited(copies)
    cause = "a leader to bring it up to date"
    if waits and not has_leader:
        cause = " and for ".join(waits)
    return AlarmCode.PENDING.alarm(
        f"this node's chain file is a copy, and may lack payments. The node takes no part, and "
        f"waits for {cause}. {_REMEDY}"
    )


def pending_rollback(setting: str, branch: Branch) -> Alarm:
    """Return the alarm of a copied node if all voters are present, and lack a copy's blocks."""
    return AlarmCode.PENDING.alarm(
        f"this node's chain file is a copy, and no voter has all of the blocks {branch.first} to "
        f"{branch.end.index} of the copy at {setting}. The node takes no part, because payments "
        "may be lost. Stop all nodes, and recover the cluster from that copy with `bitnexus node "
        "recover` (docs/operate/forced-recovery.md#keep-the-lost-blocks)"
    )


def pending_recovery(copies: Mapping[str, str]) -> Alarm:
    """Return the alarm of a recovered node. `copies` has the problem of each awaited copy."""
    cause = " and for ".join(_awaited(copies)) or "the check of the old members"
    return AlarmCode.PENDING.alarm(
        "this recovered node may lack payments of the old site. The node takes no part, and "
        f"waits for {cause}. {_REMEDY}"
    )


def rolled_back(setting: str, branch: Branch) -> Alarm:
    """Return the alarm of a cluster that has lost a copy's blocks, and recorded nothing since."""
    return AlarmCode.ROLLEDBACK.alarm(
        f"the copy at {setting} has the signed block {_block(branch)}, "
        f"which this cluster has lost, and ends at block {branch.end.index}. "
        "This node has recorded no transaction since, and accepts no writes. Stop all nodes. "
        "Unless another node has newer transactions, recover the cluster from that copy "
        "(docs/operate/forced-recovery.md#a-rolled-back-cluster)"
    )


def forked(setting: str, branch: Branch) -> Alarm:
    """Return the alarm of a cluster that has lost a copy's blocks, and has recorded others."""
    return AlarmCode.ROLLEDBACK.alarm(
        f"the history has forked. The copy at {setting} has the signed block "
        f"{_block(branch)}, which this cluster lacks, and ends at block "
        f"{branch.end.index}. This cluster has recorded other transactions since, so discard "
        "neither branch. This node accepts no writes. Stop all nodes, and any clone that writes to "
        "that copy. Keep the copy, set backup_repository and postgres_dsn to empty locations if "
        f"they are set, delete alarms/{AlarmCode.ROLLEDBACK} in each data directory, and start the "
        "nodes. Then reconcile the copy's transactions "
        "(docs/operate/forced-recovery.md#a-forked-history)"
    )


def old_site(address: str) -> Alarm:
    """Return the alarm of a pending recovered node that has found a ready old member."""
    return AlarmCode.ROLLEDBACK.alarm(
        f"the old site was in service at {address} before this node took over, "
        "and may have payments that this node lacks. This node has recorded no transaction, and "
        "accepts no writes. If the old site still accepts payments, keep that site, and shut this "
        "node down permanently. To take over without the old site's newer payments, keep all "
        f"clients away from that site, delete alarms/{AlarmCode.ROLLEDBACK} in this node's data "
        "directory, and restart this node (docs/operate/forced-recovery.md#an-outdated-recovery)"
    )


def outdated_recovery(setting: str, branch: Branch, incarnation: bytes) -> Alarm:
    """Return the alarm of a pending recovered node whose copy has payments of the old site."""
    return AlarmCode.ROLLEDBACK.alarm(
        f"the recovery of this node lacks blocks {branch.first} to {branch.end.index} of "
        f"the copy at {setting}, which another site has recorded. This node has recorded no "
        "transaction since, and accepts no writes. If the other site still accepts payments, keep "
        "that site, and shut this node down permanently. Otherwise stop all nodes of both sites, "
        f'add ignored_recoveries = ["{incarnation.hex()}"] to this node\'s node.toml, and repeat '
        "the recovery (docs/operate/forced-recovery.md#an-outdated-recovery)"
    )


def split_brain(setting: str, branch: Branch) -> Alarm:
    """Return the alarm of a node in service whose copy has payments of the old site."""
    return AlarmCode.SPLITBRAIN.alarm(
        f"the copy at {setting} has transactions of the old site, from block "
        f"{branch.first} on, which this recovered cluster lacks. This node stays in service, and "
        "the old site may accept payments too. Shut down the old nodes. Keep the copy, set "
        f"{setting} to an empty location, and restart this cluster's nodes. Then reconcile "
        "the old site's transactions (docs/operate/forced-recovery.md#both-sites-have-paid)"
    )


def _awaited(copies: Mapping[str, str]) -> list[str]:
    return [f"the copy at {setting}, which {problem}" for setting, problem in copies.items()]


def _block(branch: Branch) -> str:
    assert branch.proof is not None, "only a proven branch halts a node"
    return f"{branch.first} ({branch.proof.hash.hex()})"
