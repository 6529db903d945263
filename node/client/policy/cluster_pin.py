"""Pins a client to one cluster, and to one history of that cluster.

Before its first request to a node, the client fetches the node's cluster id and incarnation. The
first values are pinned unless the application specified them. The client moves to another
incarnation only if that incarnation descends from the pinned one, and skips all other nodes. Every
HTTP request also carries both values, so any other node rejects the request without processing it.
"""

from collections.abc import Iterable, Sequence
from threading import RLock
lazy import logging

from bitnexus.node.client.errors import ClusterMismatchError
from bitnexus.node.protocol.problem_kinds import ProblemKind, make_problem


class ClusterPin:
    """One client's cluster id and incarnation in hex, and the result of checking each node."""

    def __init__(self, cluster_id: str | None = None, incarnation: str | None = None) -> None:
        """With `incarnation`, the pin accepts no later incarnation."""
        self.cluster_id = cluster_id
        self.incarnation = incarnation
        self._follows_recoveries = incarnation is None
        self.checked: set[str] = set()
        """The nodes that can receive requests."""
        self._foreign: set[str] = set()
        self._lock = RLock()

    def admit(self, node: str, incarnations: Sequence[str]) -> bool:
        """Return whether a node belongs to the pinned history, and follow the node's recoveries.

        `incarnations` are the node's, starting with its cluster id. The sequence is empty for a
        node that does not report them, and such a node is accepted.
        """
        with self._lock:  # two threads must not pin different histories
            if incarnations:
                accepted = incarnations if self._follows_recoveries else incarnations[-1:]
                is_other_history = self.incarnation not in {None, *accepted}
                if is_other_history or self._is_other_cluster(incarnations):
                    return False
                if self.incarnation not in {None, incarnations[-1]}:
                    self.checked.clear()
                self.cluster_id, self.incarnation = incarnations[0], incarnations[-1]
            self.checked.add(node)
            self._foreign.discard(node)
        return True

    def exclude(self, node: str, incarnations: Sequence[str] = (), *, among: Iterable[str]) -> str:
        """Mark a node as part of another cluster or history, and return the reason to skip it.

        Raises ClusterMismatchError if all nodes in `among` are marked.
        """
        kind, reason = ProblemKind.CLUSTER_MISMATCH, f"is not a node of cluster {self.cluster_id}"
        advice = "Check the client's URLs and its cluster id, which defaults to BITNEXUS_CLUSTER_ID"
        if incarnations and not self._is_other_cluster(incarnations):
            kind = ProblemKind.INCARNATION_MISMATCH
            reason = f"runs incarnation {incarnations[-1]} instead of {self.incarnation}"
            advice = (
                "Check the client's URLs and its incarnation, and see "
                "docs/operate/forced-recovery.md"
            )
        is_new = node not in self._foreign
        self.checked.discard(node)
        self._foreign.add(node)
        if self._foreign.issuperset(among):
            raise ClusterMismatchError(make_problem(kind, f"{node} {reason}. {advice}"))
        if is_new:
            logging.getLogger("bitnexus").warning("%s %s and is skipped", node, reason)
        return reason

    def _is_other_cluster(self, incarnations: Sequence[str]) -> bool:
        return self.cluster_id not in {None, incarnations[0]}
