"""Starts index processes by forking a server that has already imported their modules.

The tests start hundreds of nodes in their own process, and each node's index process would spend
0.2 s on imports. A forked index process runs the same module with the same arguments and pipes.
Nodes that run as real processes, as in `tests/cluster`, still start theirs with `exec`.
"""

import asyncio
import gc
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from unittest import mock

MODULE = "bitnexus.node.index.process"
COMMAND = (sys.executable, "-P", "-m", MODULE)


class ForkedProcess:
    """The part of `asyncio.subprocess.Process` that a node uses."""

    async def start(self, server, arguments):
        ends = [os.pipe()[::-1], os.pipe(), os.pipe(), os.pipe()]  # the last has the pid and status
        own, passed = zip(*ends, strict=True)
        socket.send_fds(server, [json.dumps([str(Path.cwd()), *arguments]).encode()], passed)
        for descriptor in passed:
            os.close(descriptor)
        loop = asyncio.get_running_loop()
        self.stdin, _ = await loop.connect_write_pipe(asyncio.Protocol, os.fdopen(own[0], "wb"))
        self.stdout, self.stderr, status = [await read_pipe(one) for one in own[1:]]
        self.pid = int(await status.readline())
        self._exit = asyncio.create_task(status.read())
        return self

    @property
    def returncode(self):
        return int(self._exit.result()) if self._exit.done() else None

    async def wait(self):
        return int(await asyncio.shield(self._exit))

    def kill(self):
        with suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)


async def read_pipe(descriptor):
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, os.fdopen(descriptor))
    return reader


@contextmanager
def forking_index_processes():
    """Run the server, and send it the index processes that asyncio would start."""
    execute = asyncio.create_subprocess_exec
    server, passed = socket.socketpair(type=socket.SOCK_SEQPACKET)

    async def start(*command, **options):
        if command[: len(COMMAND)] != COMMAND:
            return await execute(*command, **options)
        return await ForkedProcess().start(server, command[len(COMMAND) :])

    with passed:
        process = subprocess.Popen(
            [sys.executable, "-P", __file__], stdin=passed, start_new_session=True
        )
    with process, server, mock.patch.object(asyncio, "create_subprocess_exec", start):
        yield


def serve():
    """Handle requests until the socket closes. Only an index process returns, with its request."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the waiting processes
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            request, descriptors, _, _ = socket.recv_fds(requests, 1 << 16, 4)
            if not request:
                sys.exit()
            if os.fork() == 0:
                fork_and_wait(*descriptors)
                return json.loads(request)
            for descriptor in descriptors:
                os.close(descriptor)


def fork_and_wait(stdin, stdout, stderr, status):
    """Return in a child with these streams. The parent reports its pid and status, and exits."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    pid = os.fork()
    for number, descriptor in enumerate((stdin, stdout, stderr)):
        if pid == 0:
            os.dup2(descriptor, number)
        os.close(descriptor)
    if pid == 0:
        os.close(status)
        return
    with suppress(BrokenPipeError):
        os.write(status, b"%d\n" % pid)
        os.write(status, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    os._exit(0)


if __name__ == "__main__":
    import_module(MODULE)
    del sys.modules[MODULE]  # it runs again as `__main__`
    gc.freeze()
    directory, *sys.argv[1:] = serve()
    os.chdir(directory)
    runpy.run_module(MODULE, run_name="__main__")
