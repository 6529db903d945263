"""Plants that make a member try to take the money of an account with keys.

The simulator applies them to its replicas. Run as a program, this file is a node that attacks
whenever it receives a signed transfer whose memo names an attack. Each stolen decision has the
results that the rules give, so a follower can reject it only for the reason in `ATTACKS`.
"""

import sys
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

from msgspec.structs import replace
from nacl.signing import SigningKey

from bitnexus.consensus import leadership, quorum
from bitnexus.consensus.accounts import checks
from bitnexus.consensus.accounts.blocks import decide_block
from bitnexus.consensus.accounts.operations import (
    Signature,
    TransferTerms,
    decode_operation,
    operation_bytes,
)
from bitnexus.consensus.accounts.results import decisions_in
from bitnexus.consensus.accounts.signatures import maybe_signed, signed_bytes
from bitnexus.consensus.decisions import ACCEPTED, decode_stored
from bitnexus.consensus.messages import Forward
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.member.books import WORK_PER_PUMP_US
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.effects import Envelope
from bitnexus.node.member.replica import Replica

THIEF = "eve"
THIEF_KEY = SigningKey(b"thief".ljust(32))
FORWARDS_A_FORGERY = "forwards-a-forged-signature"
ALONE_FILE = "commit-alone"
"""A file in the data directory that makes the program commit without the other members."""


def new_id(raft):
    return raft.random.randbytes(16)


def redirected(transfer):
    debit, credit = transfer.terms.postings
    postings = debit, replace(credit, account=THIEF)
    return replace(transfer, terms=replace(transfer.terms, postings=postings))


# Each attack receives a client's pending transfer and a recorded transfer, both properly signed. It
# returns the id of the decision and the operation.


def invents_unsigned(raft, pending, _recorded):
    theft = replace(redirected(pending), id=new_id(raft), signatures=())
    return theft.id, theft


def invents_forged(raft, pending, recorded):
    """Signs the right message with its own key, and claims that the account's keys signed it."""
    _, theft = invents_unsigned(raft, pending, recorded)
    forged = THIEF_KEY.sign(signed_bytes(raft.log.hash_at(0), operation_bytes(theft))).signature
    signatures = tuple(Signature(one.key, forged) for one in pending.signatures)
    return theft.id, replace(theft, signatures=signatures)


def alters(_raft, pending, _recorded):
    return pending.id, redirected(pending)


def replays_with_the_same_id(_raft, _pending, recorded):
    return recorded.id, recorded


def replays_with_a_new_id(raft, _pending, recorded):
    copy = replace(recorded, id=new_id(raft))
    return copy.id, copy


def replays_in_a_new_decision(raft, _pending, recorded):
    """Keeps the signed bytes intact, and changes only the id under which they are indexed."""
    return new_id(raft), recorded


ATTACKS = {
    "invents-an-unsigned-debit": (invents_unsigned, "the rules give 'signature_required'"),
    "invents-a-debit-with-a-forged-signature": (invents_forged, "signature of key .* not valid"),
    "alters-a-signed-transfer": (alters, "signature of key .* not valid"),
    "replays-with-the-same-id": (replays_with_the_same_id, "is already recorded"),
    "replays-with-a-new-id": (replays_with_a_new_id, "signature of key .* not valid"),
    "replays-in-a-new-decision": (replays_in_a_new_decision, "differs from the id of its"),
}
"""Each attack of a leader, with a pattern of the reason for which a follower rejects it."""


def payments(operations):
    """Yields the signed transfers between two accounts, other than those of the thief."""
    for operation in operations:
        terms = operation.terms
        is_simple = isinstance(terms, TransferTerms) and len(terms.postings) == 2
        if is_simple and operation.signatures and THIEF not in {p.account for p in terms.postings}:
            yield operation


def recorded_operations(log):
    for index in range(log.last_index, max(0, log.last_index - 20), -1):
        decisions = decisions_in(log.block(index).transactions)
        yield from (decision.operation for _, decision in decisions if decision.reason is None)


def seal_theft(replica, attack, pending):
    """Seals a block that accepts the attack's operation. Returns False if that is not possible."""
    raft, tail = replica.raft, replica.books._tail
    replica.books.budget.left_us = WORK_PER_PUMP_US
    if not tail.move_to(raft.log.last_index):
        return False

    def has_keys(transfer):
        return getattr(tail.account(transfer.user_id), "signers", None)

    recorded = next(filter(has_keys, payments(recorded_operations(raft.log))), None)
    if recorded is None or not has_keys(pending):
        return False
    decision_id, operation = attack(raft, pending, recorded)
    with nullcontext() if operation.signatures else mock.patch.object(checks, "check_signed"):
        changes = decide_block(
            [operation_bytes(operation)],
            tail,
            timestamp_us=raft.next_timestamp_us,
            due_holds=(),
            salts=raft.salts(),
        )
    decision = decode_stored(changes.decisions[operation.id])
    if decision.verdict != ACCEPTED:
        return False
    raft.propose([ENCODER.encode(replace(decision, id=decision_id))])
    return True


def steals_as_leader(choose):
    """Returns the plant for malicious leaders. `choose` names the attack on a transfer, if any."""

    def make(right):
        def seal_next(self, intake):
            requests = maybe_signed(intake.mempool.next_block().values())
            for pending in payments(map(decode_operation, requests)):
                if (name := choose(self, pending)) in ATTACKS and not has_attacked(self):
                    self.stole_in = seal_theft(self, ATTACKS[name][0], pending) and self.raft.term
            # It seals nothing after the theft, so that no other rule is broken.
            return False if has_attacked(self) else right(self, intake)

        return seal_next

    return Replica, "_seal_next", make


def has_attacked(replica):
    theft_term = getattr(replica, "stole_in", None)
    log = replica.raft.log
    return theft_term == replica.raft.term and log.commit_index < log.last_index


def forges_as_follower(choose):
    """Returns the plant for followers that forward a forgery ahead of a client's transfer."""

    def make(right):
        def submit(self, *calls):
            raft = self.raft
            requests = maybe_signed([raw for call in calls for raw in call.transactions])
            for pending in payments(map(decode_operation, requests)):
                is_follower = raft.leader not in {None, raft.member}
                if is_follower and choose(self, pending) == FORWARDS_A_FORGERY:
                    forgery = operation_bytes(invents_forged(raft, pending, None)[1])
                    self._send(Envelope(raft.leader, Channel.BULK, Forward(0, (forgery,))))
            right(self, *calls)

        return submit

    return Replica, "submit", make


COMMITS_ALONE = tuple(
    (module, "majority_of", lambda _right: lambda _voters: 1) for module in (quorum, leadership)
)
"""The plants for a member that elects itself and commits without the other members."""


if __name__ == "__main__":
    from bitnexus.node.__main__ import main  # blocks rich, so a test process must not import it

    plants = [
        plant(lambda _replica, transfer: transfer.terms.memo)
        for plant in (steals_as_leader, forges_as_follower)
    ]
    plants += COMMITS_ALONE if Path(sys.argv[-1], ALONE_FILE).exists() else ()
    for owner, method, make_wrong in plants:
        setattr(owner, method, make_wrong(getattr(owner, method)))
    sys.exit(main())
