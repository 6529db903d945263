"""`bitnexus node wait` fails after a time without progress, not after a fixed time."""

import os
from types import SimpleNamespace

import pytest

from bitnexus.cluster.cli.start import wait
from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.local_node import NoResponseError
from tests.node.cli_stage import run

HOUR_S = 3_600


class SlowStart:
    """A node in virtual time, which writes its index until one time and responds from another."""

    def __init__(self, data_dir, *, writes_until_s, ready_s):
        self.now_s, self.writes_until_s, self.ready_s = 0, writes_until_s, ready_s
        self.store = data_dir / "index" / "data.mdb"
        self.store.parent.mkdir()
        self.store.touch()
        (data_dir / "node.toml").write_text('name = "node1"\nhttp_port = 0\n')

    def sleep(self, _seconds):
        self.now_s += 10
        if self.now_s <= self.writes_until_s:
            os.utime(self.store, (self.now_s, self.now_s))

    def get(self, *_, **__):
        if self.now_s < self.ready_s:
            raise NoResponseError("connection refused")
        return 200, b""


@pytest.mark.parametrize(
    ("writes_until_s", "code", "end_s"),
    [(5 * HOUR_S, ExitCode.OK, 5 * HOUR_S), (HOUR_S, ExitCode.UNREACHABLE, HOUR_S + 120)],
)
def test_waiting_ends_when_the_node_is_ready_or_stalled(
    tmp_path, monkeypatch, writes_until_s, code, end_s
):
    node = SlowStart(tmp_path, writes_until_s=writes_until_s, ready_s=5 * HOUR_S)
    monkeypatch.setattr(wait, "get", node.get)
    clock = SimpleNamespace(sleep=node.sleep, monotonic=lambda: node.now_s)
    monkeypatch.setattr(wait, "time", clock)

    result = run("node", "wait", "--data-dir", tmp_path)
    assert (code, end_s) == (result.code, node.now_s)
    assert (code != ExitCode.OK) == ("no progress for 120 s: connection refused" in result.stderr)
