"""A pytest plugin with fixtures for unit tests and for fault tests.

`memory_ledger` and `async_memory_ledger` are in-memory ledgers (`bitnexus.testing`). A fault test
uses `ledger_cluster`, `nemesis` and `history`:

    async def test_orders_survive_the_leader(ledger_cluster, nemesis):
        async with ledger_cluster.client() as ledger:
            await ledger.record_transaction(user_id="ada", kind="order", payload={"item": 1})
            await nemesis.kill("leader")
            await ledger.record_transaction(user_id="ada", kind="order", payload={"item": 2})

After each fault test, all faults are healed, the nodes stop, and the history is checked against
their chains. A violation fails the test. pytest loads this plugin through its entry point in every
project, so the ledger and the harness are imported only when a test uses a fixture.
"""
# ruff: noqa: UP037 - pytest evaluates the annotations of fixtures, which would resolve the imports

import contextlib
import io
import shutil
import sys
import warnings
from collections.abc import Generator, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import LazyImportType
from typing import Any

import pytest
lazy from msgspec.structs import replace

from bitnexus.node.client.environment import CLUSTER_ID_VARIABLE, INCARNATION_VARIABLE
lazy from bitnexus.cluster.chaos.checks.judge import Verdict
lazy from bitnexus.cluster.chaos.history import FaultRecord, HistoryReader
lazy from bitnexus.cluster.chaos.reports.report import write_report
lazy from bitnexus.cluster.chaos.reports.timeline import gather
lazy from bitnexus.cluster.chaos.reports.words import print_verdict, sentence
lazy from bitnexus.cluster.chaos.scenario import convert
lazy from bitnexus.cluster.chaos.testbed import (
    ClusterHistory,
    ClusterNemesis,
    LedgerCluster,
    MarkerOptions,
    SessionOptions,
)
lazy from bitnexus.node.testing.ledger import AsyncMemoryLedger, MemoryLedger

CLUSTER: pytest.StashKey[LedgerCluster] = pytest.StashKey()
"""Set only by this plugin's fixture, because an application may define its own `ledger_cluster`."""
FAILURE: pytest.StashKey[str] = pytest.StashKey()
"""The first line of the error, if a fault test has failed."""
MARKER = "ledger(nodes, postgres, seed, settings): configure the cluster for this test"
REPORT_FILE = "report.html"


def __dir__() -> list[str]:
    """Hide the lazy imports, because pytest reads every attribute of a plugin."""
    return [name for name, value in globals().items() if not isinstance(value, LazyImportType)]


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("bitnexus ledger", "fault tests against a real ledger cluster")
    group.addoption(
        "--ledger-nodes", type=int, default=3, metavar="N", help="cluster size, 1 to 9 (default: 3)"
    )
    group.addoption(
        "--ledger-postgres",
        action="store_true",
        help="start PostgreSQL with each cluster, for checkpoints and PostgreSQL faults",
    )
    group.addoption(
        "--ledger-seed", type=int, default=0, metavar="SEED", help="random seed (default: 0)"
    )
    group.addoption(
        "--ledger-keep",
        metavar="DIR",
        help="save each test's history and HTML report in DIR",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Register the marker, and keep suites with `-W error` working alongside pytest-asyncio.

    Our `pytest` extra installs pytest-asyncio, which warns at startup in every project that has not
    configured it. With `-W error`, that warning would crash suites that have no async test.
    """
    warnings.filterwarnings("ignore", '.*"asyncio_default_fixture_loop_scope" is unset')
    config.addinivalue_line("markers", MARKER)


@pytest.fixture
def memory_ledger() -> "Iterator[MemoryLedger]":
    """Create an empty in-memory ledger for this test, with the methods of `Ledger`."""
    with _without_rewriting():
        ledger = MemoryLedger()
    with ledger:
        yield ledger


@pytest.fixture
def async_memory_ledger() -> "AsyncMemoryLedger":
    """Create an empty in-memory ledger for this test, with the methods of `LedgerClient`.

    It binds to the event loop of its first call and needs no closing, so any asyncio plugin works.
    """
    with _without_rewriting():
        return AsyncMemoryLedger()


@pytest.fixture
def ledger_cluster(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> "Iterator[LedgerCluster]":
    """Start a cluster of real node processes for this test, and unset the ids of other clusters."""
    for name in (CLUSTER_ID_VARIABLE, INCARNATION_VARIABLE):
        monkeypatch.delenv(name, raising=False)
    wanted = {
        "nodes": request.config.getoption("--ledger-nodes"),
        "postgres": request.config.getoption("--ledger-postgres"),
        "seed": request.config.getoption("--ledger-seed"),
    }
    marker = request.node.get_closest_marker("ledger")
    if marker is not None:
        if marker.args:
            pytest.fail("pytest.mark.ledger takes only keywords, such as nodes=5", pytrace=False)
        wanted |= marker.kwargs
    try:
        convert(wanted, MarkerOptions)
    except ValueError as error:
        message = f"pytest.mark.ledger or a --ledger option is invalid: {error}"
        raise pytest.fail.Exception(message, pytrace=False) from None
    cluster = LedgerCluster(
        SessionOptions(out=tmp_path / "ledger", title=request.node.nodeid, **wanted)
    )
    request.node.stash[CLUSTER] = cluster
    try:
        yield cluster.start()
    finally:
        del request.node.stash[CLUSTER]
        cluster.finish()
        if FAILURE in request.node.stash:
            _report_failure(request.node, cluster)


@pytest.fixture
def nemesis(ledger_cluster: "LedgerCluster") -> "ClusterNemesis":
    """Return the fault injector for this test's cluster."""
    return ledger_cluster.nemesis


@pytest.fixture
def history(ledger_cluster: "LedgerCluster") -> "ClusterHistory":
    """Return the history of this test's client operations and faults."""
    return ledger_cluster.history


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, Any, Any]:
    """Fail an otherwise passing test if its history violates a rule, or a fault had no effect."""
    result = yield
    cluster = item.stash.get(CLUSTER, None)
    if cluster is not None:
        _check(item, cluster)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Note the failure of a fault test. Its cluster runs until the teardown, also for `--pdb`."""
    report = yield
    if report.failed and CLUSTER in item.stash:
        error = call.excinfo.exconly() if call.excinfo else str(report.longrepr)
        item.stash[FAILURE] = error.partition("\n")[0]
    return report


class _OwnModuleFinder:
    """Finds this package's modules before pytest's import hook does."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, _: object = None
    ) -> ModuleSpec | None:
        return PathFinder.find_spec(name, path) if name.startswith("bitnexus.") else None


@contextlib.contextmanager
def _without_rewriting() -> Iterator[None]:
    """Import this package from its compiled files.

    pytest rewrites the assertions of every package that has a plugin. For the modules of a node,
    that takes seconds in each new environment.
    """
    sys.meta_path.insert(0, finder := _OwnModuleFinder())
    try:
        yield
    finally:
        sys.meta_path.remove(finder)


def _check(item: pytest.Item, cluster: LedgerCluster) -> None:
    verdict = cluster.judge()
    if item.config.getoption("--ledger-keep") is not None:
        _keep(item, cluster, verdict)
    if verdict.broken:
        output = io.StringIO()
        with contextlib.redirect_stdout(output):
            print_verdict(verdict)
        pytest.fail(f"{verdict.sentence}\n{output.getvalue()}", pytrace=False)
    if missed := cluster.missed_faults():
        pytest.fail(f"The fault test is incomplete: {'; '.join(missed)}.", pytrace=False)


def _report_failure(item: pytest.Item, cluster: LedgerCluster) -> None:
    """Save the evidence of a failed test, and add its faults and the paths to pytest's output."""
    verdict = cluster.judge()
    note = f"the test failed with {item.stash[FAILURE]}"
    directory = _keep(item, cluster, replace(verdict, notes=(note, *verdict.notes)))
    faults = [line for line in HistoryReader(cluster.history.path) if isinstance(line, FaultRecord)]
    lines = []
    for fault in sorted(faults, key=lambda fault: fault.start_us):
        effects = [f"; {name.replace('_', ' ')}: {total:,}" for name, total in fault.effect.items()]
        lines.append(f"Fault: {sentence(fault)}{''.join(effects)}")
    lines = lines or ["No fault was injected."]
    lines.append(f"History: {directory / cluster.history.path.name}")
    lines.append(f"Report: {directory / REPORT_FILE}")
    item.add_report_section("teardown", "ledger", "\n".join(lines))


def _keep(item: pytest.Item, cluster: LedgerCluster, verdict: Verdict) -> Path:
    """Save the history and the report, by default next to the nodes. Return their directory."""
    directory = cluster.options.out
    if (keep := item.config.getoption("--ledger-keep")) is not None:
        directory = Path(keep).absolute() / _file_name(item.nodeid)
        directory.mkdir(parents=True, exist_ok=True)
        shutil.copy(cluster.history.path, directory)
    page = write_report(verdict, gather(HistoryReader(cluster.history.path)))
    (directory / REPORT_FILE).write_text(page, encoding="utf-8")
    return directory


def _file_name(node_id: str) -> str:
    return "".join(letter if letter.isalnum() or letter in "-_." else "-" for letter in node_id)
