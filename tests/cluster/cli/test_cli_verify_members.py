"""`bitnexus verify` of chains with membership changes: on disk, over HTTP and in PostgreSQL."""

import asyncio

import psycopg
import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from tests.node.archive_stage import make_folder
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.storage.membership_chain import MembershipChain


@pytest.fixture
def member_chain():
    """Three members, of whom the second was replaced by a fourth."""
    member_chain = MembershipChain(3)
    member_chain.record()
    member_chain.change(ChangeKind.REMOVE, 2)
    member_chain.change(ChangeKind.ADD, 4)
    member_chain.record()
    return member_chain


def node_of(member_chain):
    """Return a node that serves the chain's blocks."""
    node = FakeNode()
    node.cluster_id = member_chain.genesis.hash
    node.blocks = list(member_chain.blocks)
    return node


MEMBERS = "members: n1, n3, n4 (learner); changed in blocks 2 (remove n2), 3 (add n4) of"


def test_the_members_of_a_chain_on_disk_are_shown(tmp_path, member_chain):
    folder = make_folder(tmp_path / "n2", member_chain.blocks, committed=member_chain.tip.index)
    result = run("verify", "--data-dir", folder)
    assert (0, "") == (result.code, result.stderr)
    assert f"{MEMBERS} {folder / 'chain'}" in result.stdout.splitlines()
    assert "BREAK" not in result.stdout


def test_the_members_of_a_served_chain_are_shown(member_chain):
    """The members and a forced recovery are shown for a chain that is read over HTTP."""
    member_chain.change(ChangeKind.RECOVER, 3, by=3, term=2)
    with serving(node_of(member_chain)) as (url,):
        result = run("verify", "--node", url)
        document = run("verify", "--node", url, "--json").document
    assert (0, "") == (result.code, result.stderr)
    assert f"BREAK AT BLOCK 5 of {url}: at 2025-" in result.stdout
    (verdict,) = document["verdicts"]
    assert ["remove", "add", "recover"] == [change["kind"] for change in verdict["changes"]]


@pytest.mark.postgres
def test_changes_are_compared_in_postgresql(tmp_path, member_chain, database):
    """Changes are ordinary rows, and a tampered row is reported by its block."""

    async def checkpoint():
        cluster_id = member_chain.genesis.hash
        async with await CheckpointStore.connect(database, cluster_id=cluster_id) as store:
            await store.ensure_schema()
            await store.append(member_chain.blocks)

    asyncio.run(checkpoint())
    folder = make_folder(tmp_path / "n2", member_chain.blocks, committed=member_chain.tip.index)
    assert 0 == run("verify", "--data-dir", folder, "--postgres", database).code
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(
            "UPDATE bitnexus.transactions SET user_id = 'eve' WHERE kind = 'membership'"
            " AND block_index = 3"
        )
    result = run("verify", "--data-dir", folder, "--postgres", database)
    assert ExitCode.VERIFY_FAILED == result.code
    assert "PostgreSQL: block 3: " in result.error
