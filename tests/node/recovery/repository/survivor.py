"""The last member of a cluster, which a forced recovery rolls forward from a repository."""

import shutil
from functools import reduce

import pytest

from bitnexus.consensus.block import tip_after
from bitnexus.node.recovery.repository.repository import open_repository
from tests.node.archive_stage import chain_of, make_folder
from tests.node.cli_stage import run
from tests.node.recovery.repository.stage import back_up

OWN = 15
"""The last block of the survivor."""


class Survivor:
    def __init__(self, base, blocks):
        self.base, self.repository = base, base / "backups"
        self.folder = make_folder(base / "survivor", blocks, committed=len(blocks) - 3)
        with (self.folder / "node.toml").open("a") as file:
            file.write('backup_repository = "../backups"\n')

    def back_up(self, blocks):
        node = make_folder(self.base / "other", blocks, committed=len(blocks) - 1)
        back_up(node, self.repository)
        shutil.rmtree(node)
        return sorted(open_repository(str(self.repository)).starts())

    def recover(self, *options):
        return run("node", "recover", "--unsafe", "--data-dir", self.folder, *options)

    def refusal(self, *options):
        before, result = chain_of(self.folder), self.recover("--yes", *options)
        assert before == chain_of(self.folder)
        return result.code, result.stderr


@pytest.fixture(autouse=True)
def no_member_responds(monkeypatch):
    monkeypatch.setattr("bitnexus.cluster.recovery.procedure.responding_members", lambda *_: ())


@pytest.fixture
def survivor(tmp_path, member_chain):
    return Survivor(tmp_path, member_chain.blocks[: OWN + 1])


def branch(member_chain, kinds):
    """Return blocks 0 to OWN and further blocks: `e` is empty, and `t` has a transaction."""
    del member_chain.blocks[OWN + 1 :]
    member_chain.tip = reduce(tip_after, member_chain.blocks, None)
    for kind in kinds:
        member_chain.seal() if kind == "e" else member_chain.record()
    return list(member_chain.blocks)
