"""`export --uncommitted` includes the blocks whose commit a data directory has not recorded."""

from tests.node.archive_stage import make_folder
from tests.node.cli_stage import run
from tests.storage.membership_chain import MembershipChain


def test_last_blocks_are_exported_with_a_warning(tmp_path):
    member_chain = MembershipChain(3, records=5)
    export = (
        "export",
        "--data-dir",
        make_folder(tmp_path / "node", member_chain.blocks, committed=3),
    )
    result = run(*export, "--uncommitted", "--output", tmp_path / "all.jsonl", "--json")
    assert (5, 6) == (result.document["through"], result.document["lines"])
    assert "warning: the blocks after block 3 may never have been committed\n" == result.stderr
    assert 2 == run(*export, "--uncommitted", "--resume", "--output", tmp_path / "all.jsonl").code
