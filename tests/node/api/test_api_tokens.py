"""Tokens are issued, revoked and listed at any member of a real cluster."""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import pytest
import pytest_asyncio

from bitnexus import AccessError, ChangeRefusedError, NotFoundError, RejectedError, UsageError
from bitnexus.node.api.handlers import tokens as handlers
from bitnexus.node.client.policy.messages import RequestError
from bitnexus.node.keys.access import block_tokens, remove_client
from bitnexus.node.keys.chain_tokens import MAX_LIVE_TOKENS, Issue, TokenRecord
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.token_types import TokenGrant, digest_of
from bitnexus.storage.index.recent import Place
from tests.node.api.work_meter import READ_LIMITS, WorkMeter
from tests.node.api_fixture import api_stage
from tests.node.token_stage import token_cluster
from tools.bench.tokens import records

pytestmark = pytest.mark.asyncio(loop_scope="module")
TOKENS = "/api/v1/tokens"
NEW = {"name": "new", "digest": "ab" * 32, "may": ["read"]}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with token_cluster(tmp_path_factory.mktemp("tokens")) as made:
        yield made


async def test_change_holds_at_every_confirmed_member_when_the_call_returns(cluster):
    confirmed = 0
    for number in range(6):
        name = f"till-{number}"
        for change, status in ((cluster.issue, 200), (cluster.revoke, 401)):
            made = await change(name, at=number % 3)
            for at in (at for at in range(3) if f"node{at + 1}" not in made.behind):
                assert status == await cluster.read(at, name, consistency="local")
                confirmed += 1
    assert confirmed > 24  # the node that responds always counts, which makes 12


async def test_rights_scope_and_booking_days_apply(cluster):
    node = cluster.nodes[0]
    for name in ("ada:main", "bob"):
        await node.open_account(name, currency="EUR", floor=None)
    made = await cluster.issue("ada", may=["pay", "record"], users="ada:*", booking_days=1)
    assert (True, False) == (made.token.strict_ids, made.secret in repr(made))
    async with cluster.client(0, "ada") as ledger:
        await ledger.transfer("ada:main", "bob", 1, "EUR")
        for call in (
            ledger.transfer("bob", "ada:main", 1, "EUR"),
            ledger.transfer("ada:main", "bob", 1, "EUR", date="2099-01-01"),
            ledger.account("ada:main"),
            ledger.issue_token("more", may="read"),
            ledger.revoke_token("old"),
        ):
            with pytest.raises(AccessError):
                await call


@pytest.mark.parametrize(
    ("change", "status", "cause"),
    [
        ({"name": "a b"}, 422, "$.name: must be 1 to 63"),
        ({"may": []}, 422, "$.may"),
        ({"may": ["all"]}, 422, "$.may"),
        ({"users": []}, 422, "$.users: is empty"),
        ({"users": ["a*b"]}, 422, "$.users[0]"),
        ({"users": ["a"], "may": ["administer"]}, 422, "cannot be combined"),
        ({"users": ["a"], "may": ["lock"]}, 422, "cannot be combined with the lock right"),
        ({"expires": "2020-01-01T00:00:00Z"}, 422, "$.expires: is in the past"),
        ({"expires": "2999-01-01T00:00:00"}, 422, "$.expires"),
        ({"expires": "9999-12-31T23:00:00-05:00"}, 422, "$.expires: is out of range"),
        ({"booking_days": -1}, 422, "$.booking_days"),
        ({"digest": "bnx_secret"}, 422, "$.digest"),
        ({"digest": "ab" * 32 + "\n"}, 422, "$.digest"),
        ({"name": "old"}, 409, "another token is named old"),
    ],
)
async def test_invalid_token_changes_nothing(cluster, change, status, cause):
    before = await cluster.nodes[0].read_barrier(timeout_s=60)
    response = await cluster.send(0, "admin", "POST", TOKENS, NEW | change)
    assert (status, True) == (response.status_code, cause in response.json()["detail"])
    assert before == await cluster.nodes[0].read_barrier(timeout_s=60)


async def test_errors_of_the_client(cluster):
    await cluster.issue("taken")
    with pytest.raises(ChangeRefusedError, match="another token is named taken"):
        await cluster.issue("taken", at=1)
    with pytest.raises(ChangeRefusedError, match="cannot revoke itself"):
        await cluster.revoke("admin")
    with pytest.raises(NotFoundError, match="'takne'"):
        await cluster.revoke("takne")
    with pytest.raises(RejectedError, match="is empty"):
        await cluster.issue("everything", users=[])
    with pytest.raises(UsageError, match="time zone"):
        await cluster.issue("naive", expires=datetime(2999, 1, 1))  # noqa: DTZ001 - the mistake


async def test_revocation_takes_the_secret_or_any_spelling_of_the_digest(cluster):
    await cluster.issue("pasted", users=["ada"])
    secret = cluster.secrets["pasted"]
    digest = digest_of(secret.encode()).hex()
    for spelling in (secret, digest, f"SHA256:{digest.upper()}"):
        (token,) = (await cluster.revoke(spelling)).tokens
        assert ("pasted", "revoked", True) == (token.name, token.status, token.strict_ids)


async def test_concurrent_repetitions_get_one_token_and_rivals_get_one_winner(cluster):
    same = [NEW | {"name": "same", "digest": "01" * 32}] * 3
    rivals = [NEW | {"name": "rival", "digest": f"1{at}" * 32} for at in range(3)]
    for bodies, expected in ((same, [201, 201, 201]), (rivals, [201, 409, 409])):
        sent = (cluster.send(at, "admin", "POST", TOKENS, one) for at, one in enumerate(bodies))
        assert expected == sorted(one.status_code for one in await asyncio.gather(*sent))
    await cluster.revoke("same")
    assert 409 == (await cluster.send(0, "admin", "POST", TOKENS, same[0])).status_code


async def test_lost_response_is_repeated(cluster, monkeypatch):
    async with cluster.client(1) as ledger:
        attempt, lost = ledger._session.http.send, set()

        async def lose_first(request, *arguments):
            response = await attempt(request, *arguments)
            if request.method != "GET" and request.method not in lost:
                lost.add(request.method)
                raise RequestError("the response was lost")
            return response

        monkeypatch.setattr(ledger._session.http, "send", lose_first)
        cluster.secrets["lost"] = (await ledger.issue_token("lost", may="read")).secret
        assert 200 == await cluster.read(1, "lost")
        (token,) = (await ledger.revoke_token("lost")).tokens
    assert ({"POST", "DELETE"}, "revoked") == (lost, token.status)


async def test_two_administrators_cannot_lock_each_other_out(cluster):
    for name in ("ann", "ben"):
        await cluster.issue(name, may=["read", "administer"])
    await cluster.catch_up()
    calls = cluster.revoke("ann", at=1, by="ben"), cluster.revoke("ben", at=2, by="ann")
    await asyncio.gather(*calls, return_exceptions=True)
    await cluster.catch_up()
    assert [200, 401] == sorted([await cluster.read(0, name) for name in ("ann", "ben")])


async def test_revocation_and_expiry_end_only_the_streams_of_that_token(cluster, monkeypatch):
    server = cluster.servers[0]
    await cluster.issue("kept")
    await cluster.issue("ended")
    await cluster.issue("brief", expires=datetime.now(UTC) + timedelta(hours=1))
    await cluster.issue("customer", users="c:*", expires=datetime.now(UTC) + timedelta(minutes=9))
    url, responses = f"{server.url}/api/v1/ledger/events", []
    for name in ("kept", "ended", "brief"):
        headers = {"authorization": f"Bearer {cluster.secrets[name]}"}
        request = cluster.http.build_request("GET", url, headers=headers)
        responses.append(await cluster.http.send(request, stream=True))

    def streaming():
        return {one.client.name for one in server.service.api.events._streams if not one.is_gone}

    await cluster.issue("unrelated")
    assert {"kept", "ended", "brief"} == streaming()
    await cluster.revoke("ended")
    assert ({"kept", "brief"}, 200) == (streaming(), await cluster.read(0, "brief"))
    assert time.time() + 600 < server._metrics()["token_expiry_unix_s"] < time.time() + 3601
    monkeypatch.setattr(server._credentials, "_now_s", lambda: time.time() + 3601)
    server._renew()
    assert ({"kept"}, 401) == (streaming(), await cluster.read(0, "brief"))
    for response in responses:
        await response.aclose()


async def test_expired_token_is_rejected_before_the_next_periodic_check(cluster, monkeypatch):
    await cluster.issue("hourly", expires=datetime.now(UTC) + timedelta(hours=1))
    tokens = cluster.servers[0].service.api.tokens
    monkeypatch.setattr(tokens, "check_expiries", lambda: False)
    async with cluster.client(0, "hourly") as ledger:
        await ledger.history_page("ada")
        monkeypatch.setattr(tokens, "now_s", lambda: time.time() + 3601)
        with pytest.raises(AccessError):
            await ledger.history_page("ada")


async def test_access_file_blocks_a_token_at_its_node(cluster):
    await cluster.issue("blocked", at=2)
    block_tokens(cluster.configs[2].access_file, {digest_of(cluster.secrets["blocked"].encode())})
    await cluster.catch_up()
    for server in cluster.servers.values():
        server._renew()
    first, second, third = (node.servers.access_digest for node in cluster.nodes.values())
    assert first == second != third  # the difference raises ACCESS
    assert [200, 401] == [await cluster.read(at, "blocked") for at in (1, 2)]
    assert ["blocked"] == [one.status for one in await cluster.tokens(2) if one.name == "blocked"]


async def test_auditor_lists_who_granted_and_revoked_which_rights(cluster, monkeypatch):
    monkeypatch.setattr(handlers, "PAGE_TOKENS", 2)
    await cluster.issue("auditor", may="read")
    await cluster.issue("clerk", may=["pay", "read"], users=["b", "a:*"], booking_days=0)
    await cluster.revoke("clerk", by="second")
    await cluster.revoke("old")
    async with cluster.client(0, "auditor") as ledger:
        everything = [one async for one in ledger.tokens(include_ended=True)]
        valid = {one.name async for one in ledger.tokens()}
    assert len(everything) == len({one.digest for one in everything})
    assert valid == {one.name for one in everything if one.status == "valid"} > {"admin", "auditor"}
    clerk, old = (next(one for one in everything if one.name == name) for name in ("clerk", "old"))
    assert (["read", "pay"], ["a:*", "b"], 0) == (clerk.may, clerk.users, clerk.booking_days)
    assert ("admin", "second") == (clerk.issued.by, clerk.revoked.by)
    assert clerk.issued.index < clerk.revoked.index
    assert (None, "revoked", ["record", "read"]) == (old.issued, old.status, old.may)


@pytest.mark.parametrize("scope", ["c*", "cluster"])
async def test_scoped_token_cannot_read_the_token_records(cluster, scope):
    name = f"scope-{len(scope)}"
    await cluster.issue(name, users=scope)
    path = "/api/v1/ledger/transactions/cluster"
    newest = (await cluster.send(0, "admin", "GET", path)).json()["transactions"][0]
    assert name == newest["payload"]["token"]["name"]
    by_id = [f"/api/v1/ledger/{one}/{newest['id']}" for one in ("transactions-by-id", "proofs")]
    for target in (TOKENS, path, *by_id):
        assert (await cluster.send(0, name, "GET", target)).status_code in {403, 404}


@pytest.mark.parametrize(("prefix", "expected"), [("", "ada"), ("cluster", "cluster")])
async def test_filtered_events_have_token_records_only_on_request(cluster, prefix, expected):
    made = await cluster.issue(f"event-{expected}")
    async with cluster.client() as ledger:
        await ledger.record_transaction(user_id="ada", kind="token", payload=1)
        events = ledger.filtered_events(made.token.issued.index, user_prefix=prefix, kind="token")
        assert expected == (await anext(events)).transactions[0].user_id
        await events.aclose()


async def test_token_records_change_no_statement(cluster):
    async with cluster.client() as ledger:
        for name in ("supplier", "clusters"):
            await ledger.open_account(name, currency="EUR", floor=None)
        for number in range(2):
            await ledger.transfer("supplier", "clusters", 5, "EUR")
            await cluster.issue(f"between-{number}")
    path = "/api/v1/ledger/accounts/clusters/statement"
    for by in ("date", "time"):
        page = (await cluster.send(0, "admin", "GET", path, by=by, order="asc")).json()
        assert ["5.00", "10.00"] == [row["balance"] for row in page["rows"]]
        assert "10.00" == page["closing_balance"]


async def test_concurrent_listings_of_a_long_history_are_bounded(tmp_path, monkeypatch):
    meter = WorkMeter(monkeypatch)
    async with token_cluster(tmp_path, 1) as cluster:
        chain = cluster.servers[0].service.api.tokens.state.chain
        for digest in (number.to_bytes(32) for number in range(1, 150_001)):
            chain.history.add(digest, "former", Place(1, 0))
        for raw in records(live=MAX_LIVE_TOKENS):
            chain.apply(TokenRecord(raw, Place(1, 0), 1))
        cursors = ["file-0", "chain-150000"] * 10
        with meter.measure() as cost:
            pages = await asyncio.gather(
                *(
                    cluster.send(0, "admin", "GET", TOKENS, after=one, timeout_ms=60_000)
                    for one in cursors
                )
            )
        assert {200} == {page.status_code for page in pages}
        assert cost.step_units < READ_LIMITS["step_units"]
        assert cost.memory_bytes < READ_LIMITS["memory_bytes"]
        assert len(cluster.secrets) + MAX_LIVE_TOKENS == len(await cluster.tokens())


async def test_ended_tokens_are_listed_from_the_chain_before_and_after_a_restart(tmp_path):
    async with token_cluster(tmp_path, 1) as cluster:
        registry, past = cluster.nodes[0].token_registry, datetime(2020, 1, 1, tzinfo=UTC)
        grants = [
            TokenGrant(name=f"c-{at}", digest=f"{at:064}", may=(Right.PAY,), expires=past)
            for at in range(150)
        ]
        changes = (Issue(token=one, by="login", by_digest="f" * 64) for one in grants)
        await asyncio.gather(*(registry.record(one, timeout_s=60) for one in changes))
        revoked = (await cluster.revoke("c-7")).tokens
        listed = await cluster.tokens(include_ended=True)
        assert [(one.name, one.digest, ["pay"], "login") for one in grants] == [
            (one.name, one.digest, one.may, one.issued.by) for one in listed[3:]
        ]
        assert revoked == [one for one in listed[3:] if one.status != "expired"]
        await cluster.stop(0)
        await cluster.start(0)
        assert revoked == (await cluster.revoke("c-7")).tokens
        assert listed == await cluster.tokens(include_ended=True)
        assert listed[:3] == await cluster.tokens()


async def test_node_without_an_access_file_refuses_the_routes():
    async with api_stage() as stage:
        for method, path in (("GET", TOKENS), ("POST", TOKENS), ("DELETE", f"{TOKENS}/x")):
            response = await stage.http.request(
                method, path, json=NEW if method == "POST" else None
            )
            assert (409, "no-access-file") == (response.status_code, response.json()["reason"])


async def test_a_former_name_of_the_access_file_is_reported_only_after_a_revocation(tmp_path):
    async with token_cluster(tmp_path, size=1) as single:
        await single.revoke("old")
        for name in ("old", "second"):
            remove_client(single.configs[0].access_file, name)
        single.servers[0]._renew()
        assert (await single.issue("old")).name_reused
        assert not (await single.issue("second")).name_reused
