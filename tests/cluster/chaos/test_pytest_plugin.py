"""The pytest plugin, run in a separate pytest process against real nodes.

The plugin is loaded with `-p`, so it need not be installed.
"""

import asyncio
import json
import multiprocessing
import re
import subprocess
import sys
import tomllib
from importlib import import_module

import pytest

from bitnexus import Ledger
from bitnexus.cluster.chaos.checks.judge import judge
from bitnexus.cluster.chaos.history import HistoryReader, Outcome, Write
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.chaos.testbed import LedgerCluster, SessionOptions
from bitnexus.cluster.chaos.workloads.recording import RecordingClient
from bitnexus.cluster.checker.bank_invariants import BankRule
from bitnexus.cluster.checker.check import Rule
from bitnexus.consensus.block import InvalidTransactionError
from bitnexus.node.client.errors import BatchError, ConflictError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.input.uuid7 import uuid7
from bitnexus.node.protocol.shapes import NewTransaction
from tests.house_rules import ROOT
from tests.support.manual import examples_in, text_of
from tests.support.subprocesses import PLUGIN, run_pytest

EXAMPLE = "tests/cluster/chaos/example_orders.py"
HEAVY = (
    "httpx",
    "msgspec",
    "zmq",
    "bitnexus.cluster.chaos.run",
    "bitnexus.cluster.chaos.testbed",
)
"""Modules that must not be imported unless a test requests a fixture."""


@pytest.mark.thorough
def test_the_example_passes_and_leaves_its_history(tmp_path):
    """Both example tests pass, and each leaves a valid history and a report."""
    keep = tmp_path / "keep"
    code, told = run_pytest(tmp_path, "--ledger-keep", str(keep), EXAMPLE)
    assert 0 == code, told
    assert "2 passed" in told
    folders = sorted(keep.iterdir())
    kept = [sorted(file.name for file in folder.iterdir()) for folder in folders]
    assert [["history.jsonl", "report.html"]] * 2 == kept
    verdicts = [judge(HistoryReader(folder / "history.jsonl")) for folder in folders]
    assert [True, True] == [one.is_sound and one.is_complete for one in verdicts]
    assert [{"pause": 1}, {"isolate": 1, "kill": 1}] == [one.faults for one in verdicts]


LIES = """
from bitnexus.cluster.chaos.history import Outcome, Write

def test_it(ledger_cluster, history):
    assert ("node1", "node2") == ledger_cluster.names
    now_us = history.now_us
    history.add(Write(client=9, node="node1", start_us=now_us, end_us=now_us + 1,
                      outcome=Outcome.OK, user="eve", id="never", content="ab", place=(1, 0)))
"""


def test_a_history_that_breaks_a_rule_fails_the_test(tmp_path):
    """The test's own assertions pass, but its history has a write that is not in the chain."""
    code, told = run_pytest(tmp_path, "--ledger-nodes", "2", code=LIES)
    assert 1 == code, told
    assert "1 failed" in told
    assert "error" not in told.splitlines()[-1]
    assert "Check failed: " in told
    assert "never" in told
    (report,) = tmp_path.glob("temp/test_it0/ledger/report.html")
    assert "No fault was injected.\n" in told
    assert f"Report: {report}\n" in told


PINNED = """
import os
from bitnexus import Ledger

os.environ.update(BITNEXUS_CLUSTER_ID="ab" * 32, BITNEXUS_INCARNATION="ab" * 32)

def test_it(ledger_cluster):
    for client in (ledger_cluster.blocking_client(), Ledger(ledger_cluster.urls)):
        with client as ledger:
            ledger.record_transaction(user_id="ada", kind="note", payload=1)
"""


def test_ids_that_pin_another_cluster_do_not_apply_to_a_fault_test(tmp_path):
    code, output = run_pytest(tmp_path, "--ledger-nodes", "1", code=PINNED)
    assert 0 == code, output


@pytest.mark.thorough
def test_a_fault_without_an_effect_fails_the_test(tmp_path):
    test = "def test_it(nemesis):\n    nemesis.lose_answers().now()\n"
    code, output = run_pytest(tmp_path, "--ledger-nodes", "1", code=test)
    assert 1 == code, output
    assert "The fault test is incomplete: lost-answers of node1" in output


def test_the_shop_of_the_manual_fails_if_it_retries_with_a_new_id(tmp_path):
    """`tests/docs/test_python_page.py` checks that the unchanged example passes."""
    page = text_of("develop/testing.md")
    example = examples_in(page, "python")[-1]
    right, wrong = re.search(r"Now replace `(.*?)` with `(.*?)`", page).groups()
    options = "--ledger-nodes", "1", "--ledger-keep", str(tmp_path / "keep")
    code, output = run_pytest(tmp_path, *options, code=example.replace(right, wrong))
    assert 1 == code, output
    (report,) = tmp_path.glob("keep/*/report.html")
    assert "the test failed with AssertionError: assert Decimal(" in report.read_text()
    assert {"lost-answers": 1} == judge(HistoryReader(report.with_name("history.jsonl"))).faults
    assert re.search(r"Fault: .* node1; lost-answers.*; responses dropped: [1-9]", output), output
    assert f"Report: {report}\n" in output
    assert int(re.search(r"assert Decimal\('(\d+)\.00'\) == 30", output)[1]) >= 60, output


NOTHING = f"""
import sys

def test_it():
    assert not [name for name in {HEAVY!r} if name in sys.modules]
"""


def test_plugin_costs_nothing_without_its_fixtures(tmp_path):
    """The plugin adds its options and marker, but imports nothing and starts no process."""
    code, told = run_pytest(tmp_path, "--strict-markers", "-W", "error", code=NOTHING)
    assert 0 == code, told
    code, told = run_pytest(tmp_path, "--help")
    assert 0 == code, told
    assert "--ledger-nodes" in told


def test_the_entry_point_is_the_plugin_under_its_own_name():
    """With the same name, loading the plugin by both `-p` and the entry point is no error."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    assert {PLUGIN: PLUGIN} == project["project"]["entry-points"]["pytest11"]
    assert import_module(PLUGIN).ledger_cluster is not None
    assert ["*"] == project["tool"]["setuptools"]["package-data"]["*"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A cluster of two nodes that the tests below share."""
    out = tmp_path_factory.mktemp("testbed") / "ledger"
    made = LedgerCluster(SessionOptions(out=out, title="testbed", nodes=2))
    try:
        yield made.start()
    finally:
        made.finish()


def test_faults_end_with_their_block(cluster):
    site, observer = cluster.context.site, cluster.context.observer
    with cluster.nemesis.kill("node2") as struck:
        assert ("node2",) == struck
        assert site.is_down("node2")
        cluster.call(observer.look()).result()
        assert observer.latest["node2"] is None
    assert not site.is_down("node2")
    assert observer.latest["node2"] is not None


@pytest.mark.asyncio
async def test_awaited_faults_last_until_they_are_healed(cluster):
    site = cluster.context.site
    assert ("node1",) == await cluster.nemesis.cut("node1")
    assert ("node2",) == await cluster.nemesis.pause("node2")
    assert site.is_down("node2")
    await cluster.nemesis.heal()
    assert not site.is_down("node2")
    async with cluster.client() as ledger:
        receipt = await ledger.record_transaction(user_id="ada", kind="note", payload=1)
    assert receipt.index > 0


@pytest.mark.parametrize(
    ("method", "arguments", "keywords", "expected"),
    [
        ("kill", ["node9"], {}, "target: 'node9' must be node1 to node3, or one of all"),
        ("kill", [1], {}, "target: expected str"),
        ("kill", ["node1", "node2"], {}, "kill: unexpected argument 'node2'. Pass several"),
        ("kill", [], {"for_s": "5"}, "for_s: expected float"),
        ("kill", [], {"for_s": -1}, "for_s: expected float >= 0"),
        ("kill", [], {"fors": 1}, "fors: unknown key. Did you mean for_s?"),
        ("kill", [], {"at_s": 1}, "at_s: a test's fault starts with"),
        ("kill", [], {"every_s": 1}, "every_s: is not a parameter of kill"),
        ("cut_one_way", [], {"direction": "up"}, "direction: unknown value 'up'. Use one of out"),
        ("cut_between", [], {}, "target: must name at least one node"),
        ("cut_between", ["leader"], {}, "target: 'leader' must be node1 to node3 in a list"),
        ("fault", ["power_cut"], {}, "kind: unknown value 'power_cut'. Did you mean power-cut?"),
    ],
)
def test_invalid_fault_is_refused(method, arguments, keywords, expected, tmp_path):
    made = LedgerCluster(SessionOptions(out=tmp_path, title="calls"))
    with pytest.raises((TypeError, ValueError), match=f"^{re.escape(expected)}"):
        getattr(made.nemesis, method)(*arguments, **keywords)
    assert [] == made.missed_faults()


def test_unknown_node_has_no_url(cluster):
    with pytest.raises(KeyError, match=r"unknown node 'node9'\. Use one of node1, node2"):
        cluster.url("node9")


def test_invalid_marker_is_refused(tmp_path):
    errors = {
        "5": "takes only keywords",
        "node=1": "node: unknown key. Did you mean nodes?",
        "nodes=10": "nodes: expected int <= 9",
        "postgres='no'": "postgres: expected bool, got str",
        "nodes=1, settings={'heartbeat': 1}": "Did you mean heartbeat_ms?",
    }
    tests = (
        f"@pytest.mark.ledger({given})\ndef test_{number}(ledger_cluster): pass\n"
        for number, given in enumerate(errors)
    )
    _, output = run_pytest(tmp_path, code="import pytest\n" + "".join(tests))
    assert [] == [error for error in errors.values() if error not in output], output


CALLS = {
    "kill": FaultKind.KILL,
    "stop": FaultKind.STOP,
    "pause": FaultKind.PAUSE,
    "rolling_restart": FaultKind.ROLLING_RESTART,
    "cut": FaultKind.ISOLATE,
    "split": FaultKind.SPLIT,
    "cut_one_way": FaultKind.ONE_WAY,
    "slow": FaultKind.SLOW_LINKS,
    "cut_clients": FaultKind.CUT_CLIENTS,
    "lose_answers": FaultKind.LOST_ANSWERS,
    "fill_disk": FaultKind.DISK_FULL,
    "transfer": FaultKind.TRANSFER,
}


@pytest.mark.parametrize(("call", "kind"), CALLS.items())
def test_each_nemesis_method_creates_its_kind_of_fault(call, kind, tmp_path):
    """The fault does not start until it is awaited, entered or started with `now`."""
    made = LedgerCluster(SessionOptions(out=tmp_path, title="calls"))
    trouble = getattr(made.nemesis, call)()
    fault = trouble._fault
    assert kind is fault.kind
    assert 0.0 == made._injection(fault).at_s


def test_recording_client_is_a_ledger_client():
    assert issubclass(RecordingClient, LedgerClient)


@pytest.mark.thorough
def test_a_scenario_of_the_library_runs_against_real_processes(tmp_path):
    """The command line finds the scenario by name, in the file that the simulator also runs."""
    out = tmp_path / "out"
    command = [
        sys.executable,
        "-m",
        "bitnexus.cluster.cli.app",
        "chaos",
        "run",
        "gitlab-2017",
    ]
    done = subprocess.run(
        [*command, "--seconds", "3", "--out", str(out), "--json"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert 0 == done.returncode, done.stdout + done.stderr
    verdict = json.loads(done.stdout)["verdict"]
    assert {"slow-links": 1, "wipe": 1} == verdict["faults"]
    assert verdict["header"]["command"].startswith("bitnexus chaos run gitlab-2017")


def test_every_client_call_is_recorded_with_its_outcome(tmp_path):
    """A call that was never sent is not recorded."""
    cluster = LedgerCluster(SessionOptions(out=tmp_path / "ledger", title="calls", nodes=1))
    one, other = uuid7(), uuid7()

    async def work():
        async with cluster.client() as ledger:
            await ledger.record_transaction(
                user_id="ada", kind="note", payload=1, transaction_id=one
            )
            with pytest.raises(ConflictError):
                await ledger.record_transaction(
                    user_id="ada", kind="note", payload=2, transaction_id=one
                )
            with pytest.raises(InvalidTransactionError):
                await ledger.record_transaction(user_id="", kind="note", payload=3)
            with pytest.raises(BatchError):
                await ledger.record_transactions(
                    [
                        NewTransaction(id=other, user_id="ada", kind="transfer", payload="x"),
                        NewTransaction(id=one, user_id="ada", kind="note", payload=4),
                    ]
                )
            assert 2 == len([row async for row in ledger.transactions("ada")])
            assert "committed" == (await ledger.receipt(other)).status

    try:
        cluster.start()
        asyncio.run(work())
        verdict = cluster.judge()
    finally:
        cluster.finish()
    assert verdict.is_sound, verdict.sentence
    assert {"ok": 2, "conflict": 2} == verdict.outcomes["write"]
    assert ({"ok": 1}, {"ok": 1}) == (verdict.outcomes["read"], verdict.outcomes["receipt"])


ORDER = {"user_id": "ada", "kind": "order", "payload": "tea"}


def looked_at(verdict, rule):
    return next(each.looked_at for each in verdict.rules if each.rule == rule)


@pytest.mark.ledger(nodes=1)
def test_application_may_mix_its_own_client_with_a_recording_client(ledger_cluster, nemesis):
    with Ledger(ledger_cluster.urls) as own, ledger_cluster.blocking_client() as recorded:
        first = own.record_transaction(**ORDER)
        with nemesis.kill("node1"):
            pass
        recorded.record_transaction(**ORDER)
        assert 2 == len(list(recorded.transactions("ada")))
        # The history has only this retry, which starts after a later transaction was acknowledged.
        assert first == recorded.record_transaction(**ORDER, transaction_id=first.id)
    verdict = ledger_cluster.judge()
    assert verdict.is_sound, verdict.sentence
    assert (2, 0) == (looked_at(verdict, Rule.ACKNOWLEDGED), looked_at(verdict, Rule.OFFERED))


def test_lost_write_is_found_although_the_application_has_its_own_client(tmp_path):
    cluster = LedgerCluster(SessionOptions(out=tmp_path / "ledger", title="lost", nodes=1))
    try:
        with Ledger(cluster.start().urls) as own:
            own.record_transaction(**ORDER)
        now_us = cluster.history.now_us
        call = {"client": 1, "node": "node1", "start_us": now_us, "end_us": now_us}
        cluster.add(Write(**call, outcome=Outcome.OK, user="eve", id="x", content="", place=(1, 0)))
        verdict = cluster.judge()
    finally:
        cluster.finish()
    assert Rule.ACKNOWLEDGED in [each.rule for each in verdict.broken]


@pytest.mark.ledger(nodes=1)
def test_blocking_client_records_its_calls_and_keeps_every_rule_on(ledger_cluster):
    with ledger_cluster.blocking_client() as ledger:
        assert isinstance(ledger, Ledger)
        receipt = ledger.record_transaction(**ORDER, key="order-17")
        with pytest.raises(ConflictError):
            ledger.record_transaction(**ORDER | {"payload": "jam"}, key="order-17")
        ledger.record_transactions([NewTransaction(**ORDER)])
        assert 2 == len(list(ledger.transactions("ada")))
        assert "committed" == ledger.receipt(receipt.id).status
    verdict = ledger_cluster.judge()
    expected = {"write": {"ok": 2, "conflict": 1}, "read": {"ok": 1}, "receipt": {"ok": 1}}
    assert expected.items() <= verdict.outcomes.items()
    assert 2 == looked_at(verdict, Rule.OFFERED)


@pytest.mark.ledger(nodes=1)
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_blocking_client_in_a_forked_server_does_not_fail_the_test(ledger_cluster):
    with ledger_cluster.blocking_client() as ledger:
        fork = multiprocessing.get_context("fork")
        server = fork.Process(target=ledger.record_transaction, kwargs=ORDER)
        server.start()
        server.join()
        assert 1 == len(list(ledger.transactions("ada")))


WALLET = """
import pytest
from bitnexus import ConflictError, DeclinedError, NewTransaction

def test_it(ledger_cluster):
    with ledger_cluster.blocking_client() as ledger:
        ledger.open_account("bank", currency="EUR", floor=None)
        ledger.open_account("ada", currency="EUR")
        deposit = ledger.transfer("bank", "ada", "5", "EUR")
        assert ledger.receipt(deposit.id).status == "committed"
        order = {"user_id": "ada", "kind": "order", "payload": "tea"}
        first = ledger.record_transaction(**order, if_last=None)
        with pytest.raises(DeclinedError):
            ledger.record_transaction(**order, key="second", if_last=None)
        with pytest.raises(ConflictError):
            ledger.record_transaction(**order, key="second", if_last=first.id)
        ledger.record_transactions([NewTransaction(**order, if_last=first.id)])
        assert len(list(ledger.transactions("ada"))) == 2
"""


@pytest.mark.thorough
def test_transfers_and_conditional_records_are_replayed_and_violate_no_rule(tmp_path):
    keep = tmp_path / "keep"
    code, output = run_pytest(tmp_path, "--ledger-keep", str(keep), code=WALLET)
    assert 0 == code, output
    verdict = judge(HistoryReader(*keep.glob("*/history.jsonl")))
    assert 6 == next(rule.looked_at for rule in verdict.rules if rule.rule == BankRule.SUMS)
