"""A member's response in each of its states, to each kind of token and of request."""

import asyncio
import shutil
from types import SimpleNamespace

import pytest

from bitnexus import LedgerClient
from bitnexus.cluster.cli.operations.status import take_snapshot
from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import Append, BlocksReply, decode_message
from bitnexus.node.api.http import deferred
from bitnexus.node.books.queries import QueryService
from bitnexus.node.config import NodeConfig
from bitnexus.node.keys.identity import create_identity
from bitnexus.node.recovery.bootstrap import JOIN_FILE, Invitation, dump_invitation
from bitnexus.node.runtime import token_registry
from bitnexus.storage.errors import DamagedBlockError
from tests.node.real_nodes import free_ports
from tests.node.token_stage import RECORD, WAIT_S, token_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio
HISTORY = "/api/v1/ledger/transactions/ada"
RIGHTS = ("read", "record", "administer")
PATIENT = {"election_timeout_min_ms": 700, "election_timeout_max_ms": 1000}
REQUESTS = (
    ("GET", "/api/v1/cluster", None, None),
    ("GET", "/metrics", None, None),
    ("GET", HISTORY, None, {"consistency": "local", "min_index": 0}),
    ("GET", HISTORY, None, {}),
    ("POST", "/api/v1/ledger/transactions", RECORD, {}),
    ("POST", "/api/v1/cluster/confirm-clock", None, {}),
)

# `admin` is in the access file. The member has applied the issue of `issued` and the revocation of
# `revoked`. After its fault has begun, the leader issues `new` and revokes `stolen`.
TABLE = """
state     tokens                                 status metrics local linearizable write clock
healthy   admin,issued,new                       200    200     200   200          201   200
healthy   revoked,stolen,wrong                   401    401     401   401          401   401
cut-off   admin,issued,stolen                    200    200     200   503          503   200
cut-off   new,wrong                              503    503     503   503          503   503
cut-off   revoked                                401    401     401   401          401   401
lagging   admin,issued,stolen                    200    200     200   503          503   200
lagging   new,wrong                              503    503     503   503          503   503
lagging   revoked                                401    401     401   401          401   401
full      admin,issued,stolen                    200    200     200   503          507   200
full      new,wrong                              503    503     503   503          503   503
full      revoked                                401    401     401   401          401   401
halted    admin,issued,stolen                    200    200     200   503          503   200
halted    new,wrong                              503    503     503   503          503   503
halted    revoked                                401    401     401   401          401   401
starting  admin,issued,stolen                    200    200     200   503          503   503
starting  new,wrong                              503    503     503   503          503   503
starting  revoked                                401    401     401   401          401   401
joining   admin                                  200    200     200   503          503   503
joining   issued,new,revoked,stolen,wrong        503    503     503   503          503   503
damaged   admin                                  200    200     503   503          503   503
damaged   issued,new,revoked,stolen,wrong        503    503     503   503          503   503
"""
EXPECTED = {}
for _state, _names, *_statuses in map(str.split, TABLE.splitlines()[2:]):
    for _name in _names.split(","):
        EXPECTED.setdefault(_state, {})[_name] = [*map(int, _statuses)]


@pytest.fixture(autouse=True)
def no_wait_for_members(monkeypatch):
    monkeypatch.setattr(token_registry, "MEMBERS_WAIT_S", 0)


async def check_responses(cluster, at, expected):
    """Check rows of the table. Only a request that must fail has a short deadline."""

    async def send(name, status, method, path, body, query):
        timeout_ms = 100 if status == 503 else WAIT_S * 1000
        query = {} if query is None else query | {"timeout_ms": timeout_ms}
        return (await cluster.send(at, name, method, path, body, **query)).status_code

    def row(name):
        cells = zip(expected[name], REQUESTS, strict=True)
        return asyncio.gather(*(send(name, status, *request) for status, request in cells))

    assert expected == dict(zip(expected, await asyncio.gather(*map(row, expected)), strict=True))


def cut_off(node, patch):
    patch.setattr(node._parts.peers.monitor, "receive", lambda *_: True)


def withhold_blocks(node, patch):
    receive = node._parts.core.loop.receive

    def receive_others(peer, raw):
        if not isinstance(decode_message(raw), Append | BlocksReply):
            receive(peer, raw)

    patch.setattr(node._parts.core.loop, "receive", receive_others)


async def join(cluster, leader, patch):
    """Add a learner that receives no blocks, and return its number."""
    old, number = cluster.configs[leader], len(cluster.configs)
    directory, (peer, http) = old.data_dir.with_name("new"), free_ports(2)
    directory.mkdir()
    shutil.copy(old.data_dir / "genesis.json", directory)
    node, key = cluster.nodes[leader], create_identity(directory / "identity.key").public_key
    member = Member("new", key, f"127.0.0.1:{peer}", f"127.0.0.1:{http}")
    members = (*node.administration.membership.members, member)
    invitation = Invitation(node.cluster_id, node.commit_index, members)
    (directory / JOIN_FILE).write_text(dump_invitation(invitation))
    cluster.configs[number] = NodeConfig(
        data_dir=directory, name="new", http_port=http, access_file=cluster.access_file
    )
    await cluster.start(number)
    withhold_blocks(cluster.nodes[number], patch)
    await node.administration.add(member, timeout_s=WAIT_S)
    return number


async def read_damaged(*_, **__):
    raise DamagedBlockError(3, "another hash")


async def enter(state, cluster, patch):
    """Bring a member into a state until `patch` is undone. Return that member and the leader."""
    leader, at, _ = await cluster.leader_first()
    node = cluster.nodes[at]
    match state:
        case "cut-off":
            cut_off(node, patch)
        case "lagging":
            withhold_blocks(node, patch)
        case "full":
            patch.setattr(node._parts.stores.chain._environment, "reserve_bytes", 10**18)
            await until(lambda: node.no_space_reason)
        case "halted":
            node._parts.core.loop.halt(AlarmCode.CORRUPT.alarm("a test"))
        case "starting":
            await cluster.stop(at)
            for other in cluster.nodes.values():  # these keep the real method
                patch.setattr(monitor := other._parts.peers.monitor, "receive", monitor.receive)
            patch.setattr(type(monitor), "receive", lambda *_: True)  # a start could catch up
            await cluster.start(at)
        case "joining":
            at = await join(cluster, leader, patch)
        case "damaged":
            await cluster.stop(at)
            patch.setattr(QueryService, "rows_at", read_damaged)
            await cluster.start(at)
            patch.undo()
            patch.setattr(cluster.nodes[at]._parts.core.queries, "rows_at", read_damaged)
    return at, leader


@pytest.mark.parametrize("state", [state for state in EXPECTED if state != "healthy"])
async def test_responses_during_a_fault_and_after_it(tmp_path, monkeypatch, state):
    async with token_cluster(tmp_path, **PATIENT) as cluster:
        for name in ("issued", "revoked", "stolen"):
            await cluster.issue(name, may=RIGHTS)
        await cluster.revoke("revoked")
        assert 201 == await cluster.write(0, "admin")  # saves the revocation's commit index
        await cluster.catch_up()
        with monkeypatch.context() as patch:
            at, leader = await enter(state, cluster, patch)
            patch.setattr(deferred, "UNTIMED_S", 0.1)
            await cluster.issue("new", at=leader, may=RIGHTS)
            await cluster.revoke("stolen", at=leader)
            tokens = cluster.nodes[at].token_state
            await until(lambda: tokens.is_behind or tokens.damage or not tokens.is_current)
            theft = asyncio.ensure_future(cluster.write(at, "stolen"))
            await check_responses(cluster, at, EXPECTED[state])
            urls = [cluster.servers[one].url for one in (at, leader)]
            async with LedgerClient(urls, token=cluster.secrets["new"], timeout_s=WAIT_S) as ledger:
                await ledger.record_transaction(**RECORD)
        assert {"full": 507, "halted": 503, "damaged": 503}.get(state, 401) == await theft
        if state != "halted":
            await until(lambda: tokens.is_current and not (tokens.is_behind or tokens.damage))
            await until(lambda: not cluster.nodes[at].no_space_reason)  # at its next disk check
            await check_responses(cluster, at, EXPECTED["healthy"])


async def test_first_request_after_a_pause_waits_for_the_missed_changes(tmp_path, monkeypatch):
    monkeypatch.setattr(token_registry, "_LAG_CHECK_S", 3600)  # no timer runs during a pause
    async with token_cluster(tmp_path, **PATIENT) as cluster:
        await cluster.issue("stolen")
        leader, at, _ = await cluster.leader_first()
        await cluster.stop(at)
        monkeypatch.setattr(token_registry, "time", clock := SimpleNamespace(monotonic=lambda: 0))
        await cluster.start(at)  # its only check then sees format 4
        assert 201 == await cluster.write(at, "stolen")
        with monkeypatch.context() as patch:
            withhold_blocks(cluster.nodes[at], patch)
            await cluster.issue("new", at=leader)
            await cluster.revoke("stolen", at=leader)
            clock.monotonic = lambda: 7
            theft = asyncio.ensure_future(cluster.write(at, "stolen"))
            assert 503 == await cluster.write(at, "new", timeout_ms=100)
        assert (401, 201) == (await theft, await cluster.write(at, "new"))


async def test_format_3_rejects_a_wrong_token_without_a_leader(tmp_path):
    async with token_cluster(tmp_path, 2, chain_format=3) as cluster:
        await cluster.stop(1)
        await until(lambda: cluster.nodes[0].metrics["leaderless_s"] > 1)
        await check_responses(cluster, 0, {"wrong": [401] * 6})


async def test_election_fails_no_request(tmp_path, monkeypatch):
    async with token_cluster(tmp_path) as cluster:
        await cluster.issue("issued", may=RIGHTS)
        served = {"issued": EXPECTED["healthy"]["issued"]}
        leader, at, other = await cluster.leader_first()
        with monkeypatch.context() as patch:
            cut_off(cluster.nodes[other], patch)  # prolongs the election
            cluster.nodes[leader].fail(RuntimeError("a crash"))
            early = asyncio.ensure_future(check_responses(cluster, at, served))
            await until(lambda: cluster.nodes[at].token_state.is_behind)
            late = asyncio.ensure_future(check_responses(cluster, at, served))
            connections = cluster.servers[at].connections
            await until(lambda: any(type(one.job) is deferred.DeferredJob for one in connections))
        await asyncio.gather(early, late)


async def test_status_shows_a_joining_member_to_an_issued_token(tmp_path, monkeypatch):
    async with token_cluster(tmp_path, 1) as cluster:
        monkeypatch.setenv("BITNEXUS_TOKEN", (await cluster.issue("ops")).secret)
        await join(cluster, 0, monkeypatch)
        await until(lambda: cluster.nodes[0].metrics["members_behind"])
        seen = await take_snapshot([cluster.servers[0].url], timeout_s=12)
        row, described = seen.rows()[0], seen.document()["nodes"][0]
        assert ("new", "joining", f"0 of {seen.best.commit_index}") == (*row[:2], row[5])
        assert ("joining", 0) == (described["role"], described["applied_index"])
