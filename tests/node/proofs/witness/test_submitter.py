"""A node's submissions to witnesses, in virtual time, and its HTTP client."""

import asyncio
import socket
from random import Random
from types import SimpleNamespace

import pytest
import uvloop
from nacl.signing import SigningKey

from bitnexus.consensus.merkle import consistency_proof, leaf_hash, root_of_leaves
from bitnexus.node.config import ConfigError, NodeConfig
from bitnexus.node.proofs.cosignatures import VerifierKey, cosign
from bitnexus.node.proofs.errors import NotWitnessedError
from bitnexus.node.proofs.signed_head import ED25519, Head
from bitnexus.node.proofs.witness.client import WitnessError, witnesses_of
from bitnexus.node.proofs.witness.protocol import parse_fork
from bitnexus.node.proofs.witness.submitter import WitnessSubmitter
from bitnexus.node.proofs.witness.witness import Witness
from tests.node.witness_stage import new_witness
from tests.stream_server import stream_server

ORIGIN = "log.example/a"
KEY = SigningKey(b"m" * 32)
TRUE = [leaf_hash(bytes([number])) for number in range(40)]
FORKED = [*TRUE[:3], leaf_hash(b"other"), *TRUE[4:]]
VKEY = str(VerifierKey("w", bytes(32)))


class Link:
    """Calls a real witness without HTTP. `response` replaces the call, and `gate` delays it."""

    def __init__(self, directory):
        log_key = VerifierKey(ORIGIN, bytes(KEY.verify_key), ED25519)
        new_witness(directory, "--log-key", log_key, name=directory.name)
        self.witness = Witness(directory)
        self.key, self.response, self.gate, self.requests = self.witness.key, None, None, 0

    async def add_checkpoint(self, body):
        self.requests += 1
        if self.gate is not None:
            await self.gate.wait()
        return self.response or self.witness.add_checkpoint(body)[:2]


class Member:
    """A chain of `size` leaves, with a submitter and a virtual clock."""

    def __init__(self, *links, leaves=TRUE):
        self.leaves, self.size, self.now_s = leaves, 1, 0.0
        self.is_halted = False
        self.submitter = WitnessSubmitter(
            links,
            self,
            applied_size=lambda: self.size,
            interval_s=5,
            shared_key=None,
            is_suspended=lambda: self.is_halted,
            clock_s=lambda: self.now_s,
        )

    async def head(self, size):
        return Head(ORIGIN, size, root_of_leaves(self.leaves[:size])).signed(KEY)

    async def consistency(self, old, new):
        return SimpleNamespace(path=[h.hex() for h in consistency_proof(self.leaves[:new], old)])

    async def submit(self, size, *, after_s=5):
        self.size, self.now_s = size, self.now_s + after_s
        async with asyncio.TaskGroup() as tasks:
            return self.submitter.start_round(tasks)

    async def witnessed(self, count=1, *, least=1, among=None):
        among = self.submitter.ids if among is None else [one.key.id.hex() for one in among]
        return (await self.submitter.witnessed(least, count=count, among=among, timeout_s=0)).size


@pytest.fixture
def link(tmp_path):
    return Link(tmp_path / "first")


@pytest.mark.asyncio
async def test_nodes_that_share_a_witness_recover_its_size_from_a_conflict(link):
    first, second = Member(link), Member(link)
    for member, size in ((first, 3), (second, 3), (second, 8), (first, 11)):
        await member.submit(size)
        assert (size, 0) == (
            await member.witnessed(),
            member.submitter.metrics["witness_errors_total"],
        )
    assert 6 == link.requests


@pytest.mark.asyncio
async def test_unchanged_head_is_submitted_only_to_refresh_it(link):
    member = Member(link)
    assert [True, False, True] == [await member.submit(3, after_s=s) for s in (0, 599, 1)]


@pytest.mark.asyncio
async def test_rounds_keep_their_interval_while_the_chain_grows(link, monkeypatch):
    member, pauses = Member(link), []
    real_sleep = asyncio.sleep

    async def sleep(seconds):
        pauses.append(seconds)
        member.size += 1
        await real_sleep(0)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    running = asyncio.create_task(member.submitter.run(Random(1)))
    await member.submitter.witnessed(10, count=1, among=member.submitter.ids, timeout_s=30)
    running.cancel()
    await asyncio.wait([running])
    assert link.requests <= len(pauses)
    assert min(pauses) >= 5


@pytest.mark.asyncio
async def test_unavailable_witness_is_retried_with_backoff_and_raises_a_late_alarm(link):
    member, link.response = Member(link), (503, "busy")
    times, alarmed = [], []
    for second in range(200):
        if await member.submit(3, after_s=1):
            times.append(second)
        alarmed.append(bool(member.submitter.alarms))
    assert ([0, 5, 15, 35, 75, 135, 195], 76) == (times, alarmed.index(True))
    assert 199 == member.submitter.metrics["witness_lag_s"]
    with pytest.raises(NotWitnessedError, match="first: it responded with status 503"):
        await member.witnessed()
    link.response = None
    await member.submit(4, after_s=60)
    assert (4, []) == (await member.witnessed(), member.submitter.alarms)
    assert 0 == member.submitter.metrics["witness_lag_s"]


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "case", ["forged", "stranger", "empty", "two notes", "flood", "403", "409"]
)
async def test_refusal_or_invalid_response_raises_the_alarm_and_is_not_served(link, case):
    member = Member(link)
    text = Head(ORIGIN, 3, root_of_leaves(TRUE[:3])).text
    own = {"name": "first", "key": link.witness._signing_key, "timestamp_s": 1}
    link.response = {
        "forged": (200, cosign(Head(ORIGIN, 3, TRUE[0]).text, **own)),
        "stranger": (200, cosign(text, name="first", key=KEY, timestamp_s=1)),
        "empty": (200, ""),
        "two notes": (200, "x\n\n" + cosign(f"{text}\nx\n", **own)),
        "flood": (200, cosign(text, **own) * 101),
        "403": (403, "unknown key"),
        "409": (409, "many\n"),
    }[case]
    await member.submit(3)
    (alarm,) = member.submitter.alarms
    assert alarm.text.startswith("WITNESS: first has not cosigned")
    with pytest.raises(NotWitnessedError):
        await member.witnessed()


@pytest.mark.asyncio
async def test_node_with_another_history_leaves_evidence_at_the_witness(link):
    await Member(link).submit(8)
    deceived = Member(link, leaves=FORKED)
    await deceived.submit(6)
    assert not link.witness.fork_file(ORIGIN).exists()
    await deceived.submit(6, after_s=100)
    assert "cosigned 8 blocks, but this node has only 6" in deceived.submitter.alarms[0].text
    await deceived.submit(12, after_s=60)
    assert "a different history" in deceived.submitter.alarms[0].text
    heads = parse_fork(link.witness.fork_file(ORIGIN).read_bytes())
    assert [root_of_leaves(TRUE[:8]), root_of_leaves(FORKED[:8])] == [h.head.root for h in heads]


@pytest.mark.asyncio
@pytest.mark.parametrize("body", ["", "root mismatch\n", "8\n"])
async def test_conflict_at_the_same_size_is_reported_as_a_fork(link, monkeypatch, body):
    def add_checkpoint(request, real=link.witness.add_checkpoint):
        response = real(request)
        return (409, body) if response.status == 422 else response

    monkeypatch.setattr(link.witness, "add_checkpoint", add_checkpoint)
    await Member(link).submit(8)
    deceived = Member(link, leaves=FORKED)
    await deceived.submit(8)
    assert "a different history" in deceived.submitter.alarms[0].text


@pytest.mark.asyncio
async def test_conflict_without_a_size_is_no_fork_if_the_sizes_differ(link):
    member, link.response = Member(link), (409, "")
    await member.submit(8)
    assert member.submitter.alarms[0].text.endswith("status 409, ''")


@pytest.mark.asyncio
async def test_slow_witness_delays_no_other_witness_and_its_cosignature_counts(link, tmp_path):
    slow = Link(tmp_path / "slow")
    member, slow.gate = Member(link, slow), asyncio.Event()
    first_round = asyncio.create_task(member.submit(3))
    await member.submitter.witnessed(3, count=1, among=member.submitter.ids, timeout_s=30)
    await member.submit(7)
    assert (7, 1) == (await member.witnessed(), slow.requests)
    slow.gate.set()
    await first_round
    assert [3, 3] == [await member.witnessed(2), await member.witnessed(among=[slow])]
    with pytest.raises(NotWitnessedError, match="slow: cosigned 3 blocks"):
        await member.witnessed(2, least=4)
    await member.submit(7)
    assert (7, 1) == (await member.witnessed(2), len(member.submitter._heads))


def clients(tmp_path, *entries):
    return witnesses_of(NodeConfig(data_dir=tmp_path, name="a", http_port=0, witnesses=entries))


@pytest.mark.parametrize(
    ("entries", "message"),
    [
        ([VKEY], "VKEY URL"),
        ([f"{VKEY} http://user:secret@w.example"], "VKEY URL"),
        ([f"{VKEY} http://w.example/\r\nx: y"], "VKEY URL"),
        ([f"{VKEY} http://w.example:99999"], "out of range"),
        (["w http://w.example"], "is not a verifier key"),
        ([f"{VKEY} http://w.example"] * 2, "each key only once"),
    ],
)
def test_invalid_setting_is_rejected(tmp_path, entries, message):
    with pytest.raises(ConfigError, match=f"witnesses: .*{message}") as caught:
        clients(tmp_path, *entries)
    assert "secret" not in str(caught.value)


RESPONSES = {
    "chunked": (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n", None),
    "until close": (b"HTTP/1.0 200 OK\r\n\r\nok", None),
    "truncated": (b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok", "closed before"),
    "huge": (b"HTTP/1.0 200 OK\r\n\r\n" + bytes(1 << 17), "larger than"),
    "not http": (b"hello\r\n", "not valid HTTP"),
    "silent": (None, "no response within"),
}


@pytest.mark.asyncio
@pytest.mark.parametrize("case", RESPONSES)
async def test_client_reads_only_a_complete_response_of_limited_size(tmp_path, monkeypatch, case):
    response, message = RESPONSES[case]
    requests, writers = [], []

    async def serve(reader, writer):
        writers.append(writer)
        if response is not None:
            requests.append(await reader.readuntil(b"body"))
            writer.write(response)
            writer.close()

    if response is None:
        monkeypatch.setattr("bitnexus.node.proofs.witness.client.TIMEOUT_S", 0.05)
    async with stream_server(serve) as server:
        port = server.sockets[0].getsockname()[1]
        (client,) = clients(tmp_path, f"{VKEY} http://127.0.0.1:{port}/prefix/")
        if message is None:
            assert (200, "ok") == await client.add_checkpoint(b"body")
            assert requests[0].startswith(b"POST /prefix/add-checkpoint HTTP/1.1\r\n")
        else:
            with pytest.raises(WitnessError, match=message):
                await client.add_checkpoint(b"body")
        for writer in writers:
            writer.close()


def test_connection_that_is_reset_at_once_is_a_witness_error_under_uvloop(tmp_path, monkeypatch):
    connect = asyncio.open_connection

    async def reset_connection(*arguments, **options):
        reader, writer = await connect(*arguments, **options)
        writer.transport.abort()
        await writer.wait_closed()
        return reader, writer

    monkeypatch.setattr(asyncio, "open_connection", reset_connection)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        (client,) = clients(tmp_path, f"{VKEY} http://127.0.0.1:{listener.getsockname()[1]}")
        with pytest.raises(WitnessError, match="closed before"):
            uvloop.run(client.add_checkpoint(b"body"))


@pytest.mark.asyncio
async def test_a_halt_ends_a_submission_between_two_requests(link):
    await Member(link).submit(3)
    restarted, link.gate, link.requests = Member(link), asyncio.Event(), 0
    restarted.size = 9
    async with asyncio.TaskGroup() as tasks:
        restarted.submitter.start_round(tasks)
        await asyncio.sleep(0)
        restarted.is_halted = True
        link.gate.set()
    assert not await restarted.submit(10, after_s=100)
    assert (1, 3) == (link.requests, link.witness.latest[ORIGIN].head.size)
