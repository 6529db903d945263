"""No `token` command revives a revoked token, however old the administrator's access file is."""

import random
import shutil
from pathlib import Path

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.new import access_merge
from bitnexus.node.keys.access import load_clients, remove_client, revocations
from tests.node.cli_stage import run

NODES = ("node1", "node2")
NEW = "new charts --may read"


def token(file, line, *, to=NODES):
    return run("token", *line.split(), "--file", file, *(f"--copy-to={node}" for node in to))


def names(file):
    return " ".join(client.name for client in load_clients(Path(file)).values())


def edit(file, old, new):
    Path(file).write_text(Path(file).read_text().replace(old, new))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    """Creates equal access files for the administrators ada and bob, and for two nodes."""
    monkeypatch.chdir(tmp_path)
    token("ada", "new ops --may administer", to=())
    token("ada", "new till --may read --may pay --all-accounts", to=())
    for name in ("bob", *NODES):
        shutil.copy("ada", name)


@pytest.mark.parametrize(("line", "expected"), [(NEW, "ops charts"), ("copy", "ops")])
@pytest.mark.parametrize("reached", [NODES, NODES[1:]])
def test_older_file_keeps_and_completes_a_revocation(line, expected, reached):
    token("ada", "remove till", to=reached)
    result = token("bob", line)
    assert (0, [expected] * 2) == (result.code, list(map(names, NODES)))
    assert "the revoked token of till" in result.stderr
    assert 1 == len(revocations(Path("bob").read_text()))
    assert "the revoked token of till" in token("bob", "list", to=()).stderr


def test_removal_changes_no_other_client():
    token("ada", NEW)
    token("ada", "remove ops")
    token("bob", "new local --may read", to=())
    result = token("bob", "remove till --json")
    assert {node: ["removed till"] for node in NODES} == result.document["changes"]
    assert ["charts"] * 2 == list(map(names, NODES))


@pytest.mark.parametrize("is_renamed", [False, True])
def test_removal_finds_a_renamed_or_reissued_client(is_renamed):
    if is_renamed:
        edit("node1", "[till]", "[kiosk]")
    else:
        token("ada", "remove till")
        assert 0 == token("ada", "new till --may pay --all-accounts").code
    assert (0, "ops") == (token("bob", "remove till").code, names("node1"))


def test_removal_reports_an_earlier_revocation_that_was_not_distributed():
    token("ada", "remove till", to=())
    assert "node2 still accepts till" in token("ada", "remove ops").stderr


def test_if_needed_finishes_a_removal_and_reports_whether_anything_changed():
    line = "remove till --if-needed --json"
    results = [token("ada", line, to=to) for to in ((), (), NODES[:1], NODES, NODES)]
    assert [True, False, True, True, False] == [one.document["changed"] for one in results]
    assert ({0}, "ops") == ({one.code for one in results}, names("node2"))
    assert ExitCode.NOT_FOUND == token("ada", "remove till", to=()).code
    assert ExitCode.FAILED == token("ada", line, to=["missing"]).code
    assert ExitCode.CONFIG == token("missing", line, to=()).code


def test_restored_rights_are_printed_for_each_target():
    edit("node2", '["read", "pay"]', '["read"]')
    result = token("bob", NEW)
    change = 'changed till: may from ["read"] to ["read", "pay"]'
    expected = ["node1: added charts", f"node2: {change}", "node2: added charts"]
    assert (expected, True) == (result.stdout.splitlines()[1:], change in result.stderr)


def test_token_that_was_created_earlier_is_distributed_too():
    token("ada", "new first --may read", to=())
    assert (0, "ops till first charts") == (token("ada", NEW).code, names("node1"))


@pytest.mark.parametrize("reached", [NODES, NODES[1:]])
def test_current_file_repairs_the_copy_of_an_older_file(reached):
    token("ada", NEW)
    assert "node2: removed charts" in token("bob", "copy", to=reached).stdout
    repair = token("ada", "copy")
    assert (0, "", ["ops till charts"] * 2) == (repair.code, repair.stderr, list(map(names, NODES)))
    assert not any(revocations(Path(one).read_text()) for one in ("ada", "bob", *NODES))


@pytest.mark.parametrize("line", [NEW, "copy"])
def test_revocation_that_only_the_local_file_records_is_not_undone(line):
    token("ada", "remove till", to=NODES[:1])
    token("bob", "copy", to=NODES[:1])  # bob's file records the revocation, and keeps the entry
    shutil.copy("ada", "node2")
    edit("node2", "# revoked", "# deleted")
    assert 0 == token("bob", line, to=NODES[1:]).code
    assert ("till" in names("node2"), len(revocations(Path("node2").read_text()))) == (False, 1)


def test_revoked_token_can_be_reinstated():
    token("ada", NEW)
    assert "node1: removed charts" in token("bob", "remove charts --if-needed").stdout
    assert "--reinstate charts" in token("ada", "copy").stderr
    assert ExitCode.NOT_FOUND == token("bob", "copy --reinstate charts").code
    output = token("ada", "copy --reinstate charts").stdout
    assert "node1: added charts" in output
    assert "`bitnexus token revoke` has revoked stays invalid" in output
    assert "" == token("ada", "copy").stderr
    assert ExitCode.FAILED == token("bob", "new other --may read").code
    assert ["ops till charts"] * 2 == list(map(names, NODES))


def test_advice_for_an_older_file_keeps_the_token_of_a_colleague():
    token("ada", NEW)
    line = "new desk --may read"
    error = token("bob", line).error
    assert "the local file lacks: charts" in error
    assert "replace bob with a node's access file, and create the token again" in error
    shutil.copy("node1", "bob")
    assert (0, "ops till charts desk") == (token("bob", line).code, names("node2"))


def test_revocation_during_a_copy_is_not_overwritten(monkeypatch):
    read_target = access_merge.read_target

    def read_and_revoke(target):
        content = read_target(target)
        remove_client(Path(target), "till")
        return content

    monkeypatch.setattr(access_merge, "read_target", read_and_revoke)
    assert "another command has changed it" in token("bob", "copy").error
    assert "ops" == names("node1")


def test_copy_repairs_an_invalid_target_and_keeps_its_revocations():
    token("ada", "remove till")
    edit("node1", "[ops]", "[ops")
    assert "not valid TOML" in token("ada", "remove ops").error
    assert (0, "ops") == (token("bob", "copy", to=["node1"]).code, names("node1"))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_revocations_survive_an_editor_and_a_repeated_target(encoding):
    token("ada", "remove till", to=())
    Path("ada").write_text(Path("ada").read_text(), encoding=encoding, newline="\r\n")
    assert 0 == token("ada", "copy", to=["node1", "./node1"]).code
    assert (0, "ops") == (token("bob", "copy", to=[*NODES, "bob"]).code, names("node2"))


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 10))]
)
def test_token_that_was_removed_from_a_node_never_returns(seed):
    choose = random.Random(seed).choice
    gone = {node: set() for node in NODES}
    for _ in range(60):
        file, name = choose(["ada", "bob"]), choose(["ops", "till", "shop"])
        line = choose(
            [f"new {name} --may pay --all-accounts", f"remove {name} --if-needed", "copy", None]
        )
        if line is None:
            shutil.copy(choose(NODES), file)
            continue
        before = {node: load_clients(Path(node)).keys() for node in NODES}
        targets = choose([NODES, NODES, NODES[:1], NODES[1:]])
        token(file, line, to=targets)
        for node in targets:
            after = load_clients(Path(node)).keys()
            assert not after & gone[node], line
            if line.startswith("remove"):
                gone[node] |= before[node] - after
                assert (True, False) == (after <= before[node], name in names(node))
    assert all(gone.values())


@pytest.mark.parametrize("start", ["#revoked sha256:", "# Revoked SHA256: ", "  # revoked: "])
def test_revocation_line_can_be_typed_loosely(start):
    assert {b"\xab" * 32} == revocations(f"{start}{'AB' * 32}  # leaked\n")
