"""Runs a node with a planted defect: a record of kind `stall-3s` keeps its loop busy for 3 s."""

import re
import sys
import time

from bitnexus.node.__main__ import main
from bitnexus.node.member.replica import Replica

submit = Replica.submit


def submit_slowly(self, *calls):
    for call in calls:
        if found := re.search(rb"stall-(\d+)s", call.transactions[0]):
            end_s = time.monotonic() + int(found[1])
            while time.monotonic() < end_s:
                pass
    submit(self, *calls)


if __name__ == "__main__":
    Replica.submit = submit_slowly
    sys.exit(main())
