"""An auditor's documented commands, run against a real node."""

from bitnexus.cluster.errors import ExitCode
from tests.cluster.up_stage import ONE_NODE, up
from tests.node.cli_stage import run


def test_an_auditor_can_check_what_a_real_node_exports(tmp_path):
    """Saves a head, exports and verifies the chain, resumes, and compares with the head."""
    with up(tmp_path / "data", *ONE_NODE) as started:
        (node,) = started.next_line()["nodes"]
        at = ("--node", node["http"])
        submit = ("submit", "--user", "ada", "--kind", "deposit", "--payload", '{"amount":100}')
        assert 0 == run(*submit, *at).code
        known = ("--genesis", f"{node['data_dir']}/genesis.json")
        head = tmp_path / "monday.head"
        assert 0 == run("head", "get", "--out", head, *known, *at).code
        for number, source in enumerate((at, ("--data-dir", node["data_dir"]))):
            file = tmp_path / f"{number}.jsonl"
            assert 0 == run("export", "--output", file, *source).code
            assert 0 == run(*submit, *at).code
            assert 0 == run("export", "--output", file, "--resume", *source).code
            verified = run("verify", "--export", file, *known)
            assert (0, "") == (verified.code, verified.stderr)
            assert ("valid, signed by node1" in verified.stdout) == (source == at)
            file.write_bytes(file.read_bytes().replace(b'"amount":100', b'"amount":900', 1))
            assert ExitCode.VERIFY_FAILED == run("verify", "--export", file, *known).code
            changed = run("export", "--output", file, "--resume", *source)
            assert (ExitCode.REFUSED, True) == (changed.code, "line 2 " in changed.error)
        grown = run("head", "verify", head, *known, *at)
        assert (0, True) == (grown.code, "has only grown:" in grown.stdout)
