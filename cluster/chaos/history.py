"""The history of a run as a file: `bitnexus-history/1`, one JSON object on each line.

What clients asked and heard, which faults were at work, how the nodes were, and the chain that came
of it. README.md beside this file documents every field, so that other checkers can read it. Times
are microseconds of one monotonic clock, 0 where the run began. Relies on msgspec.
"""

from __future__ import annotations

from enum import StrEnum, unique
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, Literal, Self

import msgspec

from bitnexus.node.files.text import TextFileError, utf8_lines

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

FORMAT: Final = "bitnexus-history/1"
CLIENTS: Final = "clients"
"""Stands for all clients in a fault's `cuts`."""

_BUFFER_BYTES: Final = 1 << 18
_MAX_SHOWN: Final = 60
_DIGEST_DIGITS: Final = 32


class HistoryError(Exception):
    """A history that cannot be read or written; the message is one line and names the place."""


@unique
class Outcome(StrEnum):
    OK = "ok"
    CONFLICT = "conflict"
    """The id is in the chain with other content."""
    REFUSED = "refused"
    """It was not taken: by this call it has no effect, now or later."""
    UNKNOWN = "unknown"
    """Anything else: an error, a broken connection, no answer."""


@unique
class Consistency(StrEnum):
    LINEARIZABLE = "linearizable"
    LOCAL = "local"


class Line(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    tag_field="type",
    omit_defaults=True,
    forbid_unknown_fields=True,
    gc=False,
):
    """Base of the lines; `type` says which one it is."""


class Limits(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    commit_after_heal_us: int = 5_000_000
    """The longest time without a commit while a majority was up, connected and asked."""
    answer_slack_us: int = 1_000_000
    """How much later than its own `timeout_us` an answer may come."""
    failover_us: int | None = None
    """The longest time from a leader's end to the next commit; None to measure it only."""
    rss_growth_bytes: int = 64 << 20
    """How much a node's memory may grow over the run, by its trend."""
    descriptor_growth: int = 16
    """How many descriptors more a node may have at the end, by their trend."""


class Header(Line, tag="header", frozen=True, kw_only=True, gc=False):
    """The first line: what was run, where, and how to run it again."""

    format: Literal["bitnexus-history/1"]
    scenario: str
    story: str = ""
    """What happened once to somebody, in a sentence."""
    seed: int
    started: str
    """RFC 3339."""
    nodes: tuple[str, ...]
    """The members at the start, all of them voters."""
    versions: dict[str, str] = {}
    machine: dict[str, str] = {}
    command: str = ""
    """What runs it again."""
    cluster_id: str = ""
    limits: Limits = Limits()


class Operation(Line, frozen=True, kw_only=True, gc=False):
    """One call of one client at one node. A client is a session: it does one thing at a time."""

    client: int
    node: str
    start_us: int
    end_us: int | None = None
    """When the answer or the error came; None where nothing came before the client gave up."""
    outcome: Outcome
    timeout_us: int | None = None
    """By when the node was asked to answer, whatever it can do."""
    problem: str = ""
    """The error as the node named it, or what became of the connection."""


class Transfer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Money that moves: `[source, target, amount]`; an empty source opens an account."""

    source: str
    target: str
    amount: int

    def move(self, accounts: dict[str, int]) -> None:
        for name, amount in ((self.source, -self.amount), (self.target, self.amount)):
            if name:
                accounts[name] = accounts.get(name, 0) + amount


class Write(Operation, tag="write", frozen=True, kw_only=True, gc=False):
    """A transaction offered once; a retry is a line of its own with the same id and content."""

    user: str
    id: str
    content: str
    """See `digest`."""
    place: tuple[int, int] | None = None
    """Block index and position, of the receipt."""
    block_hash: str | None = None
    transfer: Transfer | None = None


class Row(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A transaction in an answer: `[index, position, id, content]`."""

    index: int
    position: int
    id: str
    content: str


class Read(Operation, tag="read", frozen=True, kw_only=True, gc=False):
    """A user's newest transactions, newest first; `rows` is None where no answer came.

    Fewer rows than `limit` mean that there were no more.
    """

    user: str
    consistency: Consistency = Consistency.LINEARIZABLE
    min_index: int | None = None
    """The answer must be at least as new as this block."""
    read_index: int | None = None
    """The answer says that it is at least as new as this block."""
    limit: int
    rows: tuple[Row, ...] | None = None
    balances: dict[str, int] | None = None
    """Accounts, as the client computed them from the rows of a whole history of transfers."""


class Receipt(Operation, tag="receipt", frozen=True, kw_only=True, gc=False):
    id: str
    consistency: Consistency = Consistency.LINEARIZABLE
    status: Literal["committed", "pending", "unknown"] | None = None
    place: tuple[int, int] | None = None


class Proof(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An inclusion proof of RFC 6962, all hashes in hex, that `leaf` stands at `position`."""

    leaf: str
    position: int
    size: int
    path: tuple[str, ...]
    root: str


class Head(Operation, tag="head", frozen=True, kw_only=True, gc=False):
    """A question for the signed head, or for a proof: what came, and whether it was in order."""

    size: int | None = None
    """Of the tree of block hashes: blocks 0 to size - 1."""
    root: str | None = None
    is_verified: bool | None = None
    """Whether the client could verify signature and proofs."""
    id: str | None = None
    """The transaction that was to be proved."""
    place: tuple[int, int] | None = None
    proofs: tuple[Proof, ...] = ()


class BlockRead(Operation, tag="block", frozen=True, kw_only=True, gc=False):
    """A question for a block; `asked` None is for the latest."""

    asked: int | None = None
    index: int | None = None
    hash: str | None = None


class Events(Operation, tag="events", frozen=True, kw_only=True, gc=False):
    """A piece of a stream of committed blocks, in the order of arrival."""

    after: int | None = None
    """The Last-Event-ID sent; None for a stream from its beginning, block `first`."""
    first: int = 0
    blocks: tuple[tuple[int, str], ...] = ()
    """Index and hash."""
    through: int | None = None
    """How far the consumer was to come before it stopped; None where it was not waited for."""


class Status(Operation, tag="status", frozen=True, kw_only=True, gc=False):
    term: int | None = None
    leader: str | None = None
    commit_index: int | None = None
    applied_index: int | None = None


class Change(Operation, tag="change", frozen=True, kw_only=True, gc=False):
    """A request of an administrator: a change of members, a transfer of leadership."""

    what: str
    target: str = ""


class Members(Line, tag="members", frozen=True, kw_only=True, gc=False):
    """Who votes from now on. Without such a line all nodes of the header do."""

    at_us: int
    voters: tuple[str, ...]


class Fault(Line, tag="fault", frozen=True, kw_only=True, gc=False):
    """Something that was broken on purpose, and when it was healed.

    What it does to availability is said in words that need no knowledge of its kind: who could not
    take part, and which ways were closed.
    """

    kind: str
    targets: tuple[str, ...] = ()
    parameters: dict[str, Any] = {}
    start_us: int
    end_us: int | None = None
    """When it was healed; None where the run ended first."""
    down: tuple[str, ...] = ()
    """Nodes that were dead, stopped or unable to save because of it."""
    cuts: tuple[tuple[str, str], ...] = ()
    """Ways that were closed, from one node to another; `clients` stands for all clients."""
    leader: str | None = None
    """Who led when it began, if that was known."""


class Observation(Line, tag="observation", frozen=True, kw_only=True, gc=False):
    node: str
    at_us: int
    is_alive: bool = True
    role: str | None = None
    term: int | None = None
    leader: str | None = None
    commit_index: int | None = None
    applied_index: int | None = None
    rss_bytes: int | None = None
    descriptors: int | None = None


class Machine(Line, tag="machine", frozen=True, kw_only=True, gc=False):
    """How much of the time the machine kept for others, up to a moment."""

    at_us: int
    withheld_us: int
    """How long, since the run began, a process of the run had work and was given no processor."""


class ChainTransaction(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
    """A committed transaction: `[id, user, content]`, and its transfer where it is one.

    Somebody else's, of which nobody here has to know more than its place, has an empty id.
    """

    id: str
    user: str
    content: str
    transfer: Transfer | None = None


class ChainBlock(Line, tag="chain-block", frozen=True, kw_only=True, gc=False):
    """A block of the chain at the end, from genesis on, in order; one node's suffices."""

    index: int
    hash: str
    term: int
    transactions: tuple[ChainTransaction, ...] = ()


class ChainHashes(Line, tag="chain-hashes", frozen=True, kw_only=True, gc=False):
    """Block hashes of one node at the end, from block `first` on; long chains take many lines."""

    node: str
    first: int
    hashes: tuple[str, ...]


class Postgres(Line, tag="postgres", frozen=True, kw_only=True, gc=False):
    at_us: int
    through: int
    """Blocks 0 to here were compared; -1 for none."""
    transactions: int
    difference: str | None = None
    """The first row that is not as the chain has it."""


class End(Line, tag="end", frozen=True, kw_only=True, gc=False):
    """The last line: without it the run, or its file, was cut off."""

    at_us: int
    operations: int
    """Lines of operations before it."""
    is_interrupted: bool = False
    """Stopped before its time by a person."""
    unreachable: dict[str, str] = {}
    """Nodes whose chain could not be read at the end, and why that was expected."""
    seen: tuple[str, ...] = ()
    """What the harness saw that must not be, and that no other line tells."""
    has_unrecorded_clients: bool = False
    """Clients whose calls are not in this history may have written to the cluster."""


AnyOperation = Write | Read | Receipt | Head | BlockRead | Events | Status | Change
AnyLine = (
    Header
    | AnyOperation
    | Members
    | Fault
    | Observation
    | Machine
    | ChainBlock
    | ChainHashes
    | Postgres
    | End
)


def told_index(line: Operation) -> int | None:
    """The last block that an answer tells of: whatever nodes tell of is committed."""
    match line:
        case Write(place=(index, _)) | Events(blocks=(*_, (index, _))):
            return index
        case Read(read_index=index) | BlockRead(index=index) | Status(commit_index=index):
            return index
        case Head(size=int(size)):
            return size - 1
    return None


def digest(transaction: bytes) -> str:
    """What a history keeps of a transaction's content: the first 16 bytes of SHA-256, in hex.

    Of the canonical bytes (`consensus.block.encode_transaction`), so that whoever reads the
    transaction back as JSON can make the same.
    """
    return sha256(transaction).hexdigest()[:_DIGEST_DIGITS]


class HistoryWriter:
    """Appends lines to a new file; what is buffered is written by `flush` and `close`.

    A run that dies loses at most what was buffered, and its last line may be torn; readers say so.
    """

    def __init__(self, path: Path, header: Header) -> None:
        """Begin a file with its header; raises HistoryError, also where the file is there."""
        self._path = path
        self._encoder = msgspec.json.Encoder()
        self._buffer = bytearray()
        self.operations = 0
        """How many were appended: what `End` tells."""
        try:
            self._file = path.open("xb", buffering=0)
        except OSError as error:
            raise HistoryError(f"cannot write {path}: {error.strerror}") from error
        self._buffer += self._encoder.encode(header) + b"\n"
        self.flush()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def append(self, line: AnyLine) -> None:
        """Add a line; raises HistoryError where the disk refuses."""
        assert not isinstance(line, Header), "the header is the first line, and the only one"
        self.operations += isinstance(line, Operation)
        self._buffer += self._encoder.encode(line)
        self._buffer += b"\n"
        if len(self._buffer) >= _BUFFER_BYTES:
            self.flush()

    def flush(self) -> None:
        """Hand everything to the operating system; raises HistoryError."""
        try:
            while self._buffer:
                written = self._file.write(self._buffer)
                del self._buffer[:written]
        except OSError as error:
            raise HistoryError(f"cannot write {self._path}: {error.strerror}") from error

    def close(self) -> None:
        """Flush and close; raises HistoryError. Closing twice is harmless."""
        if not self._file.closed:
            try:
                self.flush()
            finally:
                self._file.close()


class HistoryReader:
    """Iterates over the lines of a file, header first; `line` and `is_torn` tell how far it came.

    It can be gone through again and again, one after the other.
    Raises HistoryError, with the number of the line, for anything that is not as documented. A last
    line without its newline is torn: it is left out, and `is_torn` says so.
    """

    def __init__(self, path: Path) -> None:
        self.line = 0
        """The number of the line read last, from 1."""
        self.is_torn = False
        self._path = path

    def __iter__(self) -> Iterator[AnyLine]:
        decode = msgspec.json.Decoder(AnyLine).decode
        self.line, self.is_torn, raw = 0, False, b""
        try:
            with self._path.open("rb") as file:
                for raw in utf8_lines(file):
                    if not raw.endswith(b"\n"):
                        self.is_torn = True
                        break
                    self.line += 1
                    line = decode(raw)
                    if isinstance(line, Header) is not (self.line == 1):
                        raise self._error("the header is the first line and no other")
                    yield line
        except OSError as error:
            raise HistoryError(f"cannot read {self._path}: {error.strerror}") from error
        except TextFileError as error:
            raise HistoryError(f"{self._path}: {error}") from error
        except msgspec.DecodeError as error:
            raise self._error(f"{error}: {raw[:_MAX_SHOWN]!r}") from error
        if self.line == 0:
            raise HistoryError(f"{self._path} is no history: it has no whole line")

    def _error(self, detail: str) -> HistoryError:
        return HistoryError(f"{self._path}, line {self.line}: {detail}")
