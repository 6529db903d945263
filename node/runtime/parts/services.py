"""The parts that serve clients. A real node and the in-memory ledger build the same classes."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from nacl.signing import SigningKey

from bitnexus.node.books.account_reads import AccountReader
from bitnexus.node.books.queries import QueryService
from bitnexus.node.index.date_handle import DateIndexer
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.member.replica import Replica
from bitnexus.node.proofs.make import ProofBuilder
from bitnexus.node.proofs.witness.client import WitnessClient
from bitnexus.node.proofs.witness.submitter import WitnessSubmitter
from bitnexus.node.protocol.input.signing import FileSigner
from bitnexus.node.runtime.cosigning import APPLY_S, Cosigner
from bitnexus.node.runtime.membership.approvals import ChangeApprovals
from bitnexus.node.runtime.parts.owner import Owner, Send
from bitnexus.node.runtime.reporting.status import Applied, AppliedBlocks
from bitnexus.node.runtime.writes.calls import SubmissionTracker
from bitnexus.node.runtime.writes.request_signatures import RequestSignatures
from bitnexus.storage.chain.contract import Chain
from bitnexus.storage.errors import DamagedBlockError


class RequestLoop(Applied, Protocol):
    """The part of a member's loop that requests use."""

    @property
    def is_overloaded(self) -> bool:
        """True if a transaction submitted now would wait too long."""

    def submit(self, submission: Submission, /) -> None:
        """Pass a client's transactions to the replica."""

    def damaged(self, error: DamagedBlockError) -> None:
        """Handle a block that failed verification."""


class Services:
    """The parts that writes and reads need."""

    def __init__(
        self,
        chain: Chain,
        replica: Replica,
        loop: RequestLoop,
        queries: QueryService,
        dates: DateIndexer | None = None,
        delay_cause: Callable[[], str] = lambda: "",
    ) -> None:
        """`delay_cause` returns the explanation for a submission that times out."""
        self.chain, self.raft, self.replica = chain, replica.raft, replica
        self.loop, self.queries = loop, queries
        self.calls = SubmissionTracker(
            offer=loop.submit, expire=lambda call, slot: replica.expire(call, slot, delay_cause())
        )
        self.signatures = RequestSignatures(replica.books.signatures)
        self.applied_blocks = AppliedBlocks(loop, chain)
        self.books = AccountReader(
            queries,
            dates=dates,
            cached=replica.books.applied.queried_account,
            applied_index=lambda: replica.applied_index,
        )


class Proofs:
    """The parts that build proofs, and collect the signatures of members and witnesses."""

    def __init__(
        self,
        node: Owner,
        services: Services,
        approvals: ChangeApprovals,
        signing_key: SigningKey,
        *,
        send: Send,
        witnesses: Sequence[WitnessClient] = (),
        log_key: FileSigner | None = None,
        doubts_chain: Callable[[], bool] = lambda: False,
    ) -> None:
        chain = services.chain
        self.proving = ProofBuilder(chain, cluster_id=chain.cluster_id, signing_key=signing_key)
        self.witnessing = WitnessSubmitter(
            witnesses,
            self.proving,
            applied_size=lambda: services.replica.applied_index + 1,
            interval_s=node.config.witness_interval_s,
            shared_key=log_key,
            is_suspended=doubts_chain,
        )
        self.cosigning = Cosigner(
            proving=self.proving,
            books=services.books,
            approvals=approvals,
            roster=services.raft.log.roster,
            signing_key=signing_key,
            send=send,
            wait_applied=partial(node.wait_applied, timeout_s=APPLY_S),
        )
