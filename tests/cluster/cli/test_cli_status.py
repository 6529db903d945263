"""`bitnexus status` when some nodes refuse or do not respond."""

import asyncio
import json
import socket
import subprocess
import sys
from dataclasses import replace

import msgspec
import pytest

from bitnexus.cluster.cli.operations.status import StatusSnapshot, _readiness_failure, take_snapshot
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.new import authority
from bitnexus.consensus.membership.changes import Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.node.client.policy.messages import ConnectError
from bitnexus.node.client.transport.connector import Connector
from bitnexus.node.protocol.outcomes import (
    BackupStatus,
    HealthSummary,
    MemberHealth,
    MemberState,
    VerdictState,
)
from tests.house_rules import ROOT
from tests.node.access_stage import CERTIFICATE, guarded
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.node.virtual_loop import VirtualLoop
from tests.support.http_servers import http_api


@pytest.mark.asyncio
async def test_a_node_that_refuses_hides_no_other(tmp_path, monkeypatch):
    """A node can lack the newest access file during a rollout."""
    monkeypatch.delenv("BITNEXUS_TOKEN", raising=False)
    node = FakeNode()
    node.verdict = HealthSummary(VerdictState.HEALTHY, "All 2 nodes in step")
    async with guarded(tmp_path) as (refusing, _):
        there = f"0.0.0.0:{refusing.port}"  # a wildcard address, which the command must replace
        node.membership = Membership((node.member, Member("node2", bytes(32), "h:1", there)))
        async with http_api(node) as server:
            seen = await take_snapshot([server.url], timeout_s=1)
        assert [("node1", "leader"), ("node2", "access denied")] == [row[:2] for row in seen.rows()]
        assert seen.headline().endswith(". No response from node2")
        with pytest.raises(CommandError, match="a token is required") as caught:
            await take_snapshot([refusing.url], timeout_s=1)
    assert ExitCode.NOT_ALLOWED == caught.value.exit_code


@pytest.mark.asyncio
async def test_refused_connection_is_not_shown_as_a_timeout():
    node = FakeNode()
    with socket.socket() as closed, serving(node) as (url,):
        closed.bind(("127.0.0.1", 0))
        there = f"127.0.0.1:{closed.getsockname()[1]}"
        node.membership = Membership((node.member, Member("node2", bytes(32), "h:1", there)))
        row = (await take_snapshot([url, f"http://{there}"], timeout_s=4)).rows()[1]
    assert ("unreachable", f"connection refused at http://{there}") == (row[1], row[-1])


@pytest.mark.asyncio
async def test_silence_has_a_reason(tmp_path):
    """The certificate is untrusted, or the URL does not use TLS."""
    async with guarded(tmp_path, CERTIFICATE) as (server, _):
        with pytest.raises(CommandError, match=r"no node responds at https.*VERIFY_FAILED"):
            await take_snapshot([server.url], timeout_s=0.5)
        with pytest.raises(CommandError, match=r"no node responds at http:.*use an https"):
            await take_snapshot([server.url.replace("https", "http")], timeout_s=0.5)


@pytest.mark.asyncio
async def test_expired_certificate_is_not_shown_as_silent(tmp_path, monkeypatch):
    monkeypatch.setenv("BITNEXUS_TOKEN", "token-to-read")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    issuer = authority.Authority.create("test")
    (tmp_path / "ca.crt").write_text(issuer.certificate_pem)
    (tmp_path / "valid.pem").write_text(issuer.certify("node1", "127.0.0.1"))
    monkeypatch.setattr(authority, "NODE_DAYS", -1 / 86_400)
    (tmp_path / "expired.pem").write_text(issuer.certify("node2", "127.0.0.1"))
    async with (
        guarded(tmp_path, tmp_path / "valid.pem") as (valid, _),
        guarded(tmp_path, tmp_path / "expired.pem") as (expired, _),
    ):
        node, there = valid._node, f"127.0.0.1:{expired.port}"
        node.membership = Membership((node.member, Member("node2", bytes(32), "h:1", there)))
        row = (await take_snapshot([valid.url, expired.url], timeout_s=20)).rows()[1]
    assert ("node2", "bad certificate") == row[:2]
    assert "certificate has expired; renew the certificate" in row[-1]


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("command", "host"), [("status", "localhost"), ("member list", "127.0.0.1")]
)
async def test_wrong_host_name_is_not_reported_as_an_untrusted_ca(tmp_path, command, host):
    issuer = authority.Authority.create("test")
    (tmp_path / "ca.crt").write_text(issuer.certificate_pem)
    (tmp_path / "tls.pem").write_text(issuer.certify("node1", "other.example"))
    async with guarded(tmp_path, tmp_path / "tls.pem") as (server, _):
        arguments = (*command.split(), "--timeout", 2, "--node", f"https://{host}:{server.port}")
        env = {"SSL_CERT_FILE": str(tmp_path / "ca.crt")}
        error = (await asyncio.to_thread(run, *arguments, env=env)).error
    assert f"not valid for '{host}'" in error
    assert "is for another host name" in error
    assert "SSL_CERT_FILE" not in error


def watch_twice(url):
    """Interrupt `status --watch` after two snapshots. Return the code, snapshots and stderr."""
    command = [sys.executable, "-m", "bitnexus.cluster.cli.app", "status", "--watch", "--json"]
    with subprocess.Popen(
        [*command, "--node", url],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        seen = [json.loads(process.stdout.readline()) for _ in range(2)]
        process.send_signal(2)
        _, stderr = process.communicate(timeout=20)
    return process.returncode, seen, stderr


def test_watch_runs_until_interrupted():
    """Ctrl-C ends the command with exit code 130."""
    with serving(FakeNode()) as (url,):
        code, seen, stderr = watch_twice(url)
    assert [snapshot["leader"] for snapshot in seen] == ["node1", "node1"]
    assert (code, stderr) == (ExitCode.INTERRUPTED, "")


@pytest.mark.parametrize(
    ("alarm", "code"), [("CORRUPT", 11), ("ROLLEDBACK", 11), ("INDEXAHEAD", 11), ("CLOCK", 0)]
)
def test_exit_code_if_a_member_has_an_alarm_while_there_is_a_leader(alarm, code):
    node = FakeNode()
    node.alarms = (f"{alarm}: planted",)
    with serving(node) as (url,):
        assert code == run("status", "--node", url, "--timeout", 20).code


@pytest.mark.parametrize("index", [2_000, 8_990])
def test_status_shows_a_date_index_that_is_far_behind(index):
    node = FakeNode()
    status = replace(node.status(), applied_index=9_000, date_indexed_index=index)
    node.status = lambda: status
    with serving(node) as (url,):
        shown = run("status", "--node", url, "--timeout", 20).stdout
    assert (index == 2_000) == (f"building the date index, at block {index:,} of 9,000" in shown)


@pytest.mark.asyncio
async def test_corrupt_follower_counts_even_if_only_the_leader_reaches_it():
    with serving(FakeNode()) as (url,):
        view = (await take_snapshot([url], timeout_s=20)).best
    follower = msgspec.structs.replace(view.members[0], name="node2", alarms=["CORRUPT: planted"])
    view = msgspec.structs.replace(view, members=[*view.members, follower])
    assert StatusSnapshot(view, {"node1": view}, {}).has_corrupt_member


def test_query_of_an_invalid_node_url_is_not_printed():
    result = run("status", "--node", "https://127.0.0.1:1/?token=secret")
    assert (ExitCode.USAGE, False) == (result.code, "secret" in result.error)


@pytest.mark.parametrize(
    ("pin", "code"),
    [("CLUSTER_ID", ExitCode.UNREACHABLE), ("INCARNATION", ExitCode.OTHER_CLUSTER)],
)
def test_exit_code_if_every_node_differs_from_a_pin(pin, code):
    with serving(FakeNode()) as (url,):
        result = run("status", env={"BITNEXUS_NODES": url, f"BITNEXUS_{pin}": "ab" * 32})
    assert code == result.code
    assert "ab" * 32 in result.error


@pytest.mark.asyncio
async def test_backup_of_another_history_is_not_shown():
    with serving(FakeNode()) as (url,):
        kept = (await take_snapshot([url], timeout_s=20)).best
    backup = BackupStatus(index=24, age_s=1, lag_blocks=0, lag_s=0, last_error=None)
    other = msgspec.structs.replace(kept, node="node2", incarnation="ab" * 32, backup=backup)
    assert [] == StatusSnapshot(kept, {"node1": kept, "node2": other}, {}).backup_lines()


@pytest.mark.parametrize("is_voter", [True, False])
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (None, None),
        ("behind", "/readyz returned 503 (99 blocks are not applied yet)"),
        ("silent", "it does not respond to node1"),
        ("absent", "another node responds at {http}"),
    ],
)
def test_strict_fails_unless_every_voter_is_ready(fault, reason, is_voter):
    leader, other = FakeNode(), FakeNode()
    other.name = "node9" if fault == "absent" else "node2"
    other.commit_ahead = 99 * (fault == "behind")
    with serving(leader, other) as urls:
        http = urls[1].removeprefix("http://")
        member = msgspec.structs.replace(
            leader.member, name="node2", public_key=bytes(32), peer="h:1", http=http
        )
        learners = frozenset(() if is_voter else {member.public_key})
        leader.membership = other.membership = Membership((leader.member, member), learners)
        if fault == "silent":
            status = leader.status()
            silent = replace(status.members[1], health=MemberHealth(MemberState.SILENT))
            leader.status = lambda: replace(status, members=(status.members[0], silent))
        command = ("status", "--json", "--node", urls[0], "--timeout", 60)
        plain, strict = run(*command), run(*command, "--strict")
    unready = {"node2": reason.format(http=http)} if fault and is_voter else {}
    assert (0, 15 if unready else 0) == (plain.code, strict.code)
    assert unready == json.loads(strict.stdout)["unready"]
    assert bool(unready) == ("voter node2 is not ready" in strict.stderr)


def test_status_without_a_leader_prefers_the_longest_chain():
    """A node that has missed a change lists removed members, even if its term is current."""
    stale, current = FakeNode(), FakeNode()
    stale.leader = None
    current.leader = None
    status = replace(current.status(), commit_index=99)
    current.status = lambda: status
    with serving(stale, current) as (stale_url, current_url):
        result = run("status", "--json", "--node", stale_url, "--node", current_url)
    assert 99 == json.loads(result.stdout)["commit_index"]


def test_the_readiness_check_allows_for_a_slow_name_lookup(monkeypatch):
    """A dead first name server delays a lookup by 5 s."""

    async def resolve_slowly(*_):
        await asyncio.sleep(5)
        raise ConnectError("the lookup has ended")

    monkeypatch.setattr(Connector, "_resolve", resolve_slowly)
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        failure = runner.run(_readiness_failure("http://node.test", timeout_s=10))
    assert "the lookup has ended" in failure
