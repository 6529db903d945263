"""Runs a node with a planted defect: while it leads, it seals ids that the chain already has."""

import sys
from types import SimpleNamespace

from bitnexus.node.__main__ import main
from bitnexus.node.member.submissions import Submissions

submit = Submissions.submit


def submit_without_lookup(self, *arguments):
    lookup, self._lookup = self._lookup, SimpleNamespace(places=lambda ids: [None] * len(ids))
    try:
        submit(self, *arguments)
    finally:
        self._lookup = lookup


if __name__ == "__main__":
    Submissions.submit = submit_without_lookup
    sys.exit(main())
