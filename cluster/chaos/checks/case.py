"""Parses a history into the input of the checkers, and defines the rules for a whole run.

A million operations must fit in memory, so users and rows are interned, and writes and reads keep
only the fields that a rule needs.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum, unique
from fractions import Fraction
from sys import intern
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from bitnexus.cluster.chaos.history import (
    AnyLine,
    Balance,
    ChainBlock,
    Consistency,
    End,
    FaultRecord,
    Header,
    HistoryError,
    HistoryTransfer,
    Members,
    Observation,
    Operation,
    Outcome,
    Read,
    ReceiptRead,
    Row,
    View,
    Write,
    highest_index,
)
from bitnexus.cluster.checker import bank
from bitnexus.cluster.checker import check as checker
from bitnexus.node.protocol.problem_kinds import ProblemKind

_WRITE_OUTCOMES: Final = {
    Outcome.OK: checker.WriteOutcome.ACKNOWLEDGED,
    Outcome.CONFLICT: checker.WriteOutcome.CONFLICT,
    Outcome.REFUSED: checker.WriteOutcome.REFUSED,
    Outcome.UNKNOWN: checker.WriteOutcome.UNKNOWN,
}


class Numbered[LineT](NamedTuple):
    """A history line with its line number, starting at 1."""

    number: int
    line: LineT


class ReceiptHash(NamedTuple):
    """The block hash in the receipt of an acknowledged write."""

    number: int
    block_index: int
    block_hash: str


class WriteInterval(NamedTuple):
    """The interval in which a client waited for a write."""

    start_us: int
    over_us: int
    number: int


@dataclass(slots=True)
class Case:
    header: Header
    operations: list[checker.Operation] = field(default_factory=list)
    asked: list[WriteInterval] = field(default_factory=list)
    outcomes: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Operation counts by (type, outcome)."""
    timed: int = 0
    late: list[Numbered[Operation]] = field(default_factory=list)
    """Operations that got a response after their deadline, or no response."""
    failed: list[Numbered[Operation]] = field(default_factory=list)
    """Operations whose response was an internal error."""
    claims: list[ReceiptHash] = field(default_factory=list)
    transfers: list[Numbered[Write]] = field(default_factory=list)
    balances: list[Numbered[Read]] = field(default_factory=list)
    chain: list[checker.UserRow] = field(default_factory=list)
    chain_transfers: dict[str, HistoryTransfer] = field(default_factory=dict)
    decided: dict[tuple[int, int], tuple[int, Numbered[bytes]]] = field(default_factory=dict)
    """The block time and the stored bytes of each decision in `chain`, by position."""
    end: End | None = None
    lines: int = 0
    last_us: int = 0
    """The latest timestamp in the history."""
    _others: defaultdict[type, list[Numbered[Any]]] = field(
        default_factory=lambda: defaultdict(list)
    )

    def keep(self, number: int, line: object) -> None:
        self._others[type(line)].append(Numbered(number, line))

    def every[LineT](self, kind: type[LineT]) -> list[Numbered[LineT]]:
        """Return the lines of one type. Blocks are returned without their transactions.

        Writes, reads and receipt lookups are too many to keep here. They are in `operations`.
        """
        return self._others[kind]

    @property
    def operations_read(self) -> int:
        return sum(self.outcomes.values())

    @property
    def end_us(self) -> int:
        return self.last_us if self.end is None else self.end.at_us

    @property
    def voters(self) -> tuple[str, ...]:
        members = self.every(Members)
        return members[-1].line.voters if members else self.header.nodes


def sort_lines(lines: Iterable[AnyLine]) -> Case:
    """Parse a history. Raise HistoryError if it is unreadable or has no header."""
    every = iter(lines)
    header = next(every, None)
    if not isinstance(header, Header):
        raise HistoryError("the first line of a history must be its header")
    sorter = _Sorter(Case(header))
    for number, line in enumerate(every, 2):
        sorter.take(number, line)
        sorter.case.lines = number
    return sorter.case


class _Sorter:
    def __init__(self, case: Case) -> None:
        self.case = case
        self._users: dict[str, str] = {}
        self._rows: dict[tuple[int, int], checker.Row] = {}

    def take(self, number: int, line: AnyLine) -> None:
        match line:
            case Operation():
                self._take_operation(number, line)
            case ChainBlock():
                self._take_block(number, line)
            case View():
                rows = tuple(tuple(map(intern, row)) for row in line.rows)
                self.case.keep(number, replace(line, rows=rows))
            case End():
                self.case.end = line
            case Header():
                raise HistoryError(f"line {number}: only the first line may be a header")
            case _:
                self.case.keep(number, line)
        if isinstance(line, Operation | FaultRecord):
            self._note_time(line.start_us if line.end_us is None else line.end_us)
        elif isinstance(line, Observation):
            self._note_time(line.at_us)

    def _take_operation(self, number: int, line: Operation) -> None:
        case = self.case
        case.outcomes[str(type(line).__struct_config__.tag), line.outcome.value] += 1
        end_us = line.end_us
        if line.problem.startswith(f"{ProblemKind.INTERNAL}:"):
            case.failed.append(Numbered(number, line))
        if line.timeout_us is not None:
            case.timed += 1
            allowed_us = line.timeout_us + case.header.limits.answer_slack_us
            if end_us is None or end_us - line.start_us > allowed_us:
                case.late.append(Numbered(number, line))
        when = {
            "client": line.client,
            "invoke_us": line.start_us,
            "complete_us": checker.NEVER_US if end_us is None else end_us,
            "line": number,
        }
        if isinstance(line, Write):
            self._take_write(number, line, when)
        elif isinstance(line, Read):
            if line.rows is not None and end_us is not None:
                self._take_read(number, line, line.rows, when)
        elif isinstance(line, Balance):
            if line.outcome is Outcome.OK and end_us is not None:
                case.operations.append(_balance_read(line, when))
        elif isinstance(line, ReceiptRead):
            if line.status is not None and end_us is not None:
                place = line.place if line.status == "committed" else None
                is_local = line.consistency is Consistency.LOCAL
                found = checker.Lookup(**when, id=line.id, place=place, is_local=is_local)
                case.operations.append(found)
        else:
            case.keep(number, line)
            index = highest_index(line)
            if index is not None and end_us is not None:
                case.operations.append(checker.CommitObservation(**when, index=index))

    def _take_write(self, number: int, line: Write, when: dict[str, Any]) -> None:
        case = self.case
        waited_us = line.timeout_us or 0
        over_us = line.start_us + waited_us if line.end_us is None else line.end_us
        case.asked.append(WriteInterval(line.start_us, over_us, number))
        case.operations.append(
            checker.Write(
                **when,
                user=self._user(line.user),
                id=line.id,
                content=line.content,
                outcome=_WRITE_OUTCOMES[line.outcome],
                place=line.place,
                verdict=line.verdict,
                follows=line.follows,
            )
        )
        if line.block_hash is not None and line.place is not None:
            case.claims.append(ReceiptHash(number, line.place[0], line.block_hash))
        if line.transfer is not None:
            case.transfers.append(Numbered(number, line))

    def _take_read(
        self, number: int, line: Read, rows: tuple[Row, ...], when: dict[str, int]
    ) -> None:
        seen = [self._kept((row.index, row.position), row.id, row.content) for row in rows]
        self.case.operations.append(
            checker.Read(
                **when,
                user=self._user(line.user),
                limit=line.limit,
                rows=tuple(seen),
                is_local=line.consistency is Consistency.LOCAL,
                read_index=line.read_index,
                min_index=line.min_index,
            )
        )
        if line.balances is not None:
            self.case.balances.append(Numbered(number, line))

    def _take_block(self, number: int, line: ChainBlock) -> None:
        case = self.case
        for position, transaction in enumerate(line.transactions):
            if not transaction.id:
                continue  # written by a client outside this run
            place = (line.index, position)
            row = self._kept(place, transaction.id, transaction.content)
            case.chain.append(checker.UserRow(self._user(transaction.user), row))
            if transaction.transfer is not None:
                case.chain_transfers[transaction.id] = transaction.transfer
        first = len(line.transactions) - len(line.decisions)
        for position, raw in enumerate(line.decisions, first):
            case.decided[line.index, position] = line.timestamp_us, Numbered(number, raw)
        case.keep(number, replace(line, transactions=(), decisions=()))

    def _user(self, user: str) -> str:
        return self._users.setdefault(user, user)

    def _kept(self, place: tuple[int, int], transaction_id: str, content: str) -> checker.Row:
        """Return an interned row, because reads return the same rows many times."""
        known = self._rows.get(place)
        if known is not None and known.id == transaction_id and known.content == content:
            return known
        row = checker.Row(place, transaction_id, content)
        self._rows.setdefault(place, row)
        return row

    def _note_time(self, time_us: int) -> None:
        self.case.last_us = max(self.case.last_us, time_us)


def _balance_read(line: Balance, when: dict[str, int]) -> bank.BalanceRead:
    if line.read_index is None:
        return bank.BalanceRead(**when, index=-1, account=line.account, found=None)
    found = bank.Balance(line.version, Fraction(line.balance), Fraction(line.held))
    return bank.BalanceRead(**when, index=line.read_index, account=line.account, found=found)


@unique
class RunRule(StrEnum):
    """Rules for a whole run, in addition to the client-visible rules of `checker.check.Rule`.

    The values identify the rules in JSON output and must not change. See `rule_title`.
    """

    HISTORY = "the history is whole"
    CHAIN = "the chain is whole"
    SAME_CHAIN = "every node has the same chain"
    BLOCK = "a block in an answer is the chain's"
    PROOF = "heads and proofs verify"
    POSTGRES = "PostgreSQL equals the chain"
    EVENTS_ORDER = "events come in order, each once and without a gap"
    EVENTS_CHAIN = "events are the chain's blocks"
    EVENTS_THROUGH = "a stream of events comes as far as it must"
    EVENT_VIEWS = "events match the reference model"
    REPORT_VIEWS = "statements and trial balances match the reference model"
    POSTGRES_VIEWS = "PostgreSQL matches the reference model"
    TRANSFER = "a transfer stays as it was"
    BALANCE = "money is neither made nor lost"
    GAP = "a connected majority commits"
    HEAL = "a commit follows each heal"
    FAILOVER = "a leader's end is overcome in time"
    ANSWER = "a node that runs answers within its deadline"
    MEMORY = "memory stays flat"
    DESCRIPTORS = "descriptors stay flat"
    SEEN = "the harness sees nothing that must not be"


_RULE_TITLES: Final[dict[str, str]] = {
    checker.Rule.ACKNOWLEDGED: "acknowledged writes are in the chain",
    checker.Rule.KEPT: "acknowledged writes never change",
    checker.Rule.CONFLICT_PRESENT: "a conflicting id is in the chain",
    checker.Rule.CONFLICT: "a write rejected as a conflict is not in the chain",
    checker.Rule.CONFLICT_FUTURE: "a write conflicts only with an earlier write",
    checker.Rule.RISING: "chain positions increase",
    checker.Rule.OFFERED: "the chain has no rejected or unsubmitted write",
    checker.Rule.ORDER: "chain order matches real-time order",
    checker.Rule.PIECE: "a read matches the chain",
    checker.Rule.FUTURE: "a read returns only submitted writes",
    checker.Rule.READ_INDEX: "a read includes all writes up to its read index",
    checker.Rule.MIN_INDEX: "a read satisfies its min_index",
    checker.Rule.MONOTONIC: "a session's reads are monotonic",
    checker.Rule.LOOKUP: "a receipt lookup matches the chain",
    checker.Rule.LOOKUP_STALE: "a receipt lookup is not stale",
    RunRule.HISTORY: "the history is complete",
    RunRule.CHAIN: "the chain has no gap and its terms never decrease",
    RunRule.BLOCK: "returned blocks match the chain",
    RunRule.EVENTS_CHAIN: "events match the chain",
    RunRule.EVENTS_THROUGH: "event streams reach the last committed block",
    RunRule.TRANSFER: "committed transfers match the submitted transfers",
    RunRule.BALANCE: "balances match the chain",
    RunRule.HEAL: "commits resume after each fault",
    RunRule.FAILOVER: "failover finishes within its limit",
    RunRule.ANSWER: "a running node responds within the deadline",
    RunRule.MEMORY: "no memory leak",
    RunRule.DESCRIPTORS: "no file descriptor leak",
    RunRule.SEEN: "the harness detects no other error",
}


def rule_title(rule: str) -> str:
    """Return the title under which reports show a rule."""
    return _RULE_TITLES.get(rule, rule)
