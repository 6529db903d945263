"""`bitnexus up` with three real nodes and PostgreSQL: kills, stops and restarts."""

import os
import signal
from pathlib import Path

import httpx
import pytest

from bitnexus.cluster.errors import ExitCode
from tests.cluster.up_stage import (
    DEADLINE_S,
    ONE_NODE,
    UP,
    descendants_of,
    running,
    up,
    wait_for_ends,
)
from tests.node.cli_stage import run

pytestmark = pytest.mark.postgres


def nodes_of(ready):
    """Return the `--node` options for a running cluster."""
    return [part for node in ready["nodes"] for part in ("--node", node["http"])]


def test_a_cluster_records_survives_and_resumes(tmp_path):
    """Submit, kill the leader, submit again, stop, resume: one chain, verified everywhere."""
    data_dir = tmp_path / "data"
    with up(data_dir, "--http-port", "0") as first:
        ready = first.next_line()
        nodes = nodes_of(ready)
        submit = ("submit", "--kind", "deposit", "--payload", "1", *nodes)
        assert run(*submit, "--user", "before").code == 0
        leader = next(node for node in ready["nodes"] if node["role"] == "leader")
        os.kill(leader["pid"], signal.SIGKILL)
        assert run(*submit, "--user", "after").code == 0
        assert f"{leader['name']} was killed by SIGKILL" in first.next_line()["event"]
        assert run("status", *nodes).code == 0
        members = descendants_of(first.process.pid)
        first.process.send_signal(signal.SIGINT)
        assert first.process.wait(DEADLINE_S) == 0
        wait_for_ends(members)
    for node in ready["nodes"]:
        assert run("verify", "--data-dir", node["data_dir"]).code == 0
    with up(data_dir) as second:
        again = second.next_line()
        assert [n["http"] for n in again["nodes"]] == [n["http"] for n in ready["nodes"]]
        for user in ("before", "after"):
            shown = run("transactions", user, "--json", *nodes).document
            assert [item["payload"] for item in shown["transactions"]] == [1]
        assert run("verify", *nodes).code == 0
        folder = again["nodes"][0]["data_dir"]
        compared = run("verify", "--data-dir", folder, "--postgres", again["postgres_dsn"])
        assert compared.code == 0
        members = descendants_of(second.process.pid)
        assert len(members) >= 7
        second.process.kill()
        wait_for_ends(members)


def test_cors_origin_allows_a_web_page(tmp_path):
    origin = "http://localhost:3000"
    with up(tmp_path / "data", *ONE_NODE, "--cors-origin", origin) as cluster:
        url = cluster.next_line()["nodes"][0]["http"] + "/api/v1/cluster"
        response = httpx.get(url, headers={"Origin": origin}, trust_env=False, timeout=DEADLINE_S)
    assert origin == response.headers["access-control-allow-origin"]


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (("--nodes", "0"), ExitCode.USAGE, "a cluster must have 1 to 9 nodes"),
        (("--http-host", "0.0.0.0"), ExitCode.INSECURE_HTTP, "--insecure-http"),  # noqa: S104 - refused
        (("--postgres", "nonsense"), ExitCode.USAGE, "--postgres must be embedded, none or"),
        (("--cors-origin", "*"), ExitCode.CONFIG, "'*' is not an origin"),
        (("--http-port", "70000"), ExitCode.USAGE, "HTTP ports 70000 to 70002"),
    ],
)
def test_invalid_arguments_give_one_line_of_error(tmp_path, arguments, code, words):
    result = run("up", "--data-dir", tmp_path / "data", *arguments)
    assert (result.code, result.stdout) == (code, "")
    assert words in result.error


def test_up_prints_the_next_commands(tmp_path):
    """Without a terminal, the addresses, directories and commands are printed as plain text."""
    with running(tmp_path, *UP, *ONE_NODE, "--data-dir", tmp_path / "data") as started:
        process, lines = started.process, []
        while not lines or not lines[-1].startswith("Press Ctrl-C to stop the cluster"):
            lines.append(process.stdout.readline().rstrip())
            assert process.poll() is None, lines
        process.send_signal(signal.SIGTERM)
        rest = process.stdout.read().splitlines()
        process.wait(DEADLINE_S)
    text = "\n".join(lines)
    assert lines[0] == "A cluster of 1 node is up."
    assert f"{tmp_path / 'data' / 'node1'}" in text
    assert "PostgreSQL  none" in text
    (logs,) = [line.split()[1] for line in lines if line.startswith("  Logs ")]
    assert [tmp_path / "data" / "node1" / "log"] == list(Path("/").glob(logs[1:]))
    assert "export BITNEXUS_NODES=http://127.0.0.1:" in text
    assert "curl -s http://127.0.0.1:" in text
    assert " transfer bank ada 100.00 EUR" in text
    assert rest == ["stopping (press Ctrl-C again to kill)", "stopped"]
    assert process.returncode == 0
