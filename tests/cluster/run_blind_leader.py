"""Runs a node with a planted defect: while it leads, it seals ids that the chain already has."""

import sys
from types import SimpleNamespace

from bitnexus.node.__main__ import main
from bitnexus.node.member.replica import Replica

submit = Replica.submit


def submit_without_lookup(self, *calls):
    lookup, self._lookup = self._lookup, SimpleNamespace(places=lambda ids: [None] * len(ids))
    try:
        submit(self, *calls)
    finally:
        self._lookup = lookup


if __name__ == "__main__":
    Replica.submit = submit_without_lookup
    sys.exit(main())
