"""Submits requests with an author to the replicas of a `Bank`."""

from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.protocol.outcomes import Wait


def send(replica, author, *raws, is_ordered=False):
    outcomes = []
    call = Submission(
        raws, wait=Wait.COMMITTED, is_ordered=is_ordered, author=author, on_done=outcomes.extend
    )
    replica.submit(call)
    return outcomes, call


def switch(network):
    network.leader.format_switch.request(4)
    network.run_for(200_000)
