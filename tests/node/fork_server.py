"""Starts index processes by forking a server that has already imported their modules.

The tests start hundreds of nodes in their own process, and each node's index process would spend
0.2 s on imports. A forked index process runs the same module with the same arguments and pipes.
Nodes that run as real processes, as in `tests/cluster`, still start theirs with `exec`.
"""

import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path

from bitnexus.node.system.aio import child_process

MODULE = "bitnexus.node.index.process"


class ForkedProcess:
    """The part of `subprocess.Popen` that a node uses."""

    def __init__(self, server, arguments, streams):
        self.returncode = None
        self._status, passed = os.pipe()  # receives the pid, and then the exit code
        request = json.dumps([str(Path.cwd()), *map(str, arguments)]).encode()
        socket.send_fds(server, [request], [*streams, passed])
        os.close(passed)
        self.pid = int(os.read(self._status, 10))

    def poll(self):
        if self.returncode is None and select.select([self._status], [], [], 0)[0]:
            self.returncode = int(os.read(self._status, 10))
            os.close(self._status)
        return self.returncode

    def kill(self):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)


@contextmanager
def forking_index_processes():
    """Run the server, and yield a replacement of `spawn` that sends it the index processes."""
    spawn = child_process.spawn
    server, passed = socket.socketpair(type=socket.SOCK_SEQPACKET)

    def start(module, *others):
        return ForkedProcess(server, *others) if module == MODULE else spawn(module, *others)

    with passed:
        process = subprocess.Popen(
            [sys.executable, "-P", __file__], stdin=passed, start_new_session=True
        )
    with process, server:
        yield start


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
        os.write(status, b"%10d" % pid)
        os.write(status, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    os._exit(0)


if __name__ == "__main__":
    import_module(MODULE)
    import_module("numpy")
    del sys.modules[MODULE]  # it runs again as `__main__`
    gc.freeze()
    directory, *sys.argv[1:] = serve()
    os.chdir(directory)
    runpy.run_module(MODULE, run_name="__main__")
