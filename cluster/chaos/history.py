"""The history file format `bitnexus-history/1`, with one JSON object per line.

A history contains client operations, faults, node observations and the final chain.
docs/reference/spec/chaos-history.md documents every field. Times are microseconds of one
monotonic clock since the start of the run.
"""

from collections.abc import Iterator
from enum import StrEnum, unique
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Any, Final, Literal, Self

import msgspec

from bitnexus.node.system.files.text import TextFileError, utf8_lines

FORMAT: Final = "bitnexus-history/1"
CLIENTS: Final = "clients"
"""The name that represents all clients in a fault's `cuts`."""
ANY_NODE: Final = "any"
"""The node of an operation whose client may have failed over to any node."""

_BUFFER_BYTES: Final = 1 << 18
_MAX_SHOWN: Final = 60
_DIGEST_DIGITS: Final = 32


Amount = Annotated[str, msgspec.Meta(pattern=r"^-?[0-9]{1,38}(\.[0-9]{1,18})?$")]


class HistoryError(Exception):
    """A history cannot be read or written. The one-line message names the file or the line."""


@unique
class Outcome(StrEnum):
    OK = "ok"
    CONFLICT = "conflict"
    """The id is in the chain with different content."""
    REFUSED = "refused"
    """The request was rejected, so this call can never take effect."""
    UNKNOWN = "unknown"
    """Any other result: an error, a broken connection or no response."""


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
    """The base class of all history lines, tagged by the field `type`."""


class Limits(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    commit_after_heal_us: int = 5_000_000
    """The longest allowed time without a commit while a connected majority has pending writes."""
    answer_slack_us: int = 1_000_000
    """The time by which a response may exceed its `timeout_us`."""
    failover_us: int | None = None
    """The longest allowed time from losing the leader to the next commit. None means no limit."""
    rss_growth_bytes: int = 64 << 20
    """The allowed growth of a node's memory, measured by its trend."""
    descriptor_growth: int = 16
    """The allowed growth of a node's open file descriptors, measured by their trend."""


class Header(Line, tag="header", frozen=True, kw_only=True, gc=False):
    """The first line of a history: the scenario, the host, and the command that repeats the run."""

    format: Literal["bitnexus-history/1"]
    scenario: str
    story: str = ""
    """A short description of the incident that the scenario reproduces."""
    seed: int
    started: str
    """The start time in RFC 3339 format."""
    nodes: tuple[str, ...]
    """The initial members, which are all voters."""
    versions: dict[str, str] = {}
    machine: dict[str, str] = {}
    command: str = ""
    """The command line that repeats the run."""
    cluster_id: str = ""
    limits: Limits = Limits()


class Operation(Line, frozen=True, kw_only=True, gc=False):
    """One call by one client to one node. Each client makes only one call at a time."""

    client: int
    node: str
    start_us: int
    end_us: int | None = None
    """When the response or error arrived, or None if the client gave up first."""
    outcome: Outcome
    timeout_us: int | None = None
    """The time within which the node must respond, even if only with an error."""
    problem: str = ""
    """The error that the node returned, or the connection error."""


class HistoryTransfer(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
    """A money transfer `[source, target, amount]`. An empty source opens an account."""

    source: str
    target: str
    amount: int

    def move(self, accounts: dict[str, int]) -> None:
        for name, amount in ((self.source, -self.amount), (self.target, self.amount)):
            if name:
                accounts[name] = accounts.get(name, 0) + amount


class Write(Operation, tag="write", frozen=True, kw_only=True, gc=False):
    """One attempt to submit a transaction. A retry is a new line with the same id and content."""

    user: str
    id: str
    content: str
    """The `digest` of the transaction."""
    place: tuple[int, int] | None = None
    """The block index and position from the receipt."""
    block_hash: str | None = None
    transfer: HistoryTransfer | None = None
    verdict: str | None = None
    """`accepted` or the reason for a decline, if the transaction is an operation."""
    follows: str | None = None
    """The id of the previous transaction in an ordered batch."""


class Row(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A transaction in a response: `[index, position, id, content]`."""

    index: int
    position: int
    id: str
    content: str


class Read(Operation, tag="read", frozen=True, kw_only=True, gc=False):
    """A read of a user's newest transactions, newest first. `rows` is None without a response.

    If there are fewer rows than `limit`, the user has no older transactions.
    """

    user: str
    consistency: Consistency = Consistency.LINEARIZABLE
    min_index: int | None = None
    """The minimum block index that the request required the node to have applied."""
    read_index: int | None = None
    """The block index up to which the response claims to be complete."""
    limit: int
    rows: tuple[Row, ...] | None = None
    balances: dict[str, int] | None = None
    """The account balances that the client computed from a complete history of transfers."""


class Balance(Operation, tag="balance", frozen=True, kw_only=True, gc=False):
    """A linearizable read of an account. If it is `ok` without a result, there is no account."""

    account: str
    read_index: int | None = None
    version: int = 0
    balance: Amount = "0"
    held: Amount = "0"


class ReceiptRead(Operation, tag="receipt", frozen=True, kw_only=True, gc=False):
    id: str
    consistency: Consistency = Consistency.LINEARIZABLE
    status: Literal["committed", "pending", "unknown"] | None = None
    place: tuple[int, int] | None = None


class Proof(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An RFC 6962 proof that `leaf` is at `position`. All hashes are in hex."""

    leaf: str
    position: int
    size: int
    path: tuple[str, ...]
    root: str


class Head(Operation, tag="head", frozen=True, kw_only=True, gc=False):
    """A request for the signed head or for a proof, with the result of verifying the response."""

    size: int | None = None
    """The size of the Merkle tree of block hashes, which covers blocks 0 to size - 1."""
    root: str | None = None
    is_verified: bool | None = None
    """True if the client verified the signature and the proofs."""
    id: str | None = None
    """The id of the transaction whose proof was requested."""
    place: tuple[int, int] | None = None
    proofs: tuple[Proof, ...] = ()


class BlockRead(Operation, tag="block", frozen=True, kw_only=True, gc=False):
    """A request for the block with index `asked`, or for the latest block if that is None."""

    asked: int | None = None
    index: int | None = None
    hash: str | None = None


class Events(Operation, tag="events", frozen=True, kw_only=True, gc=False):
    """A segment of an event stream, with its blocks in order of arrival."""

    after: int | None = None
    """The Last-Event-ID that was sent, or None for a stream that starts at block `first`."""
    first: int = 0
    blocks: tuple[tuple[int, str], ...] = ()
    through: int | None = None
    """The block that the stream had to reach, or None if the client had no such target."""


class Status(Operation, tag="status", frozen=True, kw_only=True, gc=False):
    term: int | None = None
    leader: str | None = None
    commit_index: int | None = None
    applied_index: int | None = None


class Change(Operation, tag="change", frozen=True, kw_only=True, gc=False):
    """An administrative request, or a request of no other type that got an internal error."""

    what: str
    target: str = ""


class Members(Line, tag="members", frozen=True, kw_only=True, gc=False):
    """A change of the voters at `at_us`. The initial voters are the nodes in the header."""

    at_us: int
    voters: tuple[str, ...]


class FaultRecord(Line, tag="fault", frozen=True, kw_only=True, gc=False):
    """An injected fault, with its start and end time.

    `down` and `cuts` describe its effect on availability, so checkers need not know its kind.
    """

    kind: str
    targets: tuple[str, ...] = ()
    parameters: dict[str, Any] = {}
    start_us: int
    end_us: int | None = None
    """When the fault was healed, or None if the run ended first."""
    down: tuple[str, ...] = ()
    """The nodes that the fault killed, stopped or made unable to save."""
    cuts: tuple[tuple[str, str], ...] = ()
    """The blocked links as (from, to). The name `clients` represents all clients."""
    leader: str | None = None
    """The leader when the fault began, if known."""
    effect: dict[str, int] = {}
    """The measured effect, such as `responses_dropped`. Empty if it was not measured."""
    is_scheduled: bool = False
    """True if the scenario or the test asked for this fault, and False if a mix drew it."""

    @property
    def had_no_effect(self) -> bool:
        return bool(self.effect) and not any(self.effect.values())


class SkippedFault(Line, tag="skipped", frozen=True, kw_only=True, gc=False):
    """A fault that could not be injected."""

    kind: str
    at_us: int
    reason: str
    is_scheduled: bool = False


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
    """A sample of the time that the run's processes have spent waiting for a CPU."""

    at_us: int
    withheld_us: int
    """The cumulative time that a process of the run was runnable but waiting for a CPU."""


class ChainTransaction(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
    """A committed transaction: `[id, user, content]`, followed by its transfer if it has one.

    A transaction from a client outside the run has an empty id, because only its position matters.
    """

    id: str
    user: str
    content: str
    transfer: HistoryTransfer | None = None


class ChainBlock(Line, tag="chain-block", frozen=True, kw_only=True, gc=False):
    """A block of the final chain. One node's blocks are recorded, in order from genesis."""

    index: int
    hash: str
    term: int
    transactions: tuple[ChainTransaction, ...] = ()
    decisions: tuple[bytes, ...] = ()
    """The stored bytes of the last transactions, if those are decisions."""
    timestamp_us: int = 0
    version: int = 1
    """The version in the header, which is above 1 if the block switches the chain format."""


class ChainHashes(Line, tag="chain-hashes", frozen=True, kw_only=True, gc=False):
    """One node's final block hashes from block `first` on. A long chain takes several lines."""

    node: str
    first: int
    hashes: tuple[str, ...]


class Postgres(Line, tag="postgres", frozen=True, kw_only=True, gc=False):
    at_us: int
    through: int
    """The last block that was compared, or -1 if none was."""
    transactions: int
    difference: str | None = None
    """The first row that differs from the chain."""


type ViewTable = Literal[
    "records",
    "transfers",
    "entries",
    "updates",
    "locks",
    "holds",
    "accounts",
    "statement",
    "totals",
]


class View(Line, tag="view", frozen=True, kw_only=True, gc=False):
    """The rows that an application reads about the blocks from `first` to `through`."""

    source: Literal["events", "filtered events", "statement", "trial balance", "postgres"]
    node: str = ""
    table: ViewTable = "accounts"
    first: int = 0
    through: int
    account: str = ""
    by: Literal["time", "date"] = "time"
    since: str | None = None
    until: str | None = None
    """`since` and `until` are inclusive recording times or booking dates, depending on `by`."""
    columns: tuple[str, ...] = ()
    rows: tuple[tuple[str, ...], ...] = ()


class End(Line, tag="end", frozen=True, kw_only=True, gc=False):
    """The last line of a history. If it is missing, the run died or the file was truncated."""

    at_us: int
    operations: int
    """The number of operation lines in the history."""
    is_interrupted: bool = False
    """True if the user stopped the run early."""
    unreachable: dict[str, str] = {}
    """The nodes whose chain could not be read at the end, each with the reason."""
    seen: tuple[str, ...] = ()
    """Errors that the harness detected and that no other line records."""
    has_unrecorded_clients: bool = False
    """Clients whose calls are not in this history may have written to the cluster."""
    healing_us: int | None = None
    """When the run began to heal all faults, or None if it had no such stage."""


AnyOperation = Write | Read | Balance | ReceiptRead | Head | BlockRead | Events | Status | Change
AnyLine = (
    Header
    | AnyOperation
    | Members
    | FaultRecord
    | SkippedFault
    | Observation
    | Machine
    | ChainBlock
    | ChainHashes
    | Postgres
    | View
    | End
)


def highest_index(line: Operation) -> int | None:
    """Return the highest block index in a response. Nodes report only committed blocks."""
    match line:
        case Write(place=(index, _)) | Events(blocks=(*_, (index, _))):
            return index
        case Read(read_index=index) | BlockRead(index=index) | Status(commit_index=index):
            return index
        case Balance(read_index=index):
            return index
        case Head(size=int(size)):
            return size - 1
    return None


def digest(transaction: bytes) -> str:
    """Return the first 16 bytes, in hex, of the SHA-256 of a transaction's canonical bytes.

    A client that reads the transaction as JSON can recompute them with `encode_transaction`.
    """
    return sha256(transaction).hexdigest()[:_DIGEST_DIGITS]


class HistoryWriter:
    """Appends lines to a new history file, through a buffer.

    If the run dies, the buffered lines are lost and the last line may be incomplete.
    """

    def __init__(self, path: Path, header: Header) -> None:
        """Create the file with its header. Raise HistoryError if that fails or the file exists."""
        self._path = path
        self._encoder = msgspec.json.Encoder()
        self._buffer = bytearray()
        self.operations = 0
        """The number of operations appended, for `End.operations`."""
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
        """Append a line. Raise HistoryError if the write fails."""
        assert not isinstance(line, Header), "only the first line may be a header"
        self.operations += isinstance(line, Operation)
        self._buffer += self._encoder.encode(line)
        self._buffer += b"\n"
        if len(self._buffer) >= _BUFFER_BYTES:
            self.flush()

    def flush(self) -> None:
        """Write the buffer to the file. Raise HistoryError if the write fails."""
        try:
            while self._buffer:
                written = self._file.write(self._buffer)
                del self._buffer[:written]
        except OSError as error:
            raise HistoryError(f"cannot write {self._path}: {error.strerror}") from error

    def close(self) -> None:
        """Flush and close the file, or raise HistoryError. A second call does nothing."""
        if not self._file.closed:
            try:
                self.flush()
            finally:
                self._file.close()


class HistoryReader:
    """Iterates over the lines of a history file. Each iteration restarts at the header.

    An invalid line raises HistoryError with its line number. A last line without a newline is
    skipped, and sets `is_torn`.
    """

    def __init__(self, path: Path) -> None:
        self.line = 0
        """The number of the last line read, starting at 1."""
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
                        raise self._error(
                            "the header must be the first line and must appear only once"
                        )
                    yield line
        except OSError as error:
            raise HistoryError(f"cannot read {self._path}: {error.strerror}") from error
        except TextFileError as error:
            raise HistoryError(f"{self._path}: {error}") from error
        except msgspec.DecodeError as error:
            raise self._error(f"{error}: {raw[:_MAX_SHOWN]!r}") from error
        if self.line == 0:
            raise HistoryError(f"{self._path} is not a history: it has no complete line")

    def _error(self, detail: str) -> HistoryError:
        return HistoryError(f"{self._path}, line {self.line}: {detail}")
