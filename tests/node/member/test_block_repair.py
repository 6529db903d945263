"""Requesting a damaged block from peers, validating the reply, and retrying after a pause."""

from random import Random

import msgspec
import pytest

from bitnexus.consensus.block import assemble_block
from bitnexus.consensus.messages import BlocksReply, RepairRequest
from bitnexus.node.member.block_repair import (
    ANSWER_TIMEOUT_US,
    FIRST_PAUSE_US,
    LONGEST_PAUSE_US,
    MAX_ASKED,
    BlockRepair,
    Reread,
)
from tests.storage.builders import Author

ONE, TWO = bytes([1]) * 32, bytes([2]) * 32
PEERS = frozenset({ONE, TWO})
LAST = 9


@pytest.fixture
def blocks():
    author = Author()
    return [author.genesis, *author.blocks(LAST)]


def repair_of(blocks, *, held=None):
    """Return the repair of a chain with known hashes, where `held` is still in memory."""
    return BlockRepair(
        expected_hash=lambda index: blocks[index].hash,
        held=lambda index: held if held is not None and held.index == index else None,
        random=Random(1),
    )


def reply(*blocks, first):
    return BlocksReply(1, first, LAST, tuple(block.encode() for block in blocks))


def test_block_is_requested_by_hash_and_restored(blocks):
    repair = repair_of(blocks)
    assert repair.note(5, "rot")
    assert not repair.note(5, "rot"), "that is no news"
    ((target, request),) = repair.step(0, PEERS, last_index=LAST)
    assert RepairRequest(5, blocks[5].hash) == request
    assert [] == repair.step(1, PEERS, last_index=LAST)
    assert "cannot read block 5" in str(repair.alarm(()))

    assert repair.arrived(target, reply(blocks[5], first=5), 1)
    assert (blocks[5],) == repair.take_repairs()
    assert () == repair.take_repairs()
    assert [5] == repair.damaged
    repair.written(5, is_repaired=True)
    assert ([], None, 1, 1) == (
        repair.damaged,
        repair.alarm(()),
        repair.found,
        repair.repaired,
    )


def test_late_reply_repairs_the_block(blocks):
    repair = repair_of(blocks)
    repair.note(5, "rot")
    ((target, _),) = repair.step(0, PEERS, last_index=LAST)
    repair.step(ANSWER_TIMEOUT_US, PEERS, last_index=LAST)
    repair.arrived(target, reply(blocks[5], first=5), 1)
    assert (blocks[5],) == repair.take_repairs()


@pytest.mark.parametrize("down", [ONE, TWO], ids=["first", "second"])
def test_a_member_that_is_down_delays_only_the_first_of_several_repairs(blocks, down):
    repair, now_us = repair_of(blocks), 0
    for index in range(LAST, 0, -1):
        repair.note(index, "rot")
        while (target := repair.step(now_us, PEERS, last_index=LAST)[0][0]) == down:
            now_us += ANSWER_TIMEOUT_US
        repair.arrived(target, reply(blocks[index], first=index), now_us)
        repair.written(index, is_repaired=True)
    assert now_us <= ANSWER_TIMEOUT_US


@pytest.mark.parametrize(("supplied", "repeated"), [(3, []), (5, [3])])
def test_a_copy_extends_only_the_timeouts_of_later_requests(blocks, supplied, repeated):
    """A later reply may be queued behind the copy, but an earlier reply is lost."""
    repair = repair_of(blocks)
    for now_us, index in enumerate((3, 5)):
        repair.note(index, "rot")
        repair.step(now_us, {ONE}, last_index=LAST)
    repair.arrived(ONE, reply(blocks[supplied], first=supplied), ANSWER_TIMEOUT_US - 1)
    requests = repair.step(ANSWER_TIMEOUT_US + 1, PEERS, last_index=LAST)
    assert repeated == [request.index for _, request in requests]


def test_an_unsolicited_copy_extends_no_timeout(blocks):
    repair = repair_of(blocks)
    repair.note(3, "rot")
    repair.step(0, {ONE}, last_index=LAST)
    repair.note(5, "rot")
    repair.arrived(ONE, reply(blocks[5], first=5), ANSWER_TIMEOUT_US - 1)
    requests = repair.step(ANSWER_TIMEOUT_US, PEERS, last_index=LAST)
    assert [(TWO, RepairRequest(3, blocks[3].hash))] == requests


def test_a_supplier_does_not_get_all_concurrent_requests(blocks):
    """Another member may be faster."""
    repair = repair_of(blocks)
    repair.note(LAST, "rot")
    repair.step(0, {ONE}, last_index=LAST)
    repair.arrived(ONE, reply(blocks[LAST], first=LAST), 1)
    for index in range(1, MAX_ASKED + 1):
        repair.note(index, "rot")
    assert PEERS == {target for target, _ in repair.step(1, PEERS, last_index=LAST)}


def test_block_in_memory_is_repaired_without_a_peer(blocks):
    repair = repair_of(blocks, held=blocks[5])
    repair.note(5, "rot")
    assert [] == repair.step(0, PEERS, last_index=LAST)
    assert (blocks[5],) == repair.take_repairs()


def test_only_the_identical_block_is_accepted(blocks):
    """After a wrong block, body or signature, or garbage, the next member is asked."""
    right = blocks[5]
    other = Author(seed=9, genesis=blocks[0]).blocks(LAST)[4]
    unsigned = assemble_block(right.header, bytes(64), right.transactions)
    emptied = msgspec.msgpack.decode(right.encode())
    emptied[-1] = b"\x90"
    for raw in (other.encode(), unsigned.encode(), msgspec.msgpack.encode(emptied), b"garbage"):
        repair = repair_of(blocks)
        repair.note(5, "rot")
        ((first, _),) = repair.step(0, PEERS, last_index=LAST)
        assert repair.arrived(first, BlocksReply(1, 5, LAST, (raw,)), 1)
        assert () == repair.take_repairs()
        ((second, _),) = repair.step(1, PEERS, last_index=LAST)
        assert {ONE, TWO} == {first, second}
        assert repair.arrived(second, reply(right, first=5), 1)
        assert (right,) == repair.take_repairs()


def test_unsolicited_replies_are_not_used_for_repair(blocks):
    """They may belong to catch-up, or come from a member that was not asked."""
    repair = repair_of(blocks)
    repair.note(5, "rot")
    ((target, _),) = repair.step(0, PEERS, last_index=LAST)
    (stranger,) = PEERS - {target}
    assert not repair.arrived(stranger, reply(blocks[5], first=5), 1)
    assert not repair.arrived(target, reply(blocks[6], first=6), 1)


def test_block_that_no_peer_has_is_named_and_requested_again(blocks):
    """After a failed round, the alarm names the block and the peers, and the retries continue."""
    repair = repair_of(blocks)
    repair.note(5, "rot")
    now_us, asked = 0, []
    for _ in range(4):
        for _ in PEERS:
            ((target, _),) = repair.step(now_us, PEERS, last_index=LAST)
            asked.append(target)
            now_us += ANSWER_TIMEOUT_US
        assert [] == repair.step(now_us, PEERS, last_index=LAST)
        assert [5] == repair.missed
        now_us += FIRST_PAUSE_US << 4
    assert {ONE: 4, TWO: 4} == {peer: asked.count(peer) for peer in PEERS}
    alarm = str(repair.alarm(("node2", "node3")))
    assert "no intact copy of block 5" in alarm
    assert "node2, node3" in alarm
    assert (Reread(5),) * 4 == repair.take_repairs(), "its own copy, once in each round"
    assert repair.offer(blocks[5]), "it comes from elsewhere"
    assert (blocks[5],) == repair.take_repairs()


def test_only_member_rereads_its_own_copy(blocks):
    """It has no peer, so it rereads the block immediately and after each pause."""
    repair = repair_of(blocks)
    repair.note(5, "the disk did not answer")
    for now_us in (0, FIRST_PAUSE_US, 3 * FIRST_PAUSE_US):
        assert [] == repair.step(now_us, frozenset(), last_index=LAST)
        assert (Reread(5),) == repair.take_repairs()
        assert [] == repair.step(now_us + 1, frozenset(), last_index=LAST)
        assert () == repair.take_repairs()


def test_concurrent_repair_requests_are_bounded(blocks):
    """Normal work has priority, however many blocks are damaged."""
    repair = repair_of(blocks)
    for index in range(1, LAST + 1):
        repair.note(index, "rot")
    assert MAX_ASKED == len(repair.step(0, PEERS, last_index=LAST))


def test_truncated_block_is_not_requested(blocks):
    repair = repair_of(blocks)
    repair.note(5, "rot")
    assert [] == repair.step(0, PEERS, last_index=4)
    assert [] == repair.damaged


def test_repair_is_retried_after_a_full_disk(blocks):
    repair = repair_of(blocks)
    repair.note(5, "rot")
    ((target, _),) = repair.step(0, PEERS, last_index=LAST)
    assert repair.arrived(target, reply(blocks[5], first=5), 1)
    assert (blocks[5],) == repair.take_repairs()
    repair.unwritten(5, 1)
    repair.unwritten(6, 1)
    assert [] == repair.step(LONGEST_PAUSE_US, PEERS, last_index=LAST)
    ((_, request),) = repair.step(LONGEST_PAUSE_US + 1, PEERS, last_index=LAST)
    assert RepairRequest(5, blocks[5].hash) == request


def test_repaired_block_ends_the_pause_of_the_other_blocks(blocks):
    repair = repair_of(blocks)
    repair.note(5, "rot")
    assert [] == repair.step(0, frozenset(), last_index=LAST)
    assert [] == repair.step(1, PEERS, last_index=LAST)
    repair.note(6, "rot")
    repair.written(6, is_repaired=True)
    assert 1 == len(repair.step(2, PEERS, last_index=LAST))
    assert [5] == repair.missed, "the alarm stays until the block is repaired"


def test_blocks_without_a_copy_do_not_use_all_requests(blocks):
    """Each block gets a round before any block gets its second round, also after a reset."""
    repair = repair_of(blocks)
    for index in range(1, 2 * MAX_ASKED + 1):
        repair.note(index, "rot")
    requests = []
    for now_us in (0, ANSWER_TIMEOUT_US):
        requests += repair.step(now_us, {ONE}, last_index=LAST)
    for now_us in (2 * ANSWER_TIMEOUT_US, 3 * ANSWER_TIMEOUT_US):
        repair.reset_backoff()
        requests += repair.step(now_us, {ONE}, last_index=LAST)
    indexes = [request.index for _, request in requests]
    assert repair.damaged == sorted(indexes[: 2 * MAX_ASKED])
    assert indexes[: 2 * MAX_ASKED] == indexes[2 * MAX_ASKED :]


@pytest.mark.parametrize("index", [1, LAST])
def test_newly_found_block_is_requested_before_the_waiting_blocks(blocks, index):
    """A payment may be waiting for it."""
    repair = repair_of(blocks)
    for waiting in range(2, LAST):
        repair.note(waiting, "rot")
    repair.step(0, PEERS, last_index=LAST)
    repair.note(index, "rot")
    (_, first), *_ = repair.step(ANSWER_TIMEOUT_US, PEERS, last_index=LAST)
    assert index == first.index
