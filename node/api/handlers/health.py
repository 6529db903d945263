"""Handlers for liveness, readiness and metrics.

The Prometheus client only formats the output. Values are read from the node on each scrape, so
there is no second set of counters and no global registry.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final

from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector, CollectorRegistry

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.node import VERSION
from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
from bitnexus.node.api.handlers.metric_help import METRIC_HELP
from bitnexus.node.api.messages.problems import ProblemKind, problem_reply, retryable_problem
from bitnexus.node.api.messages.query import ChoiceParam
from bitnexus.node.api.messages.reply import Reply, json_reply
from bitnexus.node.protocol.shapes import Health
from bitnexus.node.runtime.node import Node
from bitnexus.node.runtime.reporting.histogram import BOUNDS_S, Histogram

_OK: Final = 200
_PREFIX: Final = "bitnexus_"
_COUNTER_SUFFIX: Final = "_total"
READY_PARAMETERS: Final = (
    ChoiceParam("voter", ("false", "true"), "`true` also requires that the node is a voter"),
)


class _ValueCollector(Collector):
    """Exposes the counters and gauges of the node and the API to Prometheus."""

    def __init__(self, numbers: Mapping[str, int], responses: Mapping[int, int]) -> None:
        self._numbers = numbers
        self._responses = responses

    def collect(self) -> Iterator[Metric]:
        """Yield each metric. A name that ends in _total is a counter, and any other is a gauge."""
        for name, value in sorted(self._numbers.items()):
            family = CounterMetricFamily if name.endswith(_COUNTER_SUFFIX) else GaugeMetricFamily
            yield family(*_described(name), value=value)
        responses = CounterMetricFamily(*_described("http_answers_total"), labels=["status"])
        for status, count in sorted(self._responses.items()):
            responses.add_metric([str(status)], count)
        yield responses
        build = GaugeMetricFamily(*_described("build_info"), labels=["version"])
        build.add_metric([VERSION], 1)
        yield build


class _AlarmCollector(Collector):
    """Exposes the number of active alarms with each code."""

    def __init__(self, alarms: Sequence[Alarm]) -> None:
        self._counts = Counter({code.metric_label: 0 for code in AlarmCode})
        self._counts.update(alarm.code.metric_label for alarm in alarms)

    def collect(self) -> Iterator[Metric]:
        """Yield one gauge with a sample for every code, so that no series appears or vanishes."""
        active = GaugeMetricFamily(*_described("alarm_active"), labels=["code"])
        for label, count in self._counts.items():
            active.add_metric([label], count)
        yield active


class _HistogramCollector(Collector):
    """Exposes the node's latency histograms to Prometheus."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def collect(self) -> Iterator[Metric]:
        """Yield a metric family for each latency histogram, and one for peer round-trip times."""
        for name, histogram in sorted(self._node.latencies.items()):
            yield HistogramMetricFamily(*_described(name), _buckets(histogram), histogram.sum_s)
        round_trips = HistogramMetricFamily(*_described("peer_round_trip_seconds"), labels=["peer"])
        for peer, histogram in self._node.round_trips.items():
            round_trips.add_metric([peer], _buckets(histogram), histogram.sum_s)
        yield round_trips


def read_live(api: ApiContext, _request: ApiRequest) -> Reply:
    """Respond with 200 unless the node has stopped after a fatal error."""
    if api.node.failed is None:
        return json_reply(_OK, Health(status="live"))
    return _not_healthy(f"the node stopped after a fatal error: {api.node.failed}")


def read_ready(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with 200 if the node has a leader, is up to date and has no stalled dependency."""
    node = api.node
    if node.failed is not None:
        return _not_healthy(f"the node stopped after a fatal error: {node.failed}")
    if (reason := node.unready_reason) is not None:
        return _not_healthy(reason)
    if request.query.choice("voter") == "true":
        status = node.status()
        if all(one.member.name != status.node or one.role == "learner" for one in status.members):
            return _not_healthy("the node is not a voter")
    return json_reply(_OK, Health(status="ready"))


def read_metrics(api: ApiContext, _request: ApiRequest) -> Reply:
    """Respond with the node's metrics in Prometheus text format."""
    registry = CollectorRegistry(auto_describe=False)
    numbers = {
        **api.node.metrics,
        **api.events.metrics,
        **api.more_metrics(),
        "http_work_waiting": api.fair.waiting,
        "http_pages_waiting": api.pages.waiting + api.barriers.waiting,
        "http_pages_refused_total": api.pages.refused + api.barriers.refused,
    }
    registry.register(_ValueCollector(numbers, api.counts))
    registry.register(_AlarmCollector(api.node.active_alarms))
    registry.register(_HistogramCollector(api.node))
    return Reply(_OK, generate_latest(registry), CONTENT_TYPE_LATEST.encode("ascii"))


def _described(name: str) -> tuple[str, str]:
    """Return the exported name of a metric and its help text."""
    return _PREFIX + name, METRIC_HELP.get(name, "")


def _buckets(histogram: Histogram) -> list[tuple[str, float]]:
    return list(zip([*map(str, BOUNDS_S), "+Inf"], accumulate(histogram.counts), strict=True))


def _not_healthy(detail: str) -> Reply:
    return problem_reply(retryable_problem(ProblemKind.UNAVAILABLE, detail))
