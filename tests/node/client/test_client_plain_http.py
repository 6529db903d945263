"""No command or client sends a credential to another host without TLS. Only loopback is used."""

import pytest

from bitnexus import Ledger, LedgerClient, UsageError
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.client.environment import clear_pins
from tests.node.cli_stage import run
from tests.node.scripted_node import Answer, ScriptedNode
from tests.support.plain_http import TAKES_TOKEN

VARIABLE = "BITNEXUS_INSECURE_HTTP"


def is_accepted(url, **options):
    try:
        Ledger(["https://first.invalid", url], **options).close()
    except UsageError as error:
        if VARIABLE not in str(error):
            raise
        return False
    return True


@pytest.mark.parametrize(("url", "takes_token"), TAKES_TOKEN.items())
def test_credential_needs_tls_or_loopback_or_the_variable(url, takes_token, monkeypatch):
    assert is_accepted(url)
    assert takes_token == is_accepted(url, token="secret")
    assert takes_token == is_accepted(url.replace("//", "//ada:secret@"))
    monkeypatch.setenv("BITNEXUS_TOKEN", "secret")
    assert takes_token == is_accepted(url)
    monkeypatch.setenv(VARIABLE, "1")
    assert is_accepted(url)


@pytest.mark.parametrize("line", ["balance ada", "status", "verify", "member list"])
def test_command_names_the_variable(line, monkeypatch):
    monkeypatch.setattr("socket.getaddrinfo", lambda *_, **__: pytest.fail("a name was resolved"))
    result = run(*line.split(), "--node", "http://ledger.invalid", env={"BITNEXUS_TOKEN": "secret"})
    assert ExitCode.USAGE == result.code
    assert VARIABLE in result.error


@pytest.mark.asyncio
async def test_redirect_to_the_leader_needs_tls_or_loopback_too(monkeypatch):
    monkeypatch.setattr("bitnexus.node.protocol.outgoing._LOOPBACK", r"127\.0\.0\.1")
    async with ScriptedNode() as leader:
        remote = leader.url.replace("127.0.0.1", "localhost")  # stands for another host
        redirect = Answer(307, b"", {"location": f"{remote}/api/v1/cluster/members/node2"})
        async with (
            ScriptedNode(redirect) as follower,
            LedgerClient(follower.url, token="secret", timeout_s=5) as ledger,
        ):
            with pytest.raises(UsageError, match=VARIABLE):
                await ledger.remove_member("node2")
    assert [] == leader.seen


def test_command_with_its_own_cluster_ignores_the_token_of_another_cluster(monkeypatch):
    monkeypatch.setenv("BITNEXUS_TOKEN", "secret")
    clear_pins()
    assert is_accepted("http://192.0.2.1:1")  # like a node in a network namespace
