"""A revocation holds across restarts, index rebuilds, older access files and damaged blocks."""

import asyncio
import random
import shutil

import msgspec
import pytest

from bitnexus import InvalidTransactionError, RejectedError, UnknownChangeFateError
from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.block import transaction_id
from bitnexus.node.api.access.valid_tokens import ValidTokens
from bitnexus.node.books.queries import QueryService
from bitnexus.node.keys.chain_tokens import ChainTokens, Issue, encode_change
from bitnexus.node.protocol.input.operations import conditional_record
from bitnexus.node.protocol.outcomes import Wait
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.token_types import TokenGrant, digest_of
from bitnexus.node.runtime.token_registry import TokenRegistry
from bitnexus.storage.errors import DamagedBlockError
from tests.node.token_stage import WAIT_S, token_cluster

pytestmark = pytest.mark.asyncio
SHORT = {"timeout_ms": 100}


async def test_starting_node_checks_tokens_only_after_it_has_caught_up(tmp_path):
    async with token_cluster(tmp_path) as cluster:
        await cluster.issue("thief")
        await cluster.issue("gone")
        await cluster.revoke("gone")
        await cluster.catch_up()
        await cluster.stop(2)
        assert "node3" in (await cluster.revoke("thief")).behind
        await cluster.issue("late")
        await cluster.stop(0, 1)
        await cluster.start(2)
        local = SHORT | {"consistency": "local"}
        statuses = [await cluster.read(2, name, **local) for name in ("admin", "late", "gone")]
        assert ([200, 503, 401], 503) == (statuses, await cluster.write(2, "admin", **SHORT))
        clock = await cluster.send(2, "admin", "POST", "/api/v1/cluster/confirm-clock", **SHORT)
        assert 503 == clock.status_code
        waiting = asyncio.gather(
            *(cluster.write(2, name) for name in ("thief", "late", "unknown")),
            cluster.read(2, "thief", timeout_ms=WAIT_S * 1000),
            cluster.read(2, "thief", timeout_ms=WAIT_S * 1000, consistency="local", min_index=99),
        )
        await cluster.start(0)
        assert [401, 201, 401, 401, 401] == await waiting
        assert 1 == len(
            await cluster.nodes[2].history("ada", after=None, limit=9, newest_first=True)
        )


async def test_revocation_that_is_not_known_to_be_committed_suspends_the_token(tmp_path):
    async with token_cluster(
        tmp_path, election_timeout_min_ms=1000, election_timeout_max_ms=2000
    ) as cluster:
        await cluster.issue("thief")
        await cluster.catch_up()
        leader = next(at for at, node in cluster.nodes.items() if node.status().role == "leader")
        registry, others = cluster.nodes[leader].token_registry, {0, 1, 2} - {leader}
        record, is_sent = registry.record, []

        async def record_alone(change, *, timeout_s):
            if not is_sent:
                is_sent.append(True)
                for at in others:
                    cluster.nodes[at].fail(RuntimeError("a crash"))
            return await record(change, timeout_s=1)

        registry.record = record_alone
        with pytest.raises(UnknownChangeFateError, match="may still be valid"):
            await cluster.revoke("thief", at=leader, timeout_s=3)
        await cluster.stop(0, 1, 2)
        await cluster.start(leader)
        local = SHORT | {"consistency": "local"}
        assert [200, 503] == [
            await cluster.read(leader, one, **local) for one in ("admin", "thief")
        ]


async def test_damaged_block_gives_503_until_the_repair(tmp_path, monkeypatch):
    async with token_cluster(tmp_path, 1) as cluster:
        await cluster.issue("kept")
        await cluster.revoke("old")
        await cluster.stop(0)

        async def damaged(*_, **__):
            raise DamagedBlockError(3, "another hash")

        with monkeypatch.context() as patch:
            patch.setattr(QueryService, "rows_at", damaged)
            await cluster.start(0)
            await cluster.catch_up()
            assert [503, 503] == [await cluster.write(0, name) for name in ("old", "admin")]
            assert "cannot read its tokens" in cluster.nodes[0].unready_reason
        repaired = asyncio.Event()
        with cluster.nodes[0].token_state.subscribe(repaired.set):
            await asyncio.wait_for(repaired.wait(), WAIT_S)
        assert [401, 201] == [await cluster.write(0, name) for name in ("old", "kept")]


async def test_revocation_succeeds_although_the_issue_is_damaged(tmp_path, monkeypatch):
    async with token_cluster(tmp_path, 1) as cluster:
        issued, rows_at = (await cluster.issue("thief")).token.issued, QueryService.rows_at

        async def damaged(self, places):
            if any(place.index == issued.index for place in places):
                raise DamagedBlockError(issued.index, "another hash")
            return await rows_at(self, places)

        monkeypatch.setattr(QueryService, "rows_at", damaged)
        (token,) = (await cluster.revoke("thief")).tokens
        assert ("revoked", issued, "admin") == (token.status, token.issued, token.revoked.by)


async def test_format_3_refuses_changes_and_delays_nothing_during_a_restart(tmp_path):
    async with token_cluster(tmp_path, 2, chain_format=3) as cluster:
        with pytest.raises(RejectedError, match="cluster upgrade"):
            await cluster.issue("early")
        assert ["admin", "old", "second"] == sorted(one.name for one in await cluster.tokens())
        await cluster.stop(0, 1)
        await cluster.start(0)
        assert 401 == await cluster.write(0, "unknown")
        path = "/api/v1/ledger/transactions"
        assert 422 == (await cluster.send(0, "admin", "POST", path, {})).status_code


async def test_record_from_before_the_switch_is_no_token(tmp_path):
    async with token_cluster(tmp_path, 1, chain_format=3) as cluster:
        token = TokenGrant(name="early", digest=digest_of(b"early").hex(), may=(Right.RECORD,))
        change = Issue(token=token, by="admin", by_digest="0" * 64)
        await cluster.nodes[0].token_registry.record(change, timeout_s=WAIT_S)
        await cluster.nodes[0].administration.upgrade(timeout_s=WAIT_S)
        assert 401 == await cluster.write(0, "early")
        await cluster.stop(0)
        await cluster.start(0)
        assert 401 == await cluster.write(0, "early")


async def test_conditional_record_is_no_token_after_a_restart_either(tmp_path):
    async with token_cluster(tmp_path, 1) as cluster:
        token = TokenGrant(name="late", digest=digest_of(b"late").hex(), may=(Right.RECORD,))
        raw = encode_change(bytes(range(16)), Issue(token=token, by="admin", by_digest="0" * 64))
        with pytest.raises(InvalidTransactionError, match="reserved"):
            cluster.nodes[0].begin_submit([raw], wait=Wait.COMMITTED, timeout_s=WAIT_S)
        record = {"user_id": "cluster", "kind": "token", "payload": msgspec.msgpack.decode(raw)[3]}
        (last,) = await cluster.nodes[0].history("cluster", after=None, limit=1, newest_first=True)
        if_last = transaction_id(last.transaction)
        conditional = conditional_record(transaction_id=b"n" * 16, if_last=if_last, **record)
        (outcome,) = await cluster.nodes[0].submit([conditional], timeout_s=WAIT_S)
        assert decode_decision(outcome.decision).reason is None
        await cluster.stop(0)
        await cluster.start(0)
        assert 401 == await cluster.write(0, "late")


async def explore(directory, seed, steps):
    """Change tokens and disturb nodes at random. No node may ever accept a revoked token."""
    choose = random.Random(seed).choice
    async with token_cluster(directory) as cluster:
        valid, revoked = ["old"], []
        for step in range(steps):
            victim, at = choose([(0, 1), (1, 2), (2, 0)])
            valid.append(f"t{step}")
            await cluster.issue(valid[-1], at=victim)
            is_missed = step % 2 == 0

            async def revoke_one(at=at):
                revoked.append(valid.pop(choose(range(len(valid))) if revoked else 0))
                await cluster.revoke(revoked[-1], at=at)

            if not is_missed:
                await revoke_one()
                await cluster.catch_up()
            await cluster.stop(victim)
            if is_missed:
                await revoke_one()
            if choose([True, False]):
                shutil.rmtree(cluster.configs[victim].index_dir)
            # The original access file still lists `old`.
            shutil.copy(cluster.access_file, cluster.configs[victim].access_file)
            await cluster.stop(3 - victim - at, at)
            await cluster.start(victim)
            writes = asyncio.gather(*(cluster.write(victim, name) for name in revoked + valid))
            await cluster.start(at, 3 - victim - at)
            assert [401] * len(revoked) + [201] * len(valid) == await writes, "a wrong status"


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 6))]
)
async def test_revoked_token_never_writes_again(tmp_path, seed):
    await explore(tmp_path, seed, 3 if seed == 0 else 8)


async def _nothing(_self):
    pass


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("owner", "name", "defect"),
    [
        (ValidTokens, "is_uncertain", lambda *_, **__: False),
        (TokenRegistry, "_load", _nothing),
        (ChainTokens, "is_revoked", lambda *_: False),
    ],
    ids=["no wait at startup", "no load", "the file overrules the chain"],
)
async def test_generator_detects_a_planted_defect(tmp_path, monkeypatch, owner, name, defect):
    monkeypatch.setattr(owner, name, defect)
    with pytest.raises(AssertionError, match="a wrong status"):
        await explore(tmp_path, 0, 3)
