"""The monthly timer verifies the kept repository, and fails if that repository is damaged."""

import re
import subprocess

from bitnexus.node.recovery.repository.repository import segment_name
from tests.house_rules import ROOT
from tests.node.archive_stage import make_folder
from tests.node.cli_stage import run
from tests.programs import require_program
from tests.storage.membership_chain import MembershipChain

DEPLOY = ROOT / "docs" / "deploy"
UNIT = "bitnexus-verify-backups"


def run_unit(node):
    (command,) = re.findall(r"(?m)^ExecStart=\S+ (.*)", (DEPLOY / f"{UNIT}.service").read_text())
    return run(*command.replace("/var/lib/bitnexus/node", str(node)).split())


def test_the_unit_verifies_the_repository_of_the_node(tmp_path):
    member_chain = MembershipChain(3, records=5)
    node = make_folder(tmp_path / "node", member_chain.blocks, committed=5)
    assert 3 == run_unit(node).code
    with (node / "node.toml").open("a") as file:
        file.write('backup_repository = "../repository"\n')
    assert 7 == run_unit(node).code
    early = make_folder(tmp_path / "early", member_chain.blocks, committed=3)
    run("backup", "--data-dir", early, "--repository", tmp_path / "repository")
    result = run_unit(node)
    assert (0, True) == (result.code, "2 blocks behind the node" in result.stdout)
    segment = tmp_path / "repository" / segment_name(0)
    segment.write_bytes(segment.read_bytes()[:-1])
    assert 19 == run_unit(node).code


def test_systemd_accepts_the_units(tmp_path):
    require_program("systemd-analyze")
    for kind in ("service", "timer"):
        text = (DEPLOY / f"{UNIT}.{kind}").read_text()
        text = text.replace("/usr/local/bin/bitnexus", "/bin/true")
        (tmp_path / f"{UNIT}.{kind}").write_text(text)
    command = ["systemd-analyze", "verify", str(tmp_path / f"{UNIT}.timer")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (0, "") == (done.returncode, done.stderr)
