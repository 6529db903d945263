"""The trace of a run: a hash of all events, counters, and an optional readable log.

Equal hashes identify identical runs. The log has a line per event and a column per node.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from typing import Final

from bitnexus.consensus.ready import Save

MAX_LINES: Final = 100_000
"""The number of trace lines kept. The last lines are kept, because they show the violation."""


class Trace:
    def __init__(self, *, columns: Callable[[], Iterable[str]] | None = None) -> None:
        """Create a trace, with a readable log if `columns` is given to return the node states."""
        self.faults: Counter[str] = Counter()
        self.coverage: Counter[str] = Counter()
        self._hash = blake2b(digest_size=16)
        self._columns = columns
        self._lines: deque[str] = deque(maxlen=MAX_LINES)

    @property
    def digest(self) -> str:
        """The hash of all events so far, in hex."""
        return self._hash.hexdigest()

    @property
    def is_readable(self) -> bool:
        """True if the log is kept. Check it before formatting an expensive line."""
        return self._columns is not None

    def event(self, now_us: int, name: str, detail: bytes = b"") -> None:
        """Add an event to the trace hash. `detail` distinguishes events with the same name."""
        self._hash.update(b"%d %s " % (now_us, name.encode()))
        self._hash.update(detail)

    def line(self, now_us: int, text: str) -> None:
        """Add a line with the nodes' current states to the readable log."""
        if self._columns is not None:
            cells = "".join(f"{cell:<22}" for cell in self._columns())
            self._lines.append(f"{now_us / 1_000:>11.3f}  {cells} {text}")

    def fault(self, now_us: int, kind: str, text: str) -> None:
        self.faults[kind] += 1
        self.event(now_us, kind, text.encode())
        self.line(now_us, f"FAULT {kind}: {text}")

    def count_fault(self, now_us: int, kind: str) -> None:
        """Record a fault that is too frequent for a description, such as a lost message."""
        self.faults[kind] += 1
        if self._columns is not None:
            self.line(now_us, f"FAULT {kind}")

    def text(self) -> Iterator[str]:
        return iter(self._lines)


def describe(message: object) -> str:
    """Format a message on one line, abbreviating tuples and bytes."""
    fields = []
    for name in getattr(message, "__struct_fields__", ()):
        value = getattr(message, name)
        shown = f"[{len(value)}]" if isinstance(value, tuple) else value
        shown = value.hex()[:8] if isinstance(value, bytes) else shown
        fields.append(f"{name}={shown}")
    return f"{type(message).__name__}({', '.join(fields)})"


def describe_save(save: Save) -> str:
    blocks = f" through {save.blocks[-1].index}" if save.blocks else ""
    cut = "" if save.truncate_from is None else f", truncated from {save.truncate_from}"
    return f"saved term {save.hard_state.term}{blocks}{cut}"
