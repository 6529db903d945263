"""Verifies blocks from any source in order, starting at genesis.

No derived data is trusted. Hashes, roots, signatures, decisions and id uniqueness are recomputed
from the blocks, and the allowed sealers follow from genesis and the membership changes.
"""

import struct
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from bitnexus.cluster.offline.replay import DuplicateIdError, Replay
from bitnexus.consensus.accounts.ranges import RecordedChanges, records_fault
from bitnexus.consensus.accounts.results import StatusChange, count_plain, decode_decision
from bitnexus.consensus.block import (
    Block,
    InvalidBlockError,
    Rule,
    Tip,
    check_content,
    check_links,
    check_signature,
    tip_after,
)
from bitnexus.consensus.membership.changes import (
    Change,
    ChangeKind,
    is_roster_change,
    recorded_change,
)
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.keys.chain_tokens import count_token_records
from bitnexus.storage.chain.contract import Chain
from bitnexus.storage.index.subjects import listings_of


@dataclass(frozen=True, slots=True)
class AuditFailure:
    """The first error that an audit found, and the index of the affected block."""

    index: int
    what: str

    def __str__(self) -> str:
        return f"block {self.index}: {self.what}"


@dataclass(frozen=True, slots=True)
class MemberChange:
    """A valid membership change, recorded in the block at `index`."""

    index: int
    kind: ChangeKind
    member: str
    """The name of the member that the change affects, or the new recovery key in hex."""
    members: tuple[str, ...]
    """The member names after the change. Learners have the suffix "(learner)"."""
    timestamp_us: int


@dataclass(frozen=True, slots=True)
class Step:
    """The result of auditing one block. The audit ends at the first step that has a finding."""

    index: int
    transactions: int
    finding: AuditFailure | None = None
    change: MemberChange | None = None
    token_records: int = 0
    block_hash: bytes = b""
    """Empty unless a `ChainAuditor` has verified the block."""


@dataclass(slots=True)
class Tally:
    """The sum of an audit's steps. Blocks 0 to `through` are valid."""

    through: int = -1
    transactions: int = 0
    token_records: int = 0
    changes: tuple[MemberChange, ...] = ()
    cluster_id: bytes = b""
    block_hash: bytes = b""
    finding: AuditFailure | None = None

    def add(self, step: Step) -> None:
        """Add the next step."""
        self.finding = step.finding
        if step.finding is not None:
            return
        self.through = step.index
        self.transactions += step.transactions
        self.token_records += step.token_records
        if step.change is not None:
            self.changes += (step.change,)
        self.cluster_id = self.cluster_id or step.block_hash
        self.block_hash = step.block_hash


def other_cluster(trusted: bytes) -> AuditFailure:
    """Return the finding for a chain whose block 0 does not have the trusted cluster id."""
    return AuditFailure(0, f"{Rule.CLUSTER}: the chain is not of the cluster {trusted.hex()}")


class ChainAuditor:
    """Verifies the blocks of one chain in order, starting at genesis."""

    def __init__(self, cluster_id: bytes | None = None, *, replay: Replay | None = None) -> None:
        """Require block 0 to have the hash `cluster_id`, if given. `replay` must be unused."""
        self.replay = replay or Replay()
        self.defers = False
        """True if the costly checks are left to a node's audit; see `deferring`."""
        self.tip: Tip | None = None
        self.transactions = 0
        """The number of transactions in the verified blocks."""
        self.token_records: Counter[int] = Counter()
        """The number of token records in each verified block that has any."""
        self.term_starts: list[tuple[int, int]] = []
        self.changes: list[MemberChange] = []
        self._cluster_id = cluster_id or b""
        self._roster: Roster | None = None

    @classmethod
    def deferring(cls, chain: Chain) -> ChainAuditor:
        """Continue after `chain`, and skip the rules, ids and the signatures of ordinary blocks."""
        auditor = cls()
        auditor.defers, auditor.tip = True, chain.tip(chain.last_index)
        auditor._cluster_id, auditor._roster = chain.cluster_id, roster_of(chain)
        return auditor

    @property
    def next_index(self) -> int:
        """The index of the next block to check."""
        return 0 if self.tip is None else self.tip.index + 1

    @property
    def roster_changes(self) -> list[int]:
        """The indexes of the membership changes and format switches so far."""
        return self.roster.change_indexes

    @property
    def roster(self) -> Roster:
        """The membership history of the verified blocks."""
        assert self._roster is not None, "block 0 must be checked first"
        return self._roster

    def step_of(self, block: Block) -> Step:
        """Return the step for a block that this auditor has verified."""
        index, made = block.index, None
        for change in reversed(self.changes):
            if change.index <= index:
                made = change if change.index == index else None
                break
        tokens = self.token_records[index]
        return Step(index, len(block.transactions), None, made, tokens, block.hash)

    def check(self, block: Block) -> AuditFailure | None:
        """Verify the next block. The auditor must not be used after it returns a failure.

        Raises StorageError if the state of a long chain does not fit in the temporary directory.
        """
        fault = _broken_rule(check_content, block)
        if not self.defers or is_roster_change(block):
            fault = fault or _broken_rule(check_signature, block)
        return self.check_rules(block, fault)

    def check_rules(self, block: Block, fault: str | None = None) -> AuditFailure | None:
        """Like `check`, if the caller has checked the content and the signature, with `fault`."""
        if (failure := self._check_place(block, fault or records_fault(block))) is not None:
            return failure
        try:
            if self.defers:
                _check_readable(block)
            else:
                self.replay.check(block)
        except (InvalidBlockError, DuplicateIdError) as error:
            return AuditFailure(self.next_index, str(error))
        self._advance(block)
        return None

    def adopt(
        self, blocks: Sequence[Block], changes: RecordedChanges | None = None
    ) -> AuditFailure | None:
        """Check the links, membership changes and ids of blocks that passed all other checks.

        `changes` are the changes that `blocks` record, if the caller has read them.
        """
        first, failure = self.next_index, None
        for block in blocks:
            if (failure := self._check_place(block, None)) is not None:
                blocks, changes = blocks[: self.next_index - first], None
                break
            self._advance(block)
        try:
            if not self.defers:
                self.replay.adopt(blocks, changes or RecordedChanges.of(blocks))
        except DuplicateIdError as error:
            return AuditFailure(error.index, str(error))
        return failure

    def _check_place(self, block: Block, fault: str | None) -> AuditFailure | None:
        """Check the next block's links, then report `fault`, then check its membership change."""
        try:
            if self.tip is None:
                self._roster = Roster(block)
                if self._cluster_id not in {b"", block.hash}:
                    return other_cluster(self._cluster_id)
                self._cluster_id = block.hash
            else:
                self._check_links(self.tip, block)
            if fault is not None:
                return AuditFailure(self.next_index, fault)
            if self.tip is not None:
                self.roster.verify(block)
        except InvalidBlockError as error:
            return AuditFailure(self.next_index, str(error))
        return None

    def _advance(self, block: Block) -> None:
        tip = tip_after(self.tip, block)
        if self.tip is None or self.tip.term != tip.term:
            self.term_starts.append((tip.index, tip.term))
        self.tip = tip
        self.transactions += len(block.transactions)
        if count := count_token_records(block, self.roster):
            self.token_records[block.index] = count
        self._note_change(block)

    def _check_links(self, tip: Tip, block: Block) -> None:
        sealers = self.roster.sealers(block)
        check_links(tip, block, cluster_id=self._cluster_id, sealers=sealers)

    def _note_change(self, block: Block) -> None:
        if not self.roster.append(block):
            return
        change = recorded_change(block).change
        latest = self.roster.latest
        self.changes.append(
            MemberChange(
                index=block.index,
                kind=change.kind,
                member=change.member.name
                if isinstance(change, Change)
                else change.public_key.hex(),
                members=tuple(
                    f"{one.name} (learner)" if one.public_key in latest.learners else one.name
                    for one in latest.members
                ),
                timestamp_us=block.timestamp_us,
            )
        )


def confirm_deferring(blocks: Sequence[Block]) -> list[bool]:
    """Return whether a deferring auditor may `adopt` each block, like `confirm_range`.

    One loop for each check is a quarter faster than calling `check` for each block.
    """
    try:
        for check in (check_content, _check_readable):
            for block in blocks:
                check(block)
    except InvalidBlockError:
        return [False] * len(blocks)
    return [not is_roster_change(block) and records_fault(block) is None for block in blocks]


def _check_readable(block: Block) -> None:
    """Raise InvalidBlockError unless a node can decode and index each of the block's decisions.

    This check cannot be deferred, because a node reads the decisions before its audit does.
    """
    transactions = block.transactions
    for position in range(count_plain(transactions), len(transactions)):
        try:
            decision = decode_decision(transactions[position])
            if StatusChange in map(type, decision.results):
                listings_of(transactions[position : position + 1])
        except InvalidTransactionError as error:
            raise InvalidBlockError(Rule.DECISION, f"transaction {position}: {error}") from None
        except ArithmeticError, struct.error:
            detail = f"transaction {position}: the hold has an invalid amount or deadline"
            raise InvalidBlockError(Rule.DECISION, detail) from None


def _broken_rule(check: Callable[[Block], None], block: Block) -> str | None:
    """Run `check` and return its error message. Skip genesis, which is compared as a whole."""
    try:
        if block.index > 0:
            check(block)
    except InvalidBlockError as error:
        return str(error)
    return None


def roster_of(chain: Chain) -> Roster:
    """Return a chain's membership history, built from the store's list of membership changes."""
    return Roster(chain.block(0), map(chain.block, chain.change_indexes()))
