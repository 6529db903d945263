"""Commands that write, verify and restore a backup repository."""

import shutil
from functools import reduce

import msgspec
import pytest

from bitnexus.consensus.block import assemble_block, tip_after
from bitnexus.node.recovery.repository.repository import open_repository, zstd
from tests.node.archive_stage import NEW_NODE, bytes_of, chain_of, make_folder
from tests.node.cli_stage import run
from tests.storage.membership_chain import MembershipChain

OWN = 15
"""The last block of the survivor."""


def try_backup(node, location):
    return run("backup", "--data-dir", node, "--repository", location, "--json")


def back_up(node, location):
    result = try_backup(node, location)
    assert 0 == result.code, result
    return result.document


def try_restore(location, target, *options):
    return run("node", "init", "--data-dir", target, *NEW_NODE, "--from-backup", location, *options)


def restored(location, target, *options):
    """Restore a repository to a new node, and return that node's encoded blocks."""
    result = try_restore(location, target, *options)
    assert 0 == result.code, result
    return chain_of(target)


def contents(location):
    """Return every object of a repository by name."""
    objects = open_repository(str(location)).objects
    return {name: objects.read(name) for name in objects.names("")}


def other_branch(length):
    """Return a chain that equals the `member_chain` fixture up to block 20."""
    branch = MembershipChain(3)
    for index in range(1, length + 1):
        branch.record(term=1 if index <= 20 else 2)
    return branch


def packed(blocks):
    return zstd.compress(msgspec.msgpack.encode(bytes_of(blocks)))


def forged(blocks):
    return [
        assemble_block(blocks[0].header, blocks[0].signature, blocks[1].transactions),
        *blocks[1:],
    ]


DAMAGE = {
    "missing": lambda _content, _blocks: None,
    "empty": lambda _content, _blocks: b"",
    "truncated": lambda content, _blocks: content[:-1],
    "flipped": lambda content, _blocks: content[:90] + bytes([content[90] ^ 1]) + content[91:],
    "too large": lambda _content, _blocks: zstd.compress(bytes(64 << 20)),
    "no blocks": lambda _content, _blocks: packed([]),
    "misplaced": lambda _content, blocks: packed(blocks[1:]),
    "forged": lambda _content, blocks: packed(forged(blocks)),
}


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
