"""Pins a client to one cluster.

Before its first request to a node, the client fetches the node's cluster id. The first id is pinned
unless the application specified one, and nodes of other clusters are skipped. Every HTTP request
also carries the pinned id, so a node of another cluster rejects it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bitnexus.node.api.problem_kinds import ProblemKind, make_problem
from bitnexus.node.client.errors import ClusterMismatchError

if TYPE_CHECKING:
    from collections.abc import Iterable


class ClusterPin:
    """The cluster id of one client, in hex, and the result of checking each node against it."""

    def __init__(self, cluster_id: str | None = None) -> None:
        self.cluster_id = cluster_id
        self.checked: set[str] = set()
        """The nodes that can receive requests."""
        self._foreign: set[str] = set()

    def admit(self, node: str, reported_id: str | None) -> bool:
        """Return whether a node belongs to the pinned cluster. A node without an id is accepted."""
        self.cluster_id = self.cluster_id or reported_id
        if reported_id not in {None, self.cluster_id}:
            return False
        self.checked.add(node)
        self._foreign.discard(node)
        return True

    def exclude(self, node: str, *, among: Iterable[str]) -> str:
        """Mark a node as part of another cluster, and return the reason for skipping it.

        Raises ClusterMismatchError if all nodes in `among` belong to other clusters.
        """
        reason = f"is not a node of cluster {self.cluster_id}"
        is_new = node not in self._foreign
        self.checked.discard(node)
        self._foreign.add(node)
        if self._foreign.issuperset(among):
            detail = f"{node} {reason}. Check the client's URLs and its cluster id"
            raise ClusterMismatchError(make_problem(ProblemKind.CLUSTER_MISMATCH, detail))
        if is_new:
            import logging

            logging.getLogger("bitnexus").warning("%s %s and is skipped", node, reason)
        return reason
