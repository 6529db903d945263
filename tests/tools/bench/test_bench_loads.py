"""The output of the load programs is parsed correctly, and an error response fails the load."""

import sys

import pytest

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import output_of
from bitnexus.cluster.bench.timings import Timings
from tools.bench.loads import parse_h2load, parse_pgbench

H2LOAD = """\
finished in 1.00s, 4.00 req/s, 1.2KB/s
requests: 4 total, 4 done, {succeeded} succeeded, {failed} failed, {errored} errored, 0 timeout
status codes: 4 2xx, 0 3xx, 0 4xx, 0 5xx
"""
H2LOAD_LOG = "".join(
    f"1795366670000000\t{status}\t{time_us}\n"
    for status, time_us in ((200, 1_000), (200, 4_000), (200, 2_000), (-1, 9), (200, 3_000))
)
PGBENCH = """\
number of transactions actually processed: 3
number of failed transactions: {failed} (0.000%)
latency average = 2.000 ms
tps = 1500.000000 (without initial connection time)
"""
PGBENCH_LOG = """\
0 1 1000 0 1795366670 201616
1 1 3000 0 1795366670 204759
0 2 2000 0 1795366670 209573
"""


def test_h2load_is_read_from_its_log():
    """Only answered requests count, and the percentiles come from their latencies."""
    output = H2LOAD.format(succeeded=4, failed=0, errored=0)

    assert Timings(4, 2.0, 2.0, 4.0) == parse_h2load(output, H2LOAD_LOG, seconds=2)


@pytest.mark.parametrize(("failed", "errored"), [(1, 0), (1, 1)])
def test_a_failed_request_of_h2load_is_an_error(failed, errored):
    output = H2LOAD.format(succeeded=3, failed=failed, errored=errored)

    with pytest.raises(BenchError, match=f"{failed} requests failed, {errored} of them"):
        parse_h2load(output, H2LOAD_LOG, seconds=2)


def test_pgbench_is_read_from_its_log():
    """The rate is pgbench's own, and excludes the time to connect."""
    assert Timings(3, 1500.0, 2.0, 3.0) == parse_pgbench(PGBENCH.format(failed=0), PGBENCH_LOG)


def test_a_failed_transaction_of_pgbench_is_an_error():
    """Output without a count of failures, as when no client connected, is an error too."""
    with pytest.raises(BenchError, match="number of failed transactions: 2"):
        parse_pgbench(PGBENCH.format(failed=2), PGBENCH_LOG)
    with pytest.raises(BenchError, match="duration: 1 s"):
        parse_pgbench("duration: 1 s\n", "")


def test_no_completed_request_is_an_error():
    with pytest.raises(BenchError, match="no request completed"):
        parse_h2load(H2LOAD.format(succeeded=0, failed=0, errored=0), "", seconds=1)


@pytest.mark.asyncio
async def test_failed_program_is_reported_with_its_stderr():
    script = "import sys; sys.exit('no such host')"

    with pytest.raises(BenchError, match=r"python.*: no such host"):
        await output_of(sys.executable, "-c", script)
    assert "fine\n" == await output_of(sys.executable, "-c", "print('fine')")
