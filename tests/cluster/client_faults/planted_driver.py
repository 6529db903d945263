"""The Python driver with one defect of the client planted again: `planted_driver NAME`."""

import sys
from types import SimpleNamespace

from bitnexus.node.client import accounts, blocking, http, leader, retrying, socket_stream, traffic
from bitnexus.node.protocol.input import uuid7
from tests.cluster.client_faults import python_driver

ONE_PROCESS = SimpleNamespace(getpid=lambda: 1, environ={})


def connections_survive_a_fork():
    blocking.os = retrying.os = ONE_PROCESS


def random_ids_survive_a_fork():
    uuid7.os = ONE_PROCESS
    uuid7._SOURCE._wall_ns = lambda: 0  # the workers draw their ids in the same millisecond


def unusual_server_errors_are_rejections():
    """The defect behind the statuses 520 and 524."""
    usual = frozenset({408, 429, 500, 502, 503, 504, 507})
    for module in list(sys.modules.values()):
        if module.__name__.startswith("bitnexus.node.client") and hasattr(module, "RETRIED"):
            module.RETRIED = usual
    retrying._NOT_PROCESSED |= {520, 524}


def a_signal_repeats_the_send():
    socket_stream._check_origin = lambda _: None


def idle_connections_outlive_a_failure():
    close_idle = http.HttpClient._close_idle
    http.HttpClient._close_idle = lambda pool, origin: pool._is_closed and close_idle(pool, origin)


def a_rejection_in_a_batch_is_always_definite():
    settle, fresh = accounts.BatchOutcomes.settle, SimpleNamespace(may_be_recorded=False)
    accounts.BatchOutcomes.settle = lambda batch, response, _: settle(batch, response, fresh)


def responses_are_not_checked():
    """Only the request id is compared, although an older node returns none."""
    check, anonymous = retrying._check_response, SimpleNamespace(subjects=())
    retrying._check_response = lambda url, _, *rest: check(url, anonymous, *rest)


def an_aborted_call_keeps_its_node():
    retrying.SLOW_S = float("inf")


def readers_never_try_the_leader():
    leader.LeaderFinder.note_response = lambda *_: None
    retrying.SILENCE_S = 60  # on a busy machine, a hedged request would hide the defect


def a_burst_is_sent_at_once():
    traffic.MAX_IN_FLIGHT = 10**6


if __name__ == "__main__":
    globals()[sys.argv[1]]()
    python_driver.main()
