"""Commands against nodes that require tokens: their messages and exit codes."""

from pathlib import Path

from bitnexus.cluster.errors import ExitCode
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.config import NodeConfig
from bitnexus.node.keys.access import access_entry
from bitnexus.node.protocol.rights import Right
from tests.cluster.cli.submit_files import line_of, recorded_ids, write_lines
from tests.node.access_stage import CERTIFICATE, credentials_in
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.node.nowhere import NOWHERE_6


def run_as(token, *arguments, **env):
    """Run a command with this token."""
    return run(*arguments, env={"BITNEXUS_TOKEN": token} | env)


def test_a_forbidden_read_is_not_a_verification_failure(tmp_path):
    """A permission error is not reported as a verification failure."""
    with serving(FakeNode(), credentials=credentials_in(tmp_path)) as (url,):
        result = run_as("token-to-record", "verify", "--node", url)
    assert (ExitCode.NOT_ALLOWED, "") == (result.code, result.stdout)
    assert "needs the right to read" in result.error


def test_a_file_ends_at_the_first_batch_that_may_not_be_recorded(tmp_path):
    """The remaining batches would be refused too."""
    file = write_lines(tmp_path, [line_of(number) for number in range(1, 20_001)])
    options = ("--file", file, "--json", "--in-flight", "1")
    with serving(FakeNode(), credentials=credentials_in(tmp_path)) as (url,):
        result = run_as("token-to-read", "submit", *options, "--node", url)
    assert ExitCode.NOT_ALLOWED == result.code
    assert len(result.documents) < 20_000
    assert "needs the right to record" in result.documents[-1]["error"]


def test_a_line_of_another_user_does_not_fail_other_lines(tmp_path):
    """The node refuses the whole batch, but only the offending lines are reported."""
    users = {4: "bob", 9: "carol"}
    lines = [line_of(number, user_id=users.get(number, "alice")) for number in range(1, 13)]
    file = write_lines(tmp_path, lines)
    credentials = scoped_to_alice(tmp_path)
    node = FakeNode()
    with serving(node, credentials=credentials) as (url,):
        result = run_as("token", "submit", "--file", file, "--node", url)
    assert ExitCode.NOT_ALLOWED == result.code
    assert result.stdout.splitlines()[:2] == [
        "line 4: shop has no access to this user",
        "line 9: shop has no access to this user",
    ]
    assert sorted(recorded_ids(node)) == [1, 2, 3, 5, 6, 7, 8, 10, 11, 12]


def test_a_file_of_other_users_ends_soon(tmp_path):
    """Each such line costs a request."""
    file = write_lines(tmp_path, [line_of(number, user_id="bob") for number in range(1, 101)])
    credentials = scoped_to_alice(tmp_path)
    with serving(FakeNode(), credentials=credentials) as (url,):
        result = run_as("token", "submit", "--file", file, "--json", "--node", url)
    assert ExitCode.NOT_ALLOWED == result.code
    errors = [document["error"].partition(";")[0] for document in result.documents]
    assert ["shop has no access to this user"] * 20 == errors[:20]
    assert {"not sent, because 20 lines had users outside the token's scope"} == set(errors[20:])


def scoped_to_alice(folder):
    """Return credentials for one client, `shop`, that is scoped to the user alice."""
    rights = frozenset({Right.RECORD, Right.READ})
    entry = access_entry("shop", "token", rights, ["alice"])
    (folder / "access.toml").write_text(entry, encoding="utf-8")
    return Credentials(
        NodeConfig(data_dir=folder, name="node1", http_port=0, access_file=Path("access.toml"))
    )


def test_status_skips_a_node_that_rejects_the_token(tmp_path):
    """The refusal is reported only if no other node responds."""
    guarded = serving(FakeNode(), credentials=credentials_in(tmp_path))
    with serving(FakeNode()) as (other,), guarded as (url,):
        both = run_as("old", "status", "--node", url, "--node", other)
        alone = run_as("old", "status", "--node", url, "--node", f"http://{NOWHERE_6}")
    assert ExitCode.OK == both.code
    assert ExitCode.NOT_ALLOWED == alone.code
    assert "unknown, revoked or expired" in alone.error


def test_tls_failure_names_its_cause(tmp_path):
    """The causes are plain HTTP on either side, an untrusted certificate and a missing CA file."""
    guarded = serving(FakeNode(), credentials=credentials_in(tmp_path, CERTIFICATE))
    with serving(FakeNode()) as (insecure,), guarded as (url,):
        status = ("status", "--timeout", "1", "--node")
        plain = run_as("x", *status, url.replace("https", "http"))
        other = run_as("x", *status, "https://" + insecure.removeprefix("http://"))
        untrusted = run_as("x", *status, url, SSL_CERT_FILE="")
        absent = run_as("x", *status, url, SSL_CERT_FILE="absent.pem")
    assert "use an https:// URL" in plain.error
    assert "set SSL_CERT_FILE to the CA certificate to trust" in untrusted.error
    assert "try an http:// URL" in other.error
    assert ExitCode.UNREACHABLE == plain.code == untrusted.code == other.code
    assert (ExitCode.USAGE, "SSL_CERT_FILE: absent.pem: No such file or directory") == (
        absent.code,
        absent.error,
    )
