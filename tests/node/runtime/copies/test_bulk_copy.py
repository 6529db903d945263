"""A new member copies in bulk only what a majority of the voters signs, and audits it later."""

import asyncio
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest

from bitnexus import Node
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block, genesis_of
from bitnexus.consensus.merkle import transactions_root
from bitnexus.consensus.messages import BlocksReply, RepairRequest, decode_message
from bitnexus.node.config import load_config
from bitnexus.node.peers.signatures import SignedChanges, SignReply, SignRequest, decode_signing
from bitnexus.node.proofs.signed_head import Head, approval_text, origin_of
from bitnexus.node.recovery.bootstrap import Bootstrap, Invitation, dump_invitation, dump_member
from bitnexus.node.runtime.copies import bulk_copy
from bitnexus.node.runtime.copies.bulk_copy import BulkCopy, ChainCopiedError
from bitnexus.node.system.files.pending_audit import load_pending
from bitnexus.storage.chain.store import ChainStore
from tests.cluster.offline.bank_chains import SAVE, pay, run_until, wrong_balance
from tests.node.archive_stage import bytes_of, chain_of, make_folder
from tests.node.crashing import crash
from tests.node.real_nodes import free_ports
from tests.storage.bank import Bank, stored_chain
from tests.storage.builders import CREATED_US, make_key
from tests.storage.membership_chain import MembershipChain

NUMBERS = {bytes(make_key(number).verify_key): number for number in range(1, 6)}
FIRST, SECOND, THIRD = (NUMBERS[key] for key in sorted(NUMBERS) if NUMBERS[key] <= 3)
"""The genesis members, in the order in which a copy tries them."""


class Peers:
    """A transport to members that respond at once, each from its own list of blocks."""

    def __init__(self, chains, approvals):
        self.connected = frozenset(key for key in NUMBERS if NUMBERS[key] in chains)
        self._chains, self._approvals = chains, approvals

    def send(self, peer, _channel, raw):
        blocks = self._chains[NUMBERS[peer]]
        match request := decode_signing(raw) or decode_message(raw):
            case SignedChanges():
                reply = SignedChanges(self._approvals, wants_reply=False)
            case SignRequest(subject):
                root = transactions_root([block.hash for block in blocks[: subject.size]])
                text = Head(origin_of(blocks[0].hash), subject.size, root).text
                reply = SignReply(subject, text, signature_of(NUMBERS[peer], text))
            case RepairRequest():
                reply = BlocksReply(9, request.index, len(blocks) - 1, ())
            case _:  # a reply may be shorter than the request
                frames = bytes_of(blocks[request.first : request.through + 1][:40])
                reply = BlocksReply(9, request.first, len(blocks) - 1, tuple(frames))
        self.deliver(peer, reply)

    def deliver(self, peer, reply):
        self.copy.receive(peer, msgspec.msgpack.encode(reply))


class SlowPeers(Peers):
    """Replies arrive in order, and only after three probes. The second range is lost once."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.queued, self.firsts = [], []

    def deliver(self, peer, reply):
        if not isinstance(reply, BlocksReply):
            super().deliver(peer, reply)
            return
        if reply.blocks:
            self.firsts.append(reply.first)
        if not reply.blocks or len(self.firsts) != 2:
            self.queued.append(reply)
        if sum(not one.blocks for one in self.queued) == 3:
            while self.queued:
                super().deliver(peer, self.queued.pop(0))


def signature_of(number, text):
    return make_key(number).sign(text.encode()).signature


@pytest.fixture
def copied(tmp_path, monkeypatch):
    """Copy from members with these chains, and return the encoded blocks that were saved."""
    monkeypatch.setattr(bulk_copy, "RESEND_S", 0.001)
    monkeypatch.setattr(bulk_copy, "REPLY_S", 0.002)

    def copy(chains, approvals=None, invited_by=None, peers=None):
        blocks, peers = next(iter(chains.values())), peers or Peers(chains, approvals or {})
        keys = [key for key in NUMBERS if NUMBERS[key] in (invited_by or chains)]
        seeds = tuple(SimpleNamespace(name="seed", public_key=key) for key in keys)
        invitation = Invitation(blocks[0].hash, len(blocks) - 1, seeds)
        bootstrap = Bootstrap(None, genesis_of(blocks[0]), invitation, None)
        config = SimpleNamespace(data_dir=tmp_path, max_chain_format=3)
        with closing(ChainStore.open(tmp_path / "chain", genesis=blocks[0])) as chain:
            peers.copy = BulkCopy(config, bootstrap, chain, peers)
            with suppress(ChainCopiedError):
                asyncio.run(peers.copy.run(lambda _: None))
            assert range(1, chain.last_index + 1) == load_pending(tmp_path, 999)
        return chain_of(tmp_path)

    return copy


def history(*changes):
    chain = MembershipChain(3)
    for change in changes:
        chain.change(*change)
    while len(chain.blocks) < 150:
        chain.record()
    return chain.blocks


@pytest.mark.parametrize("forgery", ["body", "link", "head signature", "history"])
def test_a_forged_block_at_one_peer_is_not_saved(copied, forgery):
    blocks, other = history(), history((ChangeKind.ADD, 4))
    forged = {
        "body": [*blocks[:70], replace(blocks[70], body=blocks[71].body), *blocks[71:]],
        "link": [*blocks[:70], other[70], *blocks[71:]],
        "head signature": [*blocks[:-1], replace(blocks[-1], signature=bytes(64))],
        "history": other,
    }
    assert bytes_of(blocks) == copied({FIRST: forged[forgery], SECOND: blocks, THIRD: blocks})


@pytest.mark.parametrize(
    ("approvers", "signers", "is_copied"),
    [
        ((1, 2), (1, 2, 4), True),
        ((1, 2), (1, 2), False),
        ((1, 2), (1, 2, 5), False),
        ((1, 4), (1, 2, 4), False),
    ],
)
def test_only_a_majority_of_the_proven_current_voters_counts(copied, approvers, signers, is_copied):
    blocks = history((ChangeKind.ADD, 4), (ChangeKind.PROMOTE, 4), (ChangeKind.ADD, 5))
    text = approval_text(blocks[0].hash, 2, blocks[2].hash)
    given = {key: signature_of(one, text) for key, one in NUMBERS.items() if one in approvers}
    expected = bytes_of(blocks if is_copied else blocks[:1])
    assert expected == copied(dict.fromkeys(signers, blocks), {2: given})


def test_a_majority_of_earlier_voters_cannot_hide_the_later_members(copied):
    fork = history()
    assert bytes_of(fork[:1]) == copied({1: fork, 2: fork}, invited_by=range(1, 6))


def test_only_a_lost_range_is_requested_again(copied):
    chains = dict.fromkeys((1, 2, 3), history())
    peers = SlowPeers(chains, {})
    assert bytes_of(chains[1]) == copied(chains, peers=peers)
    assert [1, 41, 41] == sorted(peers.firsts)[:3]
    assert len(set(peers.firsts)) + 1 == len(peers.firsts)


def test_a_bulk_reply_ends_at_its_limits_and_before_an_unreadable_block(tmp_path):
    blocks = history()
    with closing(stored_chain(tmp_path / "chain", blocks)) as chain:
        chain._environment.write(
            lambda txn: txn.put((9).to_bytes(8), b"?", db=chain._databases["headers"]),
            needed_bytes=0,
            may_use_reserve=True,
        )
        for *request, end in ((1, 99, 1e9, 9), (1, 3, 1e9, 4), (1, 99, 1, 2), (140, 99, 1e9, 150)):
            assert bytes_of(blocks[request[0] : end]) == list(chain.unverified_frames(*request))


def make_members(path):
    """Create voters n7 and n8, which each store one bad signature, and the new node n9."""
    addresses = (f"127.0.0.1:{port}" for port in free_ports(6))
    *voters, new = (
        Member(f"n{one}", bytes(make_key(one).verify_key), next(addresses), next(addresses))
        for one in (7, 8, 9)
    )
    bank = Bank(genesis=genesis_block(Genesis("test", CREATED_US, tuple(voters))))
    bank.trade()
    pay(bank, 150)
    wrong_balance(bank)
    pay(bank, 100)
    for number, member in enumerate((*voters, new), 7):
        blocks = list(bank.chain)
        blocks[number + 10] = replace(blocks[number + 10], signature=bytes(64))
        blocks = blocks[:1] if member is new else blocks
        folder = make_folder(path / member.name, blocks, committed=len(blocks) - 1, number=number)
        (folder / "node.toml").write_text(
            f'name = "{member.name}"\nhttp_port = {member.http.split(":")[1]}\n'
            "scrub_mb_per_s = 0\n" + "read_replica = true\n" * (member is new)
        )
    invitation = Invitation(bank.genesis.hash, bank.tip.index, tuple(voters))
    (folder / "join.json").write_text(dump_invitation(invitation))
    (folder / "member.json").write_text(dump_member(new))
    return bank.chain, new


@pytest.mark.asyncio
async def test_a_new_member_is_killed_at_every_stage_and_finds_its_peers_defects(tmp_path):
    (blocks, new), folder = make_members(tmp_path), tmp_path / "n9"

    def killed(function, call):
        return asyncio.to_thread(crash, function, call, "node", "run", "--data-dir", folder)

    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(Node(load_config(tmp_path / name)))
            for name in ("n7", "n8")
        ]
        await nodes[0].read_barrier(timeout_s=120)
        leader = next(node for node in nodes if node.status().role == "leader")
        await leader.administration.add(new, timeout_s=120)
        await killed("node.runtime.copies.bulk_copy.save_pending", 1)
        assert 1 == len(chain_of(folder))
        await killed(SAVE, 2)
        assert (141, range(1, 141)) == (len(chain_of(folder)), load_pending(folder, 999))
        assert bytes_of(blocks[:141]) != chain_of(folder), "the bad signature was copied"
        await killed("node.runtime.disk.deferred_audit.RangeReport", 1)
        assert range(1, 211) == load_pending(folder, 999)
        await killed("node.runtime.disk.deferred_audit.save_pending", 2)
        assert range(101, 211) == load_pending(folder, 999)
        status = await run_until(folder, lambda node: node.obstacle)
    cause = "the deferred verification failed: block 158: decision"
    assert status.alarms[0].startswith(f"CORRUPT: {cause}")
    assert bytes_of(blocks[:211]) == chain_of(folder)[:211], "the signature was repaired"
