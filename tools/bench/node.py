"""A peer's node process that reads commands from stdin and responds to each with one line.

The node exits when its stdin is closed, so it cannot outlive this process.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Self

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.local.process import last_lines

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


class Node:
    def __init__(self, process: asyncio.subprocess.Process, log: Path) -> None:
        self._process = process
        self._log = log

    @classmethod
    async def start(cls, command: Sequence[str], *, log: Path) -> Self:
        """Start the command in the log's directory, with stderr redirected to the log."""
        with log.open("wb") as errors:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=errors,
                cwd=log.parent,
                start_new_session=True,  # Ctrl-C reaches only the benchmark
            )
        return cls(process, log)

    @property
    def pid(self) -> int:
        return self._process.pid

    async def ask(self, command: str) -> str:
        """Send a command and wait for its response. Raise BenchError if the process exited."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(command.encode() + b"\n")
        response = await self._process.stdout.readline()
        if not response:
            tail = " | ".join(last_lines(self._log, 3))
            raise BenchError(f"{self._log.stem} exited: {tail}")
        return response.decode()

    async def kill(self) -> None:
        """Kill the process and wait for it to exit. Idempotent."""
        with suppress(ProcessLookupError):
            self._process.kill()
        await self._process.wait()
