"""A node that needs a missing block to start: which peers it asks, and for how long."""

import asyncio
import os
import signal
from contextlib import AsyncExitStack, closing
from random import Random

import msgspec
import pytest
import structlog

from bitnexus.cluster.errors import ExitCode, exit_code_of
from bitnexus.cluster.offline.force_recovery import plan_recovery, recover
from bitnexus.consensus.block import Sealer
from bitnexus.consensus.membership.changes import Change, ChangeKind, Membership, change_transaction
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import genesis_block
from bitnexus.consensus.ready import HardState
from bitnexus.node.config import LOCK_FILE
from bitnexus.node.index.process_handle import Indexer
from bitnexus.node.protocol.outcomes import LostChainError, NodeFailedError
from bitnexus.node.recovery.bootstrap import (
    JOIN_FILE,
    Invitation,
    dump_invitation,
    load_bootstrap,
    open_chain,
)
from bitnexus.node.recovery.startup_repair import at_start
from bitnexus.node.runtime.node import Node
from bitnexus.node.runtime.parts import peers
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.storage.chain.store import ChainStore
from tests.node.real_nodes import cluster_folders, start_all
from tests.node.recovery.startup_repair.stage import DEADLINE_S, damage, record, written
from tests.storage.builders import make_transaction, start_python
from tests.storage.chain_folder import damage_headers

_RUN = """
import sys
from bitnexus.cluster.cli.app import app
from bitnexus.node.recovery.startup_repair import at_start

at_start.LOG_INTERVAL_S = 0.0
app(args=["node", "run", "--data-dir", sys.argv[1]])
"""


class AskedError(Exception):
    """Raised instead of opening a socket, with the incarnation or the peer addresses."""


class FakeTransport:
    """A transport that stops the startup once it receives the peer addresses."""

    def __init__(self, *, bind, **_others):
        self._bind = bind

    def send(self, *_message):
        """Drop the message."""
        return False

    def set_peers(self, peers, *former):
        """Report the peers to the test."""
        raise AskedError(self._bind, peers, *former)


def seal_on(chain, config, transaction=None):
    """Append a block that this node sealed and no other node has."""
    tip = chain.tip(chain.last_index)
    random = Random(tip.index)
    sealer = Sealer(load_bootstrap(config).identity.signing_key, chain.cluster_id, random)
    transactions = [transaction or make_transaction(random)]
    block = sealer.seal(tip, term=tip.term, transactions=transactions, wall_us=0)
    chain.save(hard_state=None, truncate_from=None, blocks=[block])
    return block


@pytest.mark.asyncio
@pytest.mark.parametrize("is_invited", [True, False])
async def test_recovered_node_requests_blocks_in_its_new_incarnation(
    tmp_path, monkeypatch, *, is_invited
):
    """No peer would respond in the incarnation of its invitation or of genesis.

    This also holds if the damaged block is the block that started the new incarnation.
    """

    def refuse(*, cluster_id, **_others):
        raise AskedError(cluster_id)

    (config, _), _ = written(tmp_path, 2, 3)
    bootstrap = load_bootstrap(config)
    with closing(ChainStore.open(config.chain_dir)) as chain:
        invitation = Invitation(chain.cluster_id, chain.last_index, bootstrap.genesis.members)
        if is_invited:
            (config.data_dir / JOIN_FILE).write_text(dump_invitation(invitation))
        seal_on(chain, config)
        begun = recover(chain, bootstrap.identity, plan_recovery(chain, bootstrap.identity))
        seal_on(chain, config)
    damage(config, "bodies", [begun.index])
    monkeypatch.setattr(at_start, "Transport", refuse)
    with pytest.raises(AskedError) as asked:
        await Node(config).start()
    assert (begun.hash,) == asked.value.args


def moved(member):
    """Return the same member at another loopback address."""
    return msgspec.structs.replace(member, peer=member.peer.replace("127.0.0.1", "127.0.0.2"))


def moved_and_damaged(base, name):
    """Create one of three nodes, with node2 moved and a damaged last block."""
    config = cluster_folders(base, 3)[0]
    genesis = load_bootstrap(config).genesis
    move = Change(ChangeKind.MOVE, moved(genesis.members[1]))
    raw = change_transaction(move, Membership.of_genesis(genesis), change_id=bytes(16))
    with closing(open_chain(config, genesis_block(genesis))) as chain:
        seal_on(chain, config, raw)
        seal_on(chain, config)
        chain.save(hard_state=HardState(1, None, 2), truncate_from=None, blocks=[])
        last = seal_on(chain, config)
    if name == "bodies":
        damage(config, name, [last.index])
    else:
        damage_headers(config.chain_dir, [last.index])
    return config


@pytest.mark.asyncio
@pytest.mark.parametrize(("name", "index"), [("bodies", 9), ("headers", 9), ("headers", 1)])
async def test_join_file_counts_until_the_chain_catches_up(tmp_path, monkeypatch, name, index):
    """`node rejoin` writes that file, and a chain without its last header yields only genesis."""
    config = moved_and_damaged(tmp_path, name)
    bootstrap = load_bootstrap(config)
    own, *others = map(moved, bootstrap.genesis.members)
    invitation = Invitation(genesis_block(bootstrap.genesis).hash, index, (own, *others))
    (config.data_dir / JOIN_FILE).write_text(dump_invitation(invitation))
    monkeypatch.setattr(at_start, "Transport", FakeTransport)
    with pytest.raises(AskedError) as asked:
        await Node(config).start()
    assert (own.peer, {one.public_key: one.peer for one in others}) == asked.value.args[:2]


@pytest.mark.asyncio
async def test_moved_member_is_also_sought_at_its_old_address(tmp_path, monkeypatch):
    """The member may not have been restarted yet."""
    config = moved_and_damaged(tmp_path, "bodies")
    own, second, third = load_bootstrap(config).genesis.members
    monkeypatch.setattr(at_start, "Transport", FakeTransport)
    with pytest.raises(AskedError) as asked:
        await Node(config).start()
    peers = {second.public_key: moved(second).peer, third.public_key: third.peer}
    assert (own.peer, peers, {second.public_key: [second.peer]}) == asked.value.args


@pytest.mark.asyncio
async def test_removed_member_is_asked_until_the_removal_commits(tmp_path, monkeypatch):
    """The removal may exist only on this node, and the removed member may be the only peer."""
    config = cluster_folders(tmp_path, 3)[0]
    genesis = load_bootstrap(config).genesis
    _, second, third = genesis.members
    removal = Change(ChangeKind.REMOVE, third)
    raw = change_transaction(removal, Membership.of_genesis(genesis), change_id=bytes(16))
    with closing(open_chain(config, genesis_block(genesis))) as chain:
        damaged = seal_on(chain, config)
        seal_on(chain, config, raw)
    damage(config, "bodies", [damaged.index])
    monkeypatch.setattr(at_start, "Transport", FakeTransport)
    with pytest.raises(AskedError) as asked:
        await Node(config).start()
    assert {one.public_key: one.peer for one in (second, third)} == asked.value.args[1]


@pytest.mark.asyncio
@pytest.mark.parametrize("is_damaged", [True, False])
async def test_forced_recovery_outdates_the_join_file(tmp_path, monkeypatch, *, is_damaged):
    """The recovered chain has diverged and the node has moved, however long the old chain was."""
    config = cluster_folders(tmp_path, 3)[0]
    bootstrap = load_bootstrap(config)
    genesis = genesis_block(bootstrap.genesis)
    invitation = Invitation(genesis.hash, 100, bootstrap.genesis.members)
    (config.data_dir / JOIN_FILE).write_text(dump_invitation(invitation))
    with closing(open_chain(config, genesis)) as chain:
        begun = recover(chain, bootstrap.identity, plan_recovery(chain, bootstrap.identity))
        own = moved(bootstrap.genesis.members[0])
        alone = Roster(genesis, [begun]).latest
        move = change_transaction(Change(ChangeKind.MOVE, own), alone, change_id=bytes(16))
        last = seal_on(chain, config, move)
        state = HardState(last.term, own.public_key, last.index)
        chain.save(hard_state=state, truncate_from=None, blocks=[])
    if is_damaged:
        damage(config, "bodies", [begun.index])
    monkeypatch.setattr(at_start if is_damaged else peers, "Transport", FakeTransport)
    with pytest.raises(AskedError) as asked:
        await Node(config).start()
    assert own.peer == asked.value.args[0]


async def damaged_single_node(tmp_path):
    """Return the only member of a cluster, which cannot start because its last block is damaged."""
    (config,), _ = written(tmp_path, 1, 3)
    with closing(ChainStore.open(config.chain_dir)) as chain:
        last = seal_on(chain, config)
    damage(config, "bodies", [last.index])
    return config


async def expect_end_of_start(config, waits):
    """Stop a node whose startup is waiting, and check that it fails and leaves nothing open."""
    node = Node(config)
    start = asyncio.create_task(node.start())
    await asyncio.wait_for(waits.wait(), DEADLINE_S)
    await asyncio.wait_for(node.stop(), 5)
    with pytest.raises(NodeFailedError, match="stopped during startup"):
        await start
    with DirectoryLock(config.data_dir / LOCK_FILE):
        pass


@pytest.mark.asyncio
async def test_a_node_that_waits_for_blocks_can_be_stopped(tmp_path, monkeypatch):
    """The blocks may never arrive, and a single node can only be restored from a backup."""
    waits = asyncio.Event()

    def note(_logger, _method, event):
        if event["event"] == "waits_for_blocks" and "--from-backup" in event["advice"]:
            waits.set()
        raise structlog.DropEvent

    monkeypatch.setattr(at_start, "_log", structlog.wrap_logger(None, processors=[note]))
    monkeypatch.setattr(at_start, "LOG_INTERVAL_S", 0.0)
    await expect_end_of_start(await damaged_single_node(tmp_path), waits)


@pytest.mark.asyncio
async def test_node_that_rebuilds_its_index_can_be_stopped(tmp_path, monkeypatch):
    """A rebuild can take hours, and the next start resumes it."""
    waits, catch_up = asyncio.Event(), Indexer.catch_up

    async def take_hours(indexer, index):
        if not waits.is_set():
            assert indexer.process_id is not None
            os.kill(indexer.process_id, signal.SIGSTOP)
            waits.set()
        await catch_up(indexer, index)

    monkeypatch.setattr(Indexer, "catch_up", take_hours)
    await expect_end_of_start(cluster_folders(tmp_path, 1)[0], waits)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_there", [True, False], ids=["empty", "missing"])
async def test_a_chain_of_which_no_page_is_left_is_lost(tmp_path, *, is_there):
    """The member's durable state is lost too, so the error names the recovery commands."""
    (config,), _ = written(tmp_path, 1, 1)
    file = config.chain_dir / "data.mdb"
    file.unlink()
    if is_there:
        file.touch()
    with pytest.raises(LostChainError, match=f"member replace {config.name}") as lost:
        await Node(config).start()
    assert ExitCode.LOST_CHAIN is exit_code_of(lost.value)


@pytest.mark.asyncio
async def test_one_signal_ends_a_process_that_waits_for_blocks(tmp_path):
    """The process shuts down cleanly with exit code 0, as a running node does."""
    config = await damaged_single_node(tmp_path)
    (config.data_dir / "node.toml").write_text(f'name = "{config.name}"\nhttp_port = 0\n')
    with start_python(_RUN, str(config.data_dir)) as process:
        try:
            assert any("waits_for_blocks" in line for line in process.stderr)
            process.send_signal(signal.SIGTERM)
            _, said = process.communicate(timeout=DEADLINE_S)
        finally:
            process.kill()
    assert 0 == process.returncode
    assert "node_stopped" in said


async def expect_others_chain(late, other, last, lost):
    """Check that the node has caught up with the others' blocks and dropped its own block."""
    await late.wait_applied(last, timeout_s=DEADLINE_S)
    for index in range(last + 1):
        assert await other.block(index) == await late.block(index)
    assert lost != await late.block(lost.index)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("name", "neighbours"),
    [
        pytest.param("bodies", 0, id="body", marks=pytest.mark.thorough),
        pytest.param("headers", 0, id="header", marks=pytest.mark.thorough),
        pytest.param("headers", 2, id="headers of committed ones too"),
    ],
)
async def test_damaged_uncommitted_block_is_replaced_by_the_committed_block(
    tmp_path, name, neighbours
):
    """No peer will ever have the damaged block, because the others committed another block."""
    configs, _ = written(tmp_path, 3, 3)
    with closing(ChainStore.open(configs[0].chain_dir)) as chain:
        lost = seal_on(chain, configs[0])
    if name == "bodies":
        damage(configs[0], name, [lost.index])
    else:
        damage_headers(configs[0].chain_dir, range(lost.index - neighbours, lost.index + 1))
    async with AsyncExitStack() as stack:
        others = await start_all(stack, configs[1:])
        indexes = await record(others[0], 3)
        assert lost.index <= indexes[-1]
        late = Node(configs[0])
        async with asyncio.timeout(DEADLINE_S):
            await stack.enter_async_context(late)
            await expect_others_chain(late, others[0], indexes[-1], lost)


@pytest.mark.asyncio
async def test_a_damaged_header_waits_until_something_is_committed_in_its_place(
    tmp_path, monkeypatch
):
    """While the others are idle the block could still commit, and the log explains the wait."""
    waits = asyncio.Queue()

    def note(_logger, _method, event):
        if event["event"] == "waits_for_blocks":
            waits.put_nowait(event)
        raise structlog.DropEvent

    configs, _ = written(tmp_path, 3, 3)
    with closing(ChainStore.open(configs[0].chain_dir)) as chain:
        lost = [seal_on(chain, configs[0]) for _ in range(9)][-1]
    damage_headers(configs[0].chain_dir, [lost.index])
    monkeypatch.setattr(at_start, "_log", structlog.wrap_logger(None, processors=[note]))
    monkeypatch.setattr(at_start, "LOG_INTERVAL_S", 0.0)
    async with AsyncExitStack() as stack:
        others = await start_all(stack, configs[1:])
        await record(others[0], 1)
        late = Node(configs[0])
        start = asyncio.create_task(stack.enter_async_context(late))
        async with asyncio.timeout(DEADLINE_S):
            while not (event := await waits.get())["others_committed"]:
                pass
            assert ([lost.index], True) == (event["blocks"], event["others_committed"] < lost.index)
            assert "once the other members commit a block at its index" in event["advice"]
            assert not start.done()
            indexes = await record(others[0], 9)
            await start
            await expect_others_chain(late, others[0], indexes[-1], lost)
