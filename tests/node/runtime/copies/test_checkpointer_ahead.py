"""PostgreSQL has more blocks than the node, because of other writers or a forced recovery."""

import pytest

from bitnexus.node.runtime.copies.checkpointer import ALARM_RETRY_S
from tests.node.runtime.checkpointers import (
    FakeSleep,
    all_of,
    compared,
    copy_all,
    make_checkpointer,
    running,
)
from tests.postgres_fixture import Chain
from tests.support.waiting import until

pytestmark = pytest.mark.postgres


@pytest.mark.asyncio
@pytest.mark.parametrize("own", [0, 1])
async def test_blocks_that_were_lost_raise_the_alarm_at_once(database, own):
    """The node's first new block raises the alarm, before its chain outgrows the lost chain."""
    lost, chain = Chain(seed=8), Chain(seed=9)
    lost.grow(blocks=3)
    await copy_all(make_checkpointer(database, lost))
    chain.grow(blocks=own)
    checkpointer = make_checkpointer(database, chain)
    async with running(checkpointer):
        await until(lambda: checkpointer.checkpointed_index == 3)
        await chain.commit(blocks=1 - own)
        await until(lambda: checkpointer.alarm is not None)
    assert checkpointer.alarm.text.startswith("PostgreSQL differs from the chain at block 3: ")
    assert 0 == checkpointer.rows
    assert all_of(lost) == await compared(database, lost)


@pytest.mark.asyncio
async def test_a_node_that_is_behind_the_others_raises_no_alarm(database):
    """Other nodes have copied blocks that it has not committed yet, and it resumes after them."""
    others, chain, pace = Chain(), Chain(), FakeSleep()
    others.grow(blocks=3)
    await copy_all(make_checkpointer(database, others))
    checkpointer = make_checkpointer(database, chain, pace)
    async with running(checkpointer):
        for _ in range(5):
            await chain.commit(blocks=1)
            await until(lambda: checkpointer.checkpointed_index >= chain.commit_index)
    assert (0, 6) == (checkpointer.errors, checkpointer.rows)
    assert ALARM_RETRY_S not in pace.slept
    assert all_of(chain) == await compared(database, chain)
