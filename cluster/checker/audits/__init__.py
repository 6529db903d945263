"""Checks the rules that honest members and clients never break, and the readers of a chain.

Each default seed of `bitnexus simulate` ends with these audits. They need no cluster, so they try
hundreds of inputs in the time of one election.
"""

from collections.abc import Sequence
from random import Random

from bitnexus.cluster.checker.audits.blocks import Blocks
from bitnexus.cluster.checker.audits.decisions import audit_decisions
from bitnexus.cluster.checker.audits.members import Rosters
from bitnexus.cluster.checker.audits.proofs import Proofs
from bitnexus.cluster.checker.audits.requests import Requests
from bitnexus.consensus.block import Block


def audit(chain: Sequence[Block], random: Random) -> None:
    """Audit a committed chain and drafts from each grammar. Raise at the first violation."""
    audit_decisions(chain, random)
    requests = Requests(random)
    proofs = Proofs(random)
    rosters = Rosters(random)
    drafts = {
        requests.check_record: 60,
        requests.check_operation: 160,
        requests.check_amount: 15,
        requests.check_group: 5,
        proofs.check_inclusion: 15,
        proofs.check_consistency: 20,
        Blocks(random).check: 20,
        rosters.check_genesis: 12,
        rosters.check_change: 20,
    }
    for check, count in drafts.items():
        for _ in range(count):
            check()
