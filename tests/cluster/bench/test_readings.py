"""Parsing the output of other programs and the kernel: wrk, /proc, HTTP responses, metrics."""

import os
import sys
import time
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from bitnexus.cluster.bench import run
from bitnexus.cluster.bench.connection import Response, make_post, split_response
from bitnexus.cluster.bench.figures import COPY_WORKLOADS, BenchError, Measure, Workload
from bitnexus.cluster.bench.machine import describe_machine, describe_versions, find_file_system
from bitnexus.cluster.bench.plan import LEDGER, Plan, Recorder, merge
from bitnexus.cluster.bench.processes import (
    cpu_s,
    is_idle,
    main_thread_cpu_s,
    output_of,
    own_memory_mib,
    parse_cpu_ticks,
    with_children,
)
from bitnexus.cluster.bench.stage import parse_metrics
from bitnexus.cluster.bench.timings import Timings, percentile, poisson
from bitnexus.cluster.bench.wrk import parse_output

WRK = """\
Running 1s test @ http://127.0.0.1:36051/
  1 threads and 64 connections
  Thread Stats   Avg      Stdev     Max   +/- Stdev
    Latency     9.61ms    4.15ms  52.53ms   92.09%
    Req/Sec     6.85k   817.60     8.00k    70.00%
  Latency Distribution
     50%  850.00us
     75%   10.06ms
     90%   12.77ms
     99%    1.02s
  6814 requests in 1.00s, 2.52MB read
{trouble}Requests/sec:   6806.12
Transfer/sec:      2.52MB
"""


def test_wrk_is_read() -> None:
    """The rate, the request count, and latencies in any unit are parsed."""
    load = parse_output(WRK.format(trouble=""))

    assert Timings(count=6814, per_s=6806.12, p50_ms=0.85, p99_ms=1020.0) == load


@pytest.mark.parametrize(
    "trouble",
    ["  Non-2xx or 3xx responses: 7\n", "  Socket errors: connect 0, read 3, write 0, timeout 0\n"],
)
def test_load_with_errors_is_rejected(trouble: str) -> None:
    """Refusals are fast, and must not count as work."""
    with pytest.raises(BenchError, match=r"7|read 3"):
        parse_output(WRK.format(trouble=trouble))


def test_missing_output_of_wrk_is_named() -> None:
    with pytest.raises(BenchError, match="does not match"):
        parse_output("wrk 9.9")


@pytest.mark.asyncio
async def test_workloads_that_need_wrk_are_skipped_with_a_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The run continues with the next workload, which needs no wrk."""
    monkeypatch.setenv("PATH", str(tmp_path))
    plan = Plan(seconds=0.01, rounds=1, workloads=frozenset({Workload.SINGLE_64, Workload.BATCHED}))
    result = await run.measure(plan, report=lambda _line: None)

    assert {Workload.BATCHED} == {one.workload for one in result.figures}
    (skipped,) = result.skipped
    assert "64 clients, single submits" == skipped.what
    assert "apt-get install wrk" in skipped.why


def test_every_workload_is_measured_in_exactly_one_place() -> None:
    places = [*run._ON_THREE_NODES, {Workload.FAILOVER}, COPY_WORKLOADS]

    assert frozenset(Workload) == frozenset().union(*places)
    assert len(Workload) == sum(len(place) for place in places)


@pytest.mark.asyncio
async def test_failed_program_is_reported_with_its_output() -> None:
    with pytest.raises(BenchError, match="ZeroDivisionError"):
        await output_of(sys.executable, "-c", "1 / 0")


def test_cpu_time_is_parsed_for_any_process_name() -> None:
    """A process name may contain any characters, and the time of exited children counts too."""
    fields = "S 1 1 1 0 -1 4194560 100 0 0 0 250 50 9 9 20 0 1 0 5 5 5".split()

    assert 318 == parse_cpu_ticks(f"7 (a) b (c) {' '.join(fields)}", slice(11, 15))


def test_cpu_time_is_not_rounded_to_ticks():
    pid = os.getpid()
    assert time.thread_time() - 1e-6 <= main_thread_cpu_s(pid) <= time.thread_time() + 1e-6
    assert time.process_time() <= cpu_s([pid])


def test_memory_counts_only_anonymous_pages(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("bitnexus.cluster.bench.processes._PROC", tmp_path)
    statuses = ("VmRSS:\t  9000 kB\nRssAnon:\t     512 kB\nRssFile:\t 1 kB", "State:\tZ (zombie)\n")
    for pid, status in enumerate(statuses):
        (tmp_path / str(pid)).mkdir()
        (tmp_path / str(pid) / "status").write_text(status)
    assert 0.5 == own_memory_mib([0, 1, 2])


@pytest.mark.parametrize(("max_share", "expected"), [(0.1, False), (0.3, True)])
def test_idle_time_is_a_share_of_one_core(monkeypatch, max_share, expected):
    readings = iter((7.0, 7.002))
    monkeypatch.setattr("bitnexus.cluster.bench.processes.cpu_s", lambda _pids: next(readings))
    assert expected == is_idle([], seconds=0.01, max_share=max_share)


def test_this_process_is_measured() -> None:
    gone = 1 << 22
    assert os.getpid() in with_children([os.getpid()])
    assert cpu_s([os.getpid(), gone]) > 0
    assert own_memory_mib([os.getpid(), gone]) > 1
    assert [gone] == with_children([gone])


def test_response_is_complete_with_its_last_byte() -> None:
    data = b"HTTP/1.1 201 Created\r\nServer: x\r\nContent-Length: 5\r\n\r\nhello"
    for end in range(len(data)):
        assert split_response(data[:end]) is None
    assert (Response(201, b"hello"), len(data)) == split_response(data)
    assert (Response(201, b"hello"), len(data)) == split_response(data + b"HTTP/1.1 ")


def test_an_answer_without_a_length_is_refused() -> None:
    """Such a response cannot be distinguished from an incomplete response."""
    with pytest.raises(BenchError, match="Content-Length"):
        split_response(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")


def test_post_request_has_its_query_host_and_length() -> None:
    assert (
        b"POST /a?b=c HTTP/1.1\r\nHost: 127.0.0.1:8001\r\n"
        b"Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
    ) == make_post("http://127.0.0.1:8001/a?b=c", b"{}")


def test_metrics_are_read_by_the_names_of_the_node() -> None:
    """Comments and metrics with labels are skipped."""
    text = (
        "# HELP bitnexus_term The node's term\nbitnexus_term 3.0\n"
        'bitnexus_http_answers_total{status="201"} 9.0\nother 1\n'
    )
    assert {"term": 3.0} == parse_metrics(text)


def test_the_file_system_is_the_innermost_mount() -> None:
    """Mounts can be nested, and their paths can share a prefix."""
    mounts = "/dev/a / ext4 rw 0 0\ntmpfs /data tmpfs rw 0 0\n/dev/b /data/x xfs rw 0 0\n"

    assert "xfs on /dev/b" == find_file_system(mounts, Path("/data/x/y"))
    assert "tmpfs on tmpfs" == find_file_system(mounts, Path("/data/xy"))
    assert "ext4 on /dev/a" == find_file_system(mounts, Path("/home"))


def test_this_machine_is_described() -> None:
    machine = describe_machine(Path("/"))

    assert len(os.sched_getaffinity(0)) == machine.cores
    assert machine.memory_mib > 0
    assert sys.version.split()[0] == describe_versions()["python"]


def test_percentiles_are_values_that_were_measured() -> None:
    """The nearest-rank method is used, also for a single value."""
    values = [float(number) for number in range(1, 101)]

    assert (50.0, 99.0, 100.0) == tuple(percentile(values, share) for share in (0.5, 0.99, 1.0))
    assert 7.0 == percentile([7.0], 0.01)
    timings = Timings.of([0.002, 0.001, 0.004], elapsed_s=0.5)
    assert Timings(count=3, per_s=6.0, p50_ms=2.0, p99_ms=4.0) == timings


def test_arrivals_come_at_the_rate_asked_for() -> None:
    """Arrival times are sorted, within the duration, near the rate, and unevenly spaced."""
    moments = list(poisson(1_000, 10.0, Random(1)))

    assert sorted(moments) == moments
    assert moments[-1] < 10.0
    assert 9_700 < len(moments) < 10_300
    gaps = [later - earlier for earlier, later in pairwise(moments)]
    assert max(gaps) > 5 * sum(gaps) / len(gaps)


def test_cpu_time_is_reported_per_thousand_transactions() -> None:
    """Two seconds for 400 batches of ten are 500 ms per 1,000 transactions."""
    timings = Timings(count=400, per_s=40.0, p50_ms=2.0, p99_ms=4.0)
    measures = timings.measures(batch=10, used_s=2.0)

    assert (400.0, 500.0) == (measures[Measure.PER_S], measures[Measure.CPU_MS_PER_1000])
    assert Measure.CPU_MS_PER_1000 not in timings.measures()


def test_a_figure_is_the_median_of_its_rounds() -> None:
    recorder = Recorder(lambda _line: None)
    trials = [
        {Measure.PER_S: 10.0, Measure.P50_MS: 1.0},
        {Measure.PER_S: 90.0, Measure.P50_MS: 9.0},
        {Measure.PER_S: 20.0, Measure.P50_MS: 8.0},
    ]
    for trial in trials:
        recorder.add(LEDGER, Workload.SINGLE_64, trial)

    values = [figure.value for figure in merge(recorder.figures)]
    assert [20.0, 8.0] == values
