"""The event loop's end of the connection to a child process; see `node.system.children`."""

import asyncio
import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from bitnexus.node.system.children import spawn

EXIT_S: Final = 5.0
"""How long to wait for a killed child, which cannot exit while it is blocked on a dead mount."""
_POLL_S: Final = 0.002
_LINE_BYTES: Final = 16 << 20


class ChildProcess[Message]:
    """A child that runs `module`, and whose messages `decoder` decodes. End it with `aclose`."""

    def __init__(
        self,
        module: str,
        decoder: msgspec.json.Decoder[Message],
        *,
        on_error_line: Callable[[str], object] = lambda _line: None,
    ) -> None:
        self.last_error = ""
        """The last line on the child's standard error."""
        self._module, self._decoder, self._on_error_line = module, decoder, on_error_line
        self._writers: list[asyncio.StreamWriter] = []

    async def start(self, arguments: Sequence[object]) -> None:
        """Start the child. Raises OSError if that fails, and then needs no `aclose`."""
        # Sockets, because uvloop closes the descriptor of a pipe twice, which races with threads.
        own, passed = zip(*(socket.socketpair() for _ in range(3)), strict=True)
        process = None
        try:
            process = self.process = spawn(self._module, arguments, [s.fileno() for s in passed])
            readers = []
            for end in own:
                reader, writer = await asyncio.open_unix_connection(sock=end, limit=_LINE_BYTES)
                readers.append(reader)
                self._writers.append(writer)
        except BaseException:
            for stream in (*self._writers, *own[len(self._writers) :]):
                stream.close()
            if process is not None:
                process.kill()
                await self._reap()
            raise
        finally:
            for end in passed:
                end.close()
        _, self._messages, errors = readers
        self._errors = asyncio.create_task(self._read_errors(errors))

    def send(self, message: msgspec.Struct | bytes | None) -> None:
        """Send a message without waiting. It is dropped if the child has exited."""
        if not self._writers[0].is_closing():  # uvloop would raise
            self._writers[0].write(msgspec.json.encode(message) + b"\n")

    async def receive(self) -> Message | None:
        """Return the child's next message, or None at the end of its output."""
        line = await self._messages.readline()
        return self._decoder.decode(line) if line.endswith(b"\n") else None

    def close_input(self) -> None:
        """Close the child's standard input, which asks it to exit."""
        self._writers[0].close()

    async def wait(self) -> int:
        """Wait until the child has exited and `last_error` is final. Return the exit code."""
        await asyncio.shield(self._errors)
        return await self._reap()

    def failure(self, name: str) -> str:
        """Return the cause of the exit, after `wait`. `name` begins a sentence about the child."""
        if (code := self.process.returncode) < 0:
            ending = f"was killed by signal {-code} ({signal.strsignal(-code)})"
            return self.last_error or f"{name} {ending}"
        return self.last_error or f"{name} exited with code {code}"

    async def aclose(self) -> None:
        """Kill the child unless it has exited, and close the connection."""
        self.process.kill()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(EXIT_S):
                    await self.wait()
        finally:
            for writer in self._writers:
                if writer.transport.get_write_buffer_size():  # `close` would wait to send it
                    writer.transport.abort()
                writer.close()

    async def _read_errors(self, errors: asyncio.StreamReader) -> None:
        async for line in errors:
            self.last_error = line.decode(errors="replace").rstrip()
            self._on_error_line(self.last_error)

    async def _reap(self) -> int:
        """Poll for the exit, which follows within moments once the child's streams have closed."""
        while (code := self.process.poll()) is None:  # noqa: ASYNC110 - only a thread could wait
            await asyncio.sleep(_POLL_S)
        return code
