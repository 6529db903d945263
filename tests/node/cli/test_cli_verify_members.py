"""`bitnexus verify` of chains whose members changed: on disk, told by nodes, and in PostgreSQL."""

import asyncio

import psycopg
import pytest

from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.cli.errors import ExitCode
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from tests.node.archive_stage import make_folder
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.postgres_fixture import database, postgres
from tests.storage.membership_chain import MembershipChain

__all__ = ["database", "postgres"]


@pytest.fixture
def society():
    """Three members, of whom the second was replaced by a fourth."""
    society = MembershipChain(3)
    society.record()
    society.change(ChangeKind.REMOVE, 2)
    society.change(ChangeKind.ADD, 4)
    society.record()
    return society


def node_of(society):
    """A node that tells the society's blocks."""
    node = FakeNode()
    node.cluster_id = society.genesis.hash
    node.blocks = list(society.blocks)
    return node


MEMBERS = "members: n1, n3, n4 (learner); changed in blocks 2 (remove n2), 3 (add n4) of"


def test_the_members_of_a_chain_on_disk_are_shown(tmp_path, society):
    """Who they are at its end, and where that changed."""
    folder = make_folder(tmp_path / "n2", society.blocks, committed=society.tip.index)
    result = run("verify", "--data-dir", folder)
    assert (0, "") == (result.code, result.stderr)
    assert f"{MEMBERS} {folder / 'chain'}" in result.stdout.splitlines()
    assert "BREAK" not in result.stdout


def test_the_members_that_a_node_tells_are_followed(society):
    """The same over HTTP; a break is shown there, too."""
    society.change(ChangeKind.RECOVER, 3, by=3, term=2)
    with serving(node_of(society)) as (url,):
        result = run("verify", "--node", url)
        document = run("verify", "--node", url, "--json").document
    assert (0, "") == (result.code, result.stderr)
    assert f"BREAK AT BLOCK 5 of {url}: at 2025-" in result.stdout
    (verdict,) = document["verdicts"]
    assert ["remove", "add", "recover"] == [change["kind"] for change in verdict["changes"]]


@pytest.mark.postgres
def test_changes_are_compared_in_postgresql(tmp_path, society, database):
    """They are rows as all others; one that was tampered with is named by its block."""

    async def checkpoint():
        cluster_id = society.genesis.hash
        async with await CheckpointStore.connect(database, cluster_id=cluster_id) as store:
            await store.ensure_schema()
            await store.append(society.blocks)

    asyncio.run(checkpoint())
    folder = make_folder(tmp_path / "n2", society.blocks, committed=society.tip.index)
    assert 0 == run("verify", "--data-dir", folder, "--postgres", database).code
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(
            "UPDATE bitnexus.transactions SET user_id = 'eve' WHERE kind = 'membership'"
            " AND block_index = 3"
        )
    result = run("verify", "--data-dir", folder, "--postgres", database)
    assert ExitCode.VERIFY_FAILED == result.code
    assert "PostgreSQL: block 3: " in result.error
