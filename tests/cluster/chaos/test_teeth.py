"""The harness finds what is planted: defective nodes as real processes, and healthy ones beside.

Clients work as in every run, and a driver among them waits for what has to happen instead of
trusting to time: each defect shows on a slow machine too. Relies on `defective_node.py`, which is
no part of the project's packages.
"""

import asyncio
import sys
from functools import partial
from pathlib import Path

import msgspec
import pytest

from bitnexus.cluster.chaos.history import HistoryReader
from bitnexus.cluster.chaos.judge import judge
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.chaos.run import Run, RunOptions
from bitnexus.cluster.chaos.scenario import Scenario, Workload
from bitnexus.cluster.chaos.teller import ACCOUNTS, BankRequest
from tests.cluster.chaos.driver import TIMEOUT_S, among_clients

pytestmark = pytest.mark.cluster

PROGRAM = Path(__file__).with_name("defective_node.py")
SCENARIO = Scenario(
    name="teeth",
    story="A defect is planted, and must be found.",
    postgres=False,
    workload=[Workload(kind="hot", clients=2, rate_per_s=10, via="both")],
)


async def partition(driver):
    """The leader is cut off, the others record something, and then that leader is asked for it."""
    old = await driver.context.observer.wait_for_leader(TIMEOUT_S)
    await driver.strike(FaultKind.ISOLATE, old)
    offer = driver.offer()
    await driver.record(offer, *(name for name in driver.context.site.names if name != old))
    read, _ = await driver.caller.read(old, offer.user, limit=10)
    driver.context.journal.add(read)


async def power_cut(driver):
    """All nodes die the moment that something was recorded."""
    await driver.record(driver.offer(), *driver.context.site.names)
    await driver.strike(FaultKind.KILL, "all")


async def retry(driver):
    """What was recorded is offered again, at every node; one that records it twice then ends."""
    offer = driver.offer()
    await driver.record(offer, *driver.context.site.names)
    for node in driver.context.site.names:
        await driver.caller.write(node, offer)


async def overdraft(driver):
    """An empty account pays another account."""
    (node,), postings = driver.context.site.names, [("ada", "-1", "EUR"), ("bob", "1", "EUR")]
    requests = [("open", name, ACCOUNTS[name]) for name in ("ada", "bob")]
    for request in (*requests, ("transfer", "", {"postings": postings})):
        operation = [BankRequest(driver.offer().id, *request)]
        async with asyncio.timeout(TIMEOUT_S):
            while (await driver.caller.operate(node, operation))[0].verdict is None:
                await driver.context.observer.look()


async def crash(driver):
    """No fault at all, until a node has ended by itself and was started again."""
    news, nodes = driver.context.observer.news, driver.context.site.nodes
    processes = [node.process for node in nodes.values()]
    async with asyncio.timeout(TIMEOUT_S), news:
        await news.wait_for(lambda: any(process.starts > 1 for process in processes))


def defective_command(defect, data_dir, world):
    """How a node with a defect is started."""
    return (
        *(sys.executable, str(PROGRAM), defect),
        *("--world", str(world), "--data-dir", str(data_dir)),
    )


def verdict_of(folder, defect, story):
    """Run a cluster of such nodes through a story, under load, and judge it.

    One node shows what is lost or recorded twice as well as three, and starts sooner.
    """
    scenario = msgspec.structs.replace(SCENARIO, nodes=3 if story is partition else 1)

    async def work(context):
        async with among_clients(scenario, context) as driver:
            await story(driver)

    options = RunOptions(
        scenario=scenario,
        out=folder / "out",
        command=partial(defective_command, defect),
        settle_timeout_s=4.0,
        work=work,
    )
    asyncio.run(Run(options).execute())
    return judge(HistoryReader(folder / "out" / "history.jsonl"))


@pytest.mark.parametrize(
    ("defect", "story", "rule"),
    [
        ("stale-reads", partition, "a read is not stale"),
        ("early-acknowledgement", power_cut, "acknowledged means present"),
        ("no-dedup", retry, "ids are unique"),
        ("no-floors", overdraft, "no debit breaks a floor"),
        ("sync-off", power_cut, "acknowledged means present"),
        ("crash", crash, "the harness sees nothing that must not be"),
    ],
)
def test_a_planted_defect_is_found(tmp_path, defect, story, rule):
    """Clients of defective nodes see what cannot be, and the rule that says so is named."""
    verdict = verdict_of(tmp_path, defect, story)

    assert rule in {broken.rule for broken in verdict.broken}, verdict.sentence


@pytest.mark.parametrize(
    ("defect", "story"),
    [pytest.param("none", partition, marks=pytest.mark.thorough), ("power-cut", power_cut)],
)
def test_healthy_nodes_pass_the_same_runs(tmp_path, defect, story):
    """Under the same faults, and on a disk that loses what was not synced, nothing is found."""
    verdict = verdict_of(tmp_path, defect, story)

    assert () == verdict.broken, verdict.sentence
    assert verdict.is_complete, verdict.notes
