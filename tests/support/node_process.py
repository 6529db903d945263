"""One node as a real process, without a supervisor."""

import os
import signal
import subprocess
import sys
import tomllib
from contextlib import suppress
from pathlib import Path

from bitnexus.cluster.bench.processes import with_children
from bitnexus.cluster.local_node import NoResponseError, get
from bitnexus.node.config import NODE_FILE, dump_toml, load_config
from tests.support.waiting import TIMEOUT_S, block_until

PYTHON = (sys.executable, "-P")
NODE = ("-m", "bitnexus.node")
NODE_RUN = ("-m", "bitnexus.cluster", "node", "run")
"""The command of a service. It starts more slowly than `NODE`."""


class NodeProcess:
    """The node of a data directory. It can be restarted, and all its runs append to `log`.

    A `with` block starts the node. At its end, it stops the node, or kills the node and its
    children after an exception. It then prints the log, which pytest shows if the test has failed.
    """

    def __init__(self, directory, *, python=PYTHON, program=NODE, prefix=(), env=None, log=None):
        """`python` may be that of an earlier release. `prefix` is a command such as `strace`."""
        self.directory, self.prefix, self.env = Path(directory), prefix, env
        self.command = (*python, *program, "--data-dir", directory)
        self.log = log or Path(f"{directory}.log").absolute()
        self.process = None

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, error_type, *_):
        try:
            if error_type is None:
                self.stop()
        finally:
            self.close()

    def start(self):
        with self.log.open("ab") as log:
            command = (*self.prefix, *self.command)
            self.process = subprocess.Popen(command, env=self.env, stdout=log, stderr=log)

    @property
    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def children(self):
        return with_children([self.process.pid])[1:]

    def wait_listening(self):
        block_until(lambda: self._probe("/livez"))

    def wait_ready(self):
        block_until(lambda: self._probe("/readyz") == 200)

    def wait_logged(self, text):
        block_until(lambda: text in self.log.read_text() or not self.is_running, every_s=0.002)
        assert text in self.log.read_text(), f"the node exited without logging {text}"

    def stop(self):
        if self.is_running:
            self.process.terminate()
            self.process.wait(TIMEOUT_S)

    def signal(self, number):
        """Send SIGKILL, SIGSTOP or SIGCONT to the node and its children."""
        if self.is_running:
            self.process.send_signal(signal.SIGSTOP)  # it must not start another child
            for pid in reversed(with_children([self.process.pid])):
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
            if number == signal.SIGKILL:
                self.process.wait()

    def kill(self):
        self.signal(signal.SIGKILL)

    def close(self):
        """Kill the node and its children, and print the log."""
        self.kill()
        if self.log.exists():
            sys.stderr.write(f"--- {self.log}\n{self.log.read_text(errors='replace')}")

    def _probe(self, path):
        """Return the status of a health check, or None if the node does not listen yet."""
        assert self.is_running, f"the node of {self.log} exited: {self.log.read_text()[-500:]}"
        with suppress(NoResponseError):
            return get(load_config(self.directory), path, timeout_s=TIMEOUT_S)[0]


def configure(directory, **settings):
    """Set keys in the `node.toml` of a data directory, creating that file if necessary."""
    file = directory / NODE_FILE
    before = tomllib.loads(file.read_text()) if file.exists() else {"name": directory.name}
    file.write_text(dump_toml(before | settings))
