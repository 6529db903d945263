"""Times the replacement of a voter with `node adopt`, at two ages of a ledger and with TLS.

A round kills one of three voters, and pays `SNAPSHOT_AGE` times without it. Its directory then is
the snapshot, which is evicted from the page cache. The time runs from the first command of the
replacement until the new member votes.

Usage: `python -m tools.bench.adoption DIRECTORY [--payments SMALL LARGE] [--rounds N]`.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final

from bitnexus import Ledger
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.secure_loads import write_certificates
from bitnexus.node.config import load_config
from bitnexus.node.keys.access import add_client
from bitnexus.node.protocol.rights import Right
from tools.bench import old_ledger
from tools.bench.aging_cost import settle
from tools.bench.aging_node import DATE_INDEX_METRIC, Subject, configure

if TYPE_CHECKING:
    from collections.abc import Sequence

SNAPSHOT_AGE: Final = 500
MAX_S: Final = 60.0
MAX_RATIO: Final = 1.5
_TIMEOUT_S: Final = 600
_NAMES: Final = ("node1", "node2", "node3")
_TOKEN_FILE: Final = "token"  # noqa: S105 - a file name
_SAVE_S: Final = 3


def prepare(path: Path, payments: int) -> None:
    """Build three voters with complete indexes, and secure them. The token is written last."""
    ledger = old_ledger.build(path, payments, nodes=len(_NAMES))
    run = Subject(sys.executable, path, path, path, is_cold=False).running
    with run(path / "node1") as first, run(path / "node2") as second, run(path / "node3") as third:
        for node in (first, second, third):
            node.wait_for(DATE_INDEX_METRIC, ledger.last_index)
        time.sleep(_SAVE_S)
    access, (_, key_pair) = path / "access.toml", write_certificates(path, "127.0.0.1")
    for name in _NAMES:
        configure(path / name, access_file=str(access), tls_certificate=str(key_pair))
    (path / _TOKEN_FILE).write_text(add_client(access, "operator", frozenset(Right)))


class Voters:
    """The running nodes of a prepared ledger."""

    def __init__(self, path: Path) -> None:
        self._path, self._url = path, f"https://127.0.0.1:{load_config(path / 'node1').http_port}"
        token, ca_file = (path / _TOKEN_FILE).read_text(), str(path / "ca.pem")
        self._env = {"BITNEXUS_NODES": self._url, "BITNEXUS_TOKEN": token, "SSL_CERT_FILE": ca_file}
        self._ledger = Ledger(self._url, token=token, ca_file=ca_file, timeout_s=_TIMEOUT_S)
        self._processes = {name: self._start(name) for name in _NAMES}

    def replace(self) -> float:
        """Lose node3, and return the seconds that its replacement takes."""
        path, config = self._path, load_config(self._path / "node3")
        self._run("node wait --data-dir node3")
        self._processes["node3"].kill()
        self._processes["node3"].wait()
        for _ in range(SNAPSHOT_AGE):
            self._ledger.transfer("customers:0500", "merchants:50", "1", "EUR")
        lost = self._ledger.members().members[-1]
        snapshot = config.data_dir.rename(path / "snapshot")
        Subject(sys.executable, path, path, path, is_cold=True).evict(snapshot)
        settle()
        started_s = time.monotonic()
        self._run("member remove node3")
        self._run(
            f"node init --data-dir node3 --name node3 --peer {lost.peer} --http {lost.http} "
            f"--join {self._url} --access access.toml --tls-certificate server.pem"
        )
        self._run(f"node adopt --data-dir node3 --from snapshot --node {self._url}")
        self._processes["node3"] = self._start("node3")
        self._run(f"member add --file node3/member.json --wait --wait-timeout {_TIMEOUT_S}")
        elapsed_s = time.monotonic() - started_s
        shutil.rmtree(snapshot)
        return elapsed_s

    def close(self) -> None:
        """Stop the nodes."""
        self._ledger.close()
        for process in self._processes.values():
            process.terminate()
            process.wait()

    def _start(self, name: str) -> subprocess.Popen[bytes]:
        command = sys.executable, "-P", "-m", "bitnexus.node", "--data-dir", self._path / name
        with (self._path / f"{name}.log").open("ab") as log:
            return subprocess.Popen(command, stdout=log, stderr=log)

    def _run(self, command: str) -> None:
        done = subprocess.run(
            [sys.executable, "-P", "-m", "bitnexus.cluster", *command.split()],
            cwd=self._path,
            env=os.environ | self._env,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise BenchError(f"`{command}` exited with code {done.returncode}: {done.stderr}")


def main(arguments: Sequence[str]) -> int:
    """Print the times, and return 1 if they miss `MAX_S` or `MAX_RATIO`."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("path", type=Path, metavar="DIRECTORY", help="where the ledgers are kept")
    parser.add_argument("--payments", type=int, nargs=2, default=(100_000, 1_000_000), metavar="N")
    parser.add_argument("--rounds", type=int, default=3, help="0 only builds the ledgers")
    options, medians = parser.parse_args(arguments), []
    for payments in options.payments:
        path = options.path.absolute() / f"adoption-{payments}"
        if not (path / _TOKEN_FILE).exists():
            prepare(path, payments)
        if options.rounds:
            with closing(Voters(path)) as voters:
                times = [voters.replace() for _ in range(options.rounds)]
            medians.append(median(times))
            rounds = ", ".join(f"{one:.1f}" for one in times)
            sys.stdout.write(f"{payments:,} payments: votes after {medians[-1]:.1f} s ({rounds})\n")
    if not medians:
        return 0
    small_s, large_s = medians
    sys.stdout.write(f"ratio {large_s / small_s:.2f} (targets: {MAX_RATIO} and {MAX_S:g} s)\n")
    return int(large_s >= MAX_S or large_s > MAX_RATIO * small_s)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
