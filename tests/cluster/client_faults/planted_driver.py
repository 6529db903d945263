"""The Python driver with one defect of the client planted again: `planted_driver NAME`."""

import sys
from contextlib import suppress
from types import SimpleNamespace

from bitnexus import RejectedError
from bitnexus.node.client import blocking
from bitnexus.node.client.calls import writes
from bitnexus.node.client.policy import failover, messages, outcomes
from bitnexus.node.client.transport import asyncio_driver, blocking_driver, http11, http_transport
from bitnexus.node.protocol.input import uuid7
from tests.cluster.client_faults import python_driver

ONE_PROCESS = SimpleNamespace(getpid=lambda: 1, environ={})


def connections_survive_a_fork():
    blocking.os = ONE_PROCESS


def random_ids_survive_a_fork():
    uuid7.os = ONE_PROCESS
    uuid7._SOURCE._wall_ns = lambda: 0  # the workers draw their ids in the same millisecond


def unusual_server_errors_are_rejections():
    """The defect behind the statuses 520 and 524."""
    usual = frozenset({408, 429, 500, 502, 503, 504, 507})
    for module in list(sys.modules.values()):
        if module.__name__.startswith("bitnexus.node.client") and hasattr(module, "RETRIED"):
            module.RETRIED = usual
    outcomes._NOT_PROCESSED |= {520, 524}


def a_signal_repeats_the_send():
    write = blocking_driver._SocketStream.write

    def write_or_try_again(stream, data):
        with suppress(BlockingIOError):
            write(stream, data)

    blocking_driver._SocketStream.write = write_or_try_again


def idle_connections_outlive_a_failure():
    close_idle = http11.Pool.close_idle
    http11.Pool.close_idle = lambda pool, *which: pool.is_closed and close_idle(pool, *which)


def a_rejection_in_a_batch_is_always_definite():
    write_error, fresh = outcomes.write_error, SimpleNamespace(may_be_recorded=False)

    def ignore_earlier_attempts(call, identifier, error):
        return write_error(fresh if isinstance(error, RejectedError) else call, identifier, error)

    outcomes.write_error = ignore_earlier_attempts


def the_error_of_a_batch_describes_every_item():
    outcomes._lists_outcomes = lambda _: False
    outcomes._NOT_RECORDED |= {"partial-batch"}


def a_failed_batch_is_unreadable():
    writes._transfers_in = lambda response: (
        outcomes.decode_body(response, writes._Transfers).results
    )


def responses_are_not_checked():
    """Only the request id is compared, although an older node returns none."""
    anonymous = SimpleNamespace(subjects=())
    http_transport.is_expected = lambda response, _, sent: messages.is_expected(
        response, anonymous, sent
    )


def an_aborted_call_keeps_its_node():
    failover.WASTED_S = float("inf")


def the_preferred_node_is_ignored():
    failover.Nodes.responded = lambda *_, **__: None
    failover.SILENCE_S = 60  # on a busy machine, a hedged request would hide the defect


def a_burst_is_sent_at_once():
    asyncio_driver.MAX_IN_FLIGHT = 10**6


if __name__ == "__main__":
    globals()[sys.argv[1]]()
    python_driver.main()
