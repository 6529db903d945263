"""The right `lock` moves the period lock only forward, in every form of a request."""

import asyncio
from uuid import uuid4

import pytest
import pytest_asyncio

from bitnexus import AccessError, DeclinedError, UnknownOutcomeError
from bitnexus.node.books.account_reads import AccountReader
from tests.node.books_stage import served_books
from tests.node.token_stage import token_cluster

pytestmark = pytest.mark.asyncio(loop_scope="module")
EARLIER = "2001-01-31"
LOCKED = "2001-02-28"
LATER = "2001-03-31"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def started(tmp_path_factory):
    async with token_cluster(tmp_path_factory.mktemp("lock")) as made:
        await made.issue("closer", may=["lock"])
        yield made


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(started):
    await started.nodes[0].lock_period(LOCKED, reopen=True)
    await started.catch_up()
    return started


async def in_force(cluster):
    async with cluster.client() as ledger:
        return (await ledger.trial_balance()).locked_through


async def post(cluster, at, form, *days, **query):
    """Send locks as the closer, and return the HTTP status of the last lock."""
    listed = [{"lock_period": {"through": day}} for day in days]
    path, body = {
        "single": ("period-locks", {"through": days[0]}),
        "batch": ("operations", {"operations": listed}),
        "group": ("operations", {"operations": listed, "atomic": True}),
        "groups": ("operations", {"operations": [], "groups": [listed]}),
        "dry run": ("operations", {"operations": listed, "dry_run": True}),
    }[form]
    response = await cluster.send(at, "closer", "POST", f"/api/v1/ledger/{path}", body, **query)
    if "results" not in response.json():
        return response.status_code
    return response.json()["results"][-1].get("problem", {"status": 201})["status"]


@pytest.mark.parametrize("form", ["single", "batch", "group", "groups", "dry run"])
async def test_lock_moves_only_forward(cluster, form):
    for at in range(3):
        assert 403 == await post(cluster, at, form, EARLIER)
        assert 403 == await post(cluster, at, form, "none")
        assert 201 == await post(cluster, at, form, LOCKED)
    assert LOCKED == await in_force(cluster)
    assert 201 == await post(cluster, 0, form, LATER)


@pytest.mark.parametrize("form", ["batch", "group", "groups", "dry run"])
async def test_an_earlier_lock_of_the_same_request_counts(cluster, form):
    assert 403 == await post(cluster, 0, form, LATER, LOCKED)


@pytest.mark.parametrize("form", ["single", "batch", "group", "groups"])
async def test_the_leader_omits_a_lock_that_a_stale_node_has_allowed(cluster, form, monkeypatch):
    async def stale(*_):
        return None

    with monkeypatch.context() as patch:
        patch.setattr(AccountReader, "locked_through", stale)
        sent = [post(cluster, at, form, EARLIER, timeout_ms=200) for at in range(3)]
        assert 201 not in await asyncio.gather(*sent)
    assert LOCKED == await in_force(cluster)


async def test_the_latest_day_wins_a_race_and_the_others_learn_why(cluster):
    async def close(at, day):
        async with cluster.client(at, "closer") as ledger:
            try:
                return (await ledger.lock_period(day)).author
            except (AccessError, UnknownOutcomeError) as error:
                return "refused" if "moving the lock back" in str(error) else str(error)

    days = [f"2001-04-{day}" for day in range(18, 12, -1)]
    results = await asyncio.gather(*(close(at % 3, day) for at, day in enumerate(days)))
    assert "closer" == results[0]
    assert set(results) <= {"closer", "refused"}
    assert days[0] == await in_force(cluster)


async def test_a_late_retry_returns_its_lock_and_changes_nothing(cluster):
    async with cluster.client(1, "closer") as ledger:
        first = await ledger.lock_period(LOCKED, id="february")
        await ledger.lock_period(LATER)
        assert first == await ledger.lock_period(LOCKED, id="february")
    assert LATER == await in_force(cluster)


async def test_a_lock_that_an_administrator_has_prepared_cannot_reopen(cluster):
    async with cluster.client() as admin, cluster.client(1, "closer") as closer:
        prepared = await admin.prepare(admin.lock_period, EARLIER, reopen=True)
        with pytest.raises(AccessError, match=f"back from {LOCKED} to {EARLIER} needs"):
            await closer.submit_prepared(prepared)


async def test_the_right_issues_no_token(cluster):
    async with cluster.client(0, "closer") as ledger:
        with pytest.raises(AccessError):
            await ledger.issue_token("payer", may="pay", all_accounts=True)


async def test_the_right_discloses_no_other_transaction(cluster):
    declined = str(uuid4())
    async with cluster.client() as admin, cluster.client(0, "closer") as closer:
        with pytest.raises(DeclinedError, match="stranger"):
            await admin.transfer("stranger", "stranger-2", "1", "EUR", id=declined)
        lock = await admin.lock_period(LOCKED)
        for identifier in (declined, lock.id):
            with pytest.raises(AccessError):
                await closer.receipt(identifier)
    body = {"through": LOCKED, "id": declined}
    conflict = await cluster.send(0, "closer", "POST", "/api/v1/ledger/period-locks", body)
    assert 409 == conflict.status_code
    assert "stranger" not in conflict.text
    assert "unknown_account" not in conflict.text


async def test_a_token_of_the_access_file_needs_chain_format_4(tmp_path):
    async with served_books(tmp_path, initial_chain_format=3) as books:
        refused = await books.post("period-locks", {"through": LOCKED}, token="read-lock")
        assert "format 4" in refused.json()["detail"]
        await books.node.switch_format(4, timeout_s=60)
        for day, status in ((LOCKED, 201), (EARLIER, 403)):
            response = await books.post("period-locks", {"through": day}, token="read-lock")
            assert status == response.status_code


async def test_the_leader_omits_an_administrators_stale_lock_without_reopen(cluster, monkeypatch):
    async def stale(*_):
        return None

    with monkeypatch.context() as patch:
        patch.setattr(AccountReader, "locked_through", stale)
        path, body = "/api/v1/ledger/period-locks", {"through": EARLIER}
        response = await cluster.send(1, "admin", "POST", path, body, timeout_ms=200)
    assert not response.is_success
    assert LOCKED == await in_force(cluster)
