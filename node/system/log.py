"""The log of a node process: one `key=value` line per event on stderr, written by a thread.

A write to a full pipe blocks, and a blocked event loop stops the node. All output to stderr
therefore goes through a bounded queue that drops its oldest lines and counts them.
"""

import atexit
import io
import logging
import os
import select
import sys
import threading
from collections import deque
from datetime import UTC, datetime
from typing import Final, cast

import structlog

from bitnexus.node.system.printable import printable

MAX_QUEUED_CHARACTERS: Final = 8 << 20
"""Enough for the audit lines of several full batches."""
_WRITE_CHARACTERS: Final = 32 << 10
"""Lines are written together, because the thread can wait 5 ms for the GIL after each write."""
EXIT_TIMEOUT_S: Final = 5.0
"""How long an exiting process waits for its last lines to be written."""


class LogQueue(io.TextIOBase):
    """A text stream that never blocks. A thread copies its lines to a file descriptor."""

    def __init__(self, descriptor: int, *, max_characters: int = MAX_QUEUED_CHARACTERS) -> None:
        """Start the writer thread."""
        self.dropped = 0
        """Lines lost because the queue was full or the write failed."""
        self._descriptor = descriptor
        self._max_characters = max_characters
        self._lines: deque[str] = deque()
        self._characters = 0
        self._partial_line = ""
        self._taken = 0
        self._is_writing = False
        self._changed = threading.Condition()
        threading.Thread(target=self._run, name="log", daemon=True).start()

    @property
    def progress(self) -> int | None:
        """The sequence number of the write in progress, or None if the queue is idle."""
        return self._taken if self._is_writing else None

    def write(self, text: str) -> int:
        """Queue the complete lines of `text`. If the queue is full, drop its oldest lines."""
        with self._changed:
            *lines, self._partial_line = (self._partial_line + text).split("\n")
            self._lines.extend(lines)
            self._characters += sum(len(line) + 1 for line in lines)
            while self._characters > self._max_characters and len(self._lines) > 1:
                self._take()
                self.dropped += 1
            self._changed.notify_all()
        return len(text)

    def drain(self, timeout_s: float = EXIT_TIMEOUT_S) -> bool:
        """Wait until all queued lines are written. Return False on timeout."""
        with self._changed:
            return self._changed.wait_for(lambda: not (self._lines or self._is_writing), timeout_s)

    def _take(self) -> str:
        line = self._lines.popleft()
        self._characters -= len(line) + 1
        return line

    def _run(self) -> None:
        reported = 0
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._lines)
                lines, dropped = [self._take()], self.dropped
                rest = max(0, self._characters - _WRITE_CHARACTERS)
                while self._characters > rest:
                    lines.append(self._take())
                self._taken += 1
                self._is_writing = True
            notice = _drop_notice(dropped - reported) if dropped > reported else ""
            text = "\n".join(lines)
            try:
                self._write_all(f"{notice}{text}\n".encode(errors="backslashreplace"))
            except OSError:  # a closed pipe or a full disk
                with self._changed:
                    self.dropped += len(lines)
            else:
                reported = dropped

    def _write_all(self, data: bytes) -> None:
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # another process may have set O_NONBLOCK on a shared pipe
                select.select([], [self._descriptor], [])


class _Logger:
    """Avoids the default of structlog, which would print to an application's standard output."""

    def __init__(self, name: str) -> None:
        self._configured = structlog.get_logger(name)
        self._fallback = structlog.wrap_logger(
            logging.getLogger(f"bitnexus.{name.removeprefix('bitnexus.')}"),
            processors=[
                structlog.stdlib.filter_by_level,
                structlog.processors.format_exc_info,
                _escape_controls,
                structlog.processors.LogfmtRenderer(key_order=["event"]),
            ],
        )

    def __getattr__(self, method: str) -> object:
        return getattr(self._configured if structlog.is_configured() else self._fallback, method)


def get_logger(name: str) -> structlog.typing.FilteringBoundLogger:
    """Return a logger that uses structlog's configuration if there is one, or else `logging`."""
    return cast("structlog.typing.FilteringBoundLogger", _Logger(name))


def configure_log() -> LogQueue:
    """Route structlog, `logging` and `sys.stderr` through one queue until the process exits."""
    queue = LogQueue(sys.stderr.fileno())
    sys.stderr = queue  # also the final error message, warnings and tracebacks
    atexit.register(queue.drain)
    shared: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_logger_name,
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    last: list[structlog.typing.Processor] = [
        structlog.processors.format_exc_info,
        _escape_controls,
        structlog.stdlib.ProcessorFormatter.remove_processors_meta,
        structlog.processors.LogfmtRenderer(
            key_order=["timestamp", "level", "logger", "event"], drop_missing=True
        ),
    ]
    structlog.configure(
        processors=[*shared, structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
        logger_factory=structlog.stdlib.LoggerFactory(),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(queue)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(processors=last, foreign_pre_chain=shared)
    )
    root = logging.getLogger()
    root.handlers = [handler]
    root.setLevel(logging.INFO)
    return queue


def current_queue() -> LogQueue | None:
    """Return the queue created by `configure_log`, or None if the node is embedded in a program."""
    return sys.stderr if isinstance(sys.stderr, LogQueue) else None


def line_prefix(level: str, logger: str) -> str:
    """Return the first fields of a line that is written without structlog."""
    now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    return f"timestamp={now} level={level} logger={logger}"


def _drop_notice(count: int) -> str:
    return f"{line_prefix('warning', 'log')} event=log_lines_dropped count={count}\n"


def _escape_controls(
    _logger: object, _method: str, event: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    """Escape terminal control characters in untrusted text. The renderer escapes line breaks."""
    return {
        key: "\n".join(map(printable, value.split("\n"))) if isinstance(value, str) else value
        for key, value in event.items()
    }
