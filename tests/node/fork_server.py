"""Starts a node's child processes by forking a server that has already imported their modules.

The tests start hundreds of nodes in their own process, and each child would spend 0.2 s on imports.
A forked child runs the same module with the same arguments, environment variables and pipes.
Nodes that run as real processes, as in `tests/cluster`, still start theirs with `exec`.
"""

import atexit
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

MODULES = (
    "bitnexus.node.index.process",
    "bitnexus.node.index.date_process",
    "bitnexus.node.recovery.copies.backup_process",
)


class ForkedProcess:
    """The part of `subprocess.Popen` that a node uses."""

    def __init__(self, server, module, arguments, streams):
        self.returncode = None
        self._status, passed = os.pipe()  # receives the pid, and then the exit code
        request = json.dumps([str(Path.cwd()), dict(os.environ), module, *map(str, arguments)])
        socket.send_fds(server, [request.encode()], [*streams, passed])
        os.close(passed)
        self.pid = int(os.read(self._status, 10))

    def poll(self):
        if self.returncode is None and select.select([self._status], [], [], 0)[0]:
            self.returncode = int(os.read(self._status, 10))
            os.close(self._status)
        return self.returncode

    def kill(self):
        self.send_signal(signal.SIGKILL)

    def send_signal(self, number):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


@contextmanager
def forking_children():
    """Run the server, and yield a replacement of `spawn` that forks the children in `MODULES`."""
    spawn = child_process.spawn
    server, passed = socket.socketpair(type=socket.SOCK_SEQPACKET)

    def start(module, *others):
        if module in MODULES:
            return ForkedProcess(server, module, *others)
        return spawn(module, *others)

    with passed:
        process = subprocess.Popen(
            [sys.executable, "-P", __file__], stdin=passed, start_new_session=True
        )
    with process, server:
        yield start


def serve():
    """Handle requests until the socket closes. Only a forked child returns, with its request."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the waiting processes
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            request, descriptors, _, _ = socket.recv_fds(requests, 1 << 18, 4)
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


def run(module):
    """Run a module as a program. Skip the interpreter's teardown, which takes 50 ms in a fork."""
    del sys.modules[module]  # it runs again as `__main__`
    try:
        runpy.run_module(module, run_name="__main__")
        sys.exit(0)
    except SystemExit as end:
        atexit.register(os._exit, 1 if isinstance(end.code, str) else end.code)
        raise


if __name__ == "__main__":
    for name in (*MODULES, "numpy"):
        import_module(name)
    gc.freeze()
    directory, variables, name, *sys.argv[1:] = serve()
    os.environ.clear()
    os.environ.update(variables)
    os.chdir(directory)
    run(name)
