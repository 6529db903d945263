"""The output and shutdown of the `bitnexus up` process, with fake nodes."""

import os
import signal
from pathlib import Path

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.local.directory import FREE_PORT, Shape, open_directory
from tests.cluster.up_stage import DEADLINE_S, running, wait_for_ends, wait_for_file
from tests.node.cli_stage import run
from tools.termination import open_process

FAKE_CLUSTER = Path(__file__).with_name("run_fake_cluster.py")


def prepare(data_dir):
    """Create the cluster directory, or check that it is unlocked."""
    open_directory(data_dir, Shape(http_port=FREE_PORT)).close()


def up(data_dir, *arguments):
    """Start the supervisor on fake nodes."""
    return running(data_dir, FAKE_CLUSTER, data_dir, *arguments)


def test_up_prints_its_addresses_and_directories(tmp_path):
    with up(tmp_path) as running_up:
        ready = running_up.next_line()
        assert ready["leader"] == "node1"
        assert ready["data_dir"] == str(tmp_path)
        assert ready["postgres_dsn"] is None
        nodes = ready["nodes"]
        described = [(node["name"], node["role"], node["data_dir"]) for node in nodes]
        assert described == [
            ("node1", "leader", str(tmp_path / "node1")),
            ("node2", "follower", str(tmp_path / "node2")),
            ("node3", "follower", str(tmp_path / "node3")),
        ]
        assert nodes[0]["pid"] == running_up.node_pids()[0]


@pytest.mark.parametrize("other_line", ["http_port = 1", "misspelled = 1", "not TOML"])
def test_up_refuses_to_turn_tokens_off(tmp_path, other_line):
    prepare(tmp_path)
    settings = f'name = "node2"\n{other_line}\naccess_file = "access.toml"\n'
    (file := tmp_path / "node2" / "node.toml").write_text(settings)
    result = run("up", "--data-dir", tmp_path, "--postgres", "none")
    assert ExitCode.CONFIG == result.code
    assert f"{file.parent} requires tokens" in result.error
    assert settings == file.read_text()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_stops_everything(tmp_path, number):
    """The nodes stop first. The supervisor then releases its lock and exits with 0."""
    with up(tmp_path) as running_up:
        running_up.next_line()
        pidfds = [open_process(pid) for pid in running_up.node_pids()]
        running_up.process.send_signal(number)
        assert running_up.next_line() == {"event": "stopping (press Ctrl-C again to kill)"}
        assert running_up.next_line() == {"event": "stopped"}
        assert running_up.process.wait(DEADLINE_S) == ExitCode.OK
        wait_for_ends(pidfds)
    prepare(tmp_path)


@pytest.mark.parametrize("options", [(), ("--for-people",)])
def test_closed_output_does_not_prevent_a_restart(tmp_path, options):
    """A node is restarted even after the reader has closed the supervisor's stdout."""
    with up(tmp_path, *options) as running_up:
        assert running_up.process.stdout.readline()
        pid_file = tmp_path / "node2" / "pid"
        first = int(wait_for_file(pid_file))
        running_up.process.stdout.close()
        pid_file.unlink()
        os.kill(first, signal.SIGKILL)
        assert int(wait_for_file(pid_file)) != first
        running_up.process.send_signal(signal.SIGINT)
        assert running_up.process.wait(DEADLINE_S) == ExitCode.OK


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, ExitCode.INTERRUPTED), (signal.SIGTERM, ExitCode.OK)]
)
def test_a_signal_while_starting_stops_everything(tmp_path, number, code):
    """The signal arrives before there is a leader."""
    prepare(tmp_path)
    (tmp_path / "node1" / "exit-code").write_text("1")
    with up(tmp_path) as running_up:
        assert "node1 exited with code 1" in str(running_up.next_line()["event"])
        pids = [int(wait_for_file(tmp_path / name / "pid")) for name in ("node2", "node3")]
        pidfds = [open_process(pid) for pid in pids]
        running_up.process.send_signal(number)
        assert code == running_up.process.wait(DEADLINE_S)
        wait_for_ends(pidfds)
    prepare(tmp_path)


def test_a_second_signal_forces_the_end(tmp_path):
    prepare(tmp_path)
    (tmp_path / "node2" / "stubborn").touch()
    with up(tmp_path, "--stop-deadline-s", "1000") as running_up:
        running_up.next_line()
        pidfds = [open_process(pid) for pid in running_up.node_pids()]
        running_up.process.send_signal(signal.SIGINT)
        running_up.next_line()
        wait_for_ends(pidfds[:1])
        running_up.process.send_signal(signal.SIGHUP)  # a closed terminal forces nothing
        assert running_up.next_line() == {"event": "stopping (press Ctrl-C again to kill)"}
        running_up.process.send_signal(signal.SIGINT)
        assert running_up.process.wait(DEADLINE_S) == ExitCode.INTERRUPTED
        wait_for_ends(pidfds[1:])


def test_a_killed_supervisor_leaves_no_orphan(tmp_path):
    """SIGKILL also ends nodes that ignore SIGTERM, and the directory is unlocked."""
    prepare(tmp_path)
    (tmp_path / "node2" / "stubborn").touch()
    with up(tmp_path) as running_up:
        running_up.next_line()
        pidfds = [open_process(pid) for pid in running_up.node_pids()]
        running_up.process.kill()
        wait_for_ends(pidfds)
        running_up.process.wait(DEADLINE_S)
    prepare(tmp_path)
