"""If most nodes are down, the error has the response of the remaining node."""

import asyncio

import pytest

from bitnexus.node.client.retrying import Attempts, Failure, NodePicker, OutOfTimeError

pytestmark = pytest.mark.asyncio

REFUSED = Failure("connection refused", may_be_recorded=False, is_unreachable=True)
NO_MAJORITY = Failure("no majority", may_be_recorded=True)


def attempts_of(count):
    picker = NodePicker(count, attempt_timeout_s=60)
    picker.silence_s = 0.001
    return Attempts(picker, timeout_s=60)


@pytest.mark.parametrize("running", [0, 1, 2])
async def test_pending_request_survives_retries_of_unreachable_nodes(running):
    attempts, asked, retried = attempts_of(3), [], asyncio.Event()

    async def ask(node):
        asked.append(node)
        if node != running:
            if len(asked) > 10:
                retried.set()
            return REFUSED
        await retried.wait()
        attempts._deadline = 0
        return NO_MAJORITY

    with pytest.raises(OutOfTimeError, match="no majority"):
        await attempts.first_answer(ask)
    assert 1 == asked.count(running)


async def test_response_is_reported_until_its_own_node_becomes_unreachable():
    attempts, reported = attempts_of(2), []
    for failure in (NO_MAJORITY, REFUSED, REFUSED):
        attempts.begin()
        await attempts.prepare_retry(failure)
        reported.append(attempts._why)
    assert ["no majority", "no majority", "connection refused"] == reported


async def test_frozen_and_unreachable_nodes_do_not_delay_the_retry_of_a_responding_node():
    responses = iter([Failure("no leader yet", may_be_recorded=False), "receipt"])

    async def ask(node):
        if node == 0:
            await asyncio.Event().wait()
        return next(responses) if node == 1 else REFUSED

    async with asyncio.timeout(20):
        assert "receipt" == await attempts_of(3).first_answer(ask)
