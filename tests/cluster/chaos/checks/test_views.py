"""Events, statements and PostgreSQL match the model on a healthy node, and any wrong row fails."""

import asyncio
from functools import partial
from random import Random

import pytest
from msgspec.structs import replace

from bitnexus.cluster.chaos.checks.case import RunRule
from bitnexus.cluster.chaos.checks.judge import judge
from bitnexus.cluster.chaos.ending import same_height
from bitnexus.cluster.chaos.history import HistoryError, HistoryReader, View
from bitnexus.cluster.chaos.reports.words import excerpt_lines
from bitnexus.cluster.chaos.run import Run, RunOptions
from bitnexus.cluster.chaos.scenario import Scenario
from bitnexus.cluster.chaos.workloads import view_reads
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import DeclinedError
from tests.cluster.chaos.driver import TIMEOUT_S, defective_command

pytestmark = pytest.mark.postgres

RULES = {RunRule.EVENT_VIEWS, RunRule.REPORT_VIEWS, RunRule.POSTGRES_VIEWS}


async def pay_and_read(context):
    context.journal.has_unrecorded_clients = True
    async with LedgerClient([context.site.nodes["node1"].url], timeout_s=TIMEOUT_S) as ledger:
        await ledger.open_account("bank", currency="EUR", floor=None)
        await ledger.open_account("ada", currency="EUR")
        await ledger.record_transaction(user_id="ada", kind="note", payload=1)
        paid = await ledger.transfer("bank", "ada", "100", "EUR", date="2020-01-02")
        await ledger.reverse(paid.id, amount="0.50", date="2020-01-03")
        hold = await ledger.transfer("ada", "bank", "30", "EUR", hold_s=3600, date="2020-01-03")
        await ledger.capture(hold.id, amount="10", date="2020-01-01")
        with pytest.raises(DeclinedError):
            await ledger.transfer("ada", "bank", "1000", "EUR")
        await ledger.lock_period("2020-01-03")
        await ledger.transfer("ada", "bank", "5", "EUR", hold_s=3600)
    await same_height(context, timeout_s=TIMEOUT_S)
    await view_reads.read_views(context)


def history_of(out, defect="none", work=pay_and_read, **settings):
    scenario = Scenario(name="views", story="An application reads its books.", nodes=1, **settings)
    command = partial(defective_command, defect)
    run = Run(RunOptions(scenario=scenario, out=out, command=command, work=work))
    asyncio.run(run.execute())
    return list(HistoryReader(run.history))


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    return history_of(tmp_path_factory.mktemp("views"))


def test_healthy_views_match_the_model(healthy):
    verdict = judge(healthy)

    assert () == verdict.broken
    assert RULES <= {one.rule for one in verdict.rules if one.looked_at}
    daily = {
        line.since: line.rows
        for line in healthy
        if isinstance(line, View) and (line.table, line.account) == ("totals", "ada")
    }
    assert (("90", "0", "89.5", "0"),) == daily["2020-01-03"]


def test_history_without_views_is_complete(healthy):
    verdict = judge([line for line in healthy if not isinstance(line, View)])

    assert (True, True) == (verdict.is_sound, verdict.is_complete)


def test_any_lost_repeated_or_changed_row_is_a_violation(healthy):
    random, others = Random(1), [line for line in healthy if not isinstance(line, View)]
    views = {(one.source, one.table): one for one in healthy if isinstance(one, View) and one.rows}
    assert 19 == len(views)
    for view in views.values():
        place = random.randrange(len(view.rows))
        row = view.rows[place]
        changed = [[(*row[:at], row[at] + "1", *row[at + 1 :])] for at in range(len(row))]
        wrong = [
            (*view.rows[:place], *new, *view.rows[place + 1 :])
            for new in ([], [row, row], *changed)
        ]
        lines = [replace(view, columns=(), rows=()), *(replace(view, rows=one) for one in wrong)]

        (broken,) = judge([*others, *lines]).broken

        assert (True, len(lines)) == (broken.rule in RULES, broken.breaches)


def test_unknown_column_is_an_invalid_history(healthy):
    view = View(source="postgres", through=1_000, columns=("colour",), rows=(("red",),))
    with pytest.raises(HistoryError, match="accounts has no column colour"):
        judge([*healthy, view])


def test_node_with_wrong_views_violates_each_rule(tmp_path):
    broken = {one.rule: one.excerpt for one in judge(history_of(tmp_path, "wrong-views")).broken}

    assert RULES <= broken.keys()
    detail, line = excerpt_lines(broken[RunRule.REPORT_VIEWS])
    assert detail.startswith("found (opening_balance -10; ")
    assert "but the model gives (opening_balance 0; " in detail
    assert "node1; statement of ada by date from 2020-01-01 to 2020-01-01" in line


def test_node_that_does_not_serve_its_books_is_a_violation(tmp_path, monkeypatch):
    monkeypatch.setattr(view_reads, "_STALL_S", 0.2)

    async def work(context):
        context.site.pause("node1")
        await view_reads.read_views(context)
        context.site.resume("node1")

    *_, end = history_of(tmp_path, work=work, postgres=False)

    assert ("reading the books of node1 stalled for 0.2 s",) == end.seen
