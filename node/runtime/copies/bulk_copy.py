"""Copies a long chain to a new member in bulk, before that member takes part in Raft.

The copy checks links, Merkle roots and membership changes, and leaves the other checks to the
deferred audit. It saves a batch only if a majority of the current voters has signed the head at the
batch's end. Without such a majority, the ordinary catch-up continues, which defers nothing. The
copy uses only the messages of the ordinary catch-up, of block repair and of cosigning.

The Raft core receives no message meanwhile, so it saves nothing. It does not see the copied blocks,
so the node must start again afterwards.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from bitnexus.consensus.accounts.ranges import records_fault
from bitnexus.consensus.block import (
    Block,
    InvalidBlockError,
    Tip,
    check_content,
    check_links,
    check_signature,
    decode_block,
    tip_after,
)
from bitnexus.consensus.membership.changes import (
    is_membership_change,
    is_roster_change,
    recorded_change,
)
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.messages import (
    BlocksReply,
    BlocksRequest,
    Heartbeat,
    InvalidMessageError,
    MemberId,
    Message,
    RepairRequest,
    decode_message,
)
from bitnexus.consensus.raft import Raft
from bitnexus.node.config import NodeConfig
from bitnexus.node.member.catchup import (
    MAX_BULK_BLOCKS,
    MAX_RANGE_BLOCKS,
    RANGES_IN_FLIGHT,
)
from bitnexus.node.member.channel import Channel
from bitnexus.node.peers.signatures import (
    SignedChanges,
    SignReply,
    SignRequest,
    Subject,
    decode_signing,
)
from bitnexus.node.peers.transport import Transport
from bitnexus.node.proofs.policy import majority_of
from bitnexus.node.proofs.signed_head import Head, approval_text, is_valid_signature, origin_of
from bitnexus.node.protocol.outcomes import JobProgress
from bitnexus.node.recovery.bootstrap import Bootstrap
from bitnexus.node.recovery.startup_repair.blocks import hard_state_after
from bitnexus.node.runtime.reporting.job_meter import JobMeter
from bitnexus.node.system.aio.futures import Waiters, uninterrupted
from bitnexus.node.system.files.pending_audit import load_pending, save_pending
from bitnexus.node.system.log import get_logger
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import NoSpaceError

MIN_BLOCKS: Final = 2_000
"""For fewer blocks, the ordinary catch-up is as fast as a copy and a restart."""
BATCH_BLOCKS: Final = 8_192
BATCH_BYTES: Final = 8 << 20
RESEND_S: Final = 0.5
REPLY_S: Final = 8.0
"""About how long a source or the voters may take to respond."""
TRANSIT_S: Final = 60.0
"""How long a source that stays connected may take for one reply, which has about 1 MiB."""
SLOW_REPLY_S: Final = 1.0
"""After a slower reply, only one range is requested, so that the link's pings do not time out."""
MAX_FAILURES: Final = 6
"""After this many failed batches in a row, the ordinary catch-up continues."""

_log = get_logger("node")


class ChainCopiedError(Exception):
    """A bulk copy has extended the chain, so the node must start again."""


class _BatchError(Exception):
    """A batch is incomplete or unconfirmed."""


def is_far_behind(raft: Raft, bootstrap: Bootstrap) -> bool:
    """Return True for a node that lacks many of the blocks from before it became a member."""
    log, last = raft.log, raft.log.last_index
    is_new = raft.member not in {*log.roster.latest.keys, *log.roster.former(last)}
    is_far = log.commit_index == last <= bootstrap.seeds_index - MIN_BLOCKS
    return is_new and is_far and raft.alarm is None


class BulkCopy:
    """The copy of one node that `is_far_behind`."""

    def __init__(
        self, config: NodeConfig, bootstrap: Bootstrap, chain: ChainStore, transport: Transport
    ) -> None:
        self._config = config
        self._bootstrap = bootstrap
        self._chain = chain
        self._transport = transport
        self._start_index = chain.last_index
        self._target_index = bootstrap.seeds_index
        self._meter = JobMeter(chain.last_index)
        self._failures = 0
        self._arrivals = Waiters()
        self._leader: MemberId | None = None
        self._replies: dict[tuple[MemberId, int], BlocksReply | None] = {}
        """The requested ranges, by their source and first block."""
        self._signed: dict[MemberId, bytes] = {}
        self._approvals: dict[MemberId, SignedChanges] = {}
        self._changes: dict[int, Block] = {}
        """The unverified blocks that the peers list as changes of the voters."""

    @property
    def has_saved(self) -> bool:
        """True if the chain has blocks that the Raft core does not see."""
        return self._chain.last_index > self._start_index

    @property
    def progress(self) -> JobProgress:
        """The progress of the copy."""
        return self._meter.progress(self._chain.last_index, self._target_index)

    def receive(self, peer: MemberId, raw: bytes) -> None:
        """Handle a peer's message. Messages for the Raft core are dropped."""
        with suppress(InvalidMessageError):
            match message := decode_signing(raw) or decode_message(raw):
                case BlocksReply() if (peer, message.first) in self._replies:
                    earlier = self._replies[peer, message.first]
                    if earlier is None or not earlier.blocks:
                        self._replies[peer, message.first] = message
                case SignReply():
                    self._signed[peer] = message.signature
                case SignedChanges():
                    self._approvals[peer] = message
                case Heartbeat():
                    self._leader = peer
        self._arrivals.release()

    async def run(self, on_saved: Callable[[Sequence[Block]], None]) -> None:
        """Copy as much as possible. Raises ChainCopiedError if any block was saved."""
        failed: list[MemberId] = []
        while (
            self._target_index - self._chain.last_index > MAX_RANGE_BLOCKS
            and self._failures < MAX_FAILURES
        ):
            while not (peers := self._transport.connected):  # until this node is added
                await self._pause()
                self._meter = JobMeter(self._chain.last_index)
            source = min(peers, key=lambda one: (failed.count(one), one == self._leader, one))
            try:
                blocks, tip, reply = await self._fetch_batch(source)
                await self._confirm(source, tip)
                await uninterrupted(partial(self._save, blocks, reply))
            except (InvalidBlockError, _BatchError, NoSpaceError, OSError) as error:
                member = self._bootstrap.seeds.get(source)
                name = source.hex() if member is None else member.name
                _log.error("bulk_copy_failed", source=name, error=str(error))
                self._changes.clear()
                failed.append(source)
                self._failures += 1
                await asyncio.sleep(RESEND_S)
            else:
                self._failures = 0
                self._target_index = max(self._bootstrap.seeds_index, reply.commit_index)
                on_saved(blocks)
        _log.info("bulk_copy_ended", index=self._chain.last_index, target=self._target_index)
        if self.has_saved:
            raise ChainCopiedError("the node has copied the chain and is starting again")

    async def _fetch_batch(self, source: MemberId) -> tuple[list[Block], Tip, BlocksReply]:
        """Fetch and check the next blocks. Return them with their tip and the last reply."""
        chain = self._chain
        tip = chain.tip(chain.last_index)
        roster = Roster(chain.block(0), map(chain.block, chain.change_indexes()))
        unasked = range(tip.index + 1, self._target_index + 1)[:BATCH_BLOCKS]
        end = unasked.stop
        asked: deque[range] = deque()
        blocks: list[Block] = []
        count, size_bytes = MAX_BULK_BLOCKS, 0
        window = 1  # the first reply shows the source's limit
        self._replies.clear()
        while True:
            while unasked and len(asked) < window and size_bytes < BATCH_BYTES:
                asked.append(self._ask(source, unasked[:count]))
                unasked = unasked[count:]
            if not asked:
                break
            wanted, began_s = asked.popleft(), _now_s()
            reply = await self._reply(source, wanted)
            window = RANGES_IN_FLIGHT if _now_s() - began_s < SLOW_REPLY_S else 1
            frames = reply.blocks[: len(wanted)]
            for start in range(0, len(frames), MAX_RANGE_BLOCKS):
                part = list(map(decode_block, frames[start : start + MAX_RANGE_BLOCKS]))
                tip = self._follow(tip, roster, part)
                blocks += part
                await asyncio.sleep(0)  # `bitnexus status` waits only briefly for a node
            size_bytes += sum(map(len, frames))
            rest = wanted[len(frames) :]
            count = len(frames) if rest else max(count, min(count + 1, MAX_RANGE_BLOCKS))
            if rest and size_bytes >= 2 * BATCH_BYTES:
                break  # this discards the later ranges in flight
            if rest and asked:
                asked.appendleft(self._ask(source, rest))
            elif rest:
                unasked = range(rest.start, end)
        check_signature(blocks[-1])  # a store authenticates its blocks by the last signature
        return blocks, tip, reply

    def _follow(self, tip: Tip, roster: Roster, blocks: Sequence[Block]) -> Tip:
        """Run the checks that are never deferred, and return the new tip."""
        cluster_id, max_format = self._chain.cluster_id, self._config.max_chain_format
        block = blocks[0]
        try:
            for block in blocks:  # separate loops are a quarter faster than one loop
                check_content(block)
            for block in blocks:
                check_links(tip, block, cluster_id=cluster_id, sealers=roster.sealers(block))
                roster.verify(block)
                if is_roster_change(block):
                    check_signature(block)
                    roster.append(block)
                tip = tip_after(tip, block)
        except InvalidBlockError as error:
            raise _BatchError(f"block {block.index}: {error}") from error
        for block in blocks:
            if (fault := records_fault(block)) is not None:
                raise _BatchError(f"block {block.index}: {fault}")
            if block.header.version > max_format:
                raise _BatchError(f"block {block.index} has a format above max_chain_format")
        return tip

    async def _confirm(self, source: MemberId, tip: Tip) -> None:
        """Wait until a majority of the current voters has signed the head at `tip`.

        Earlier voters could hide the later changes, so a majority of the seeds must sign too.
        """
        text = Head(origin_of(self._chain.cluster_id), tip.index + 1, tip.history.root()).text
        signers: set[MemberId] = set()

        def request() -> None:
            for peer in self._transport.connected - signers:
                self._send(peer, SignedChanges({}, wants_reply=True))
                self._send(peer, SignRequest(Subject(tip.index + 1)))

        def unread() -> set[int]:
            listed = {index for one in self._approvals.values() for index in one.signatures}
            return listed - self._changes.keys()

        def is_confirmed() -> bool:
            signed, self._signed = self._signed, {}
            signers.update(key for key in signed if is_valid_signature(key, text, signed[key]))
            seeds = self._bootstrap.seeds.keys()
            return _is_majority(signers, seeds) and _is_majority(signers, self._voters())

        request()
        failure = f"too few voters or members in join.json signed the head at block {tip.index}"
        while unread() or not is_confirmed():
            for index in unread():
                reply = await self._reply(source, self._ask(source, range(index, index + 1)))
                check_content(block := decode_block(reply.blocks[0]))
                if not is_membership_change(block):
                    raise _BatchError(
                        f"block {index} is not the membership change that a peer lists"
                    )
                self._changes[index] = block
            await self._until(lambda: bool(unread()) or is_confirmed(), request, failure)

    def _voters(self) -> AbstractSet[MemberId]:
        """Return the voters after the newest change, or no voters if that change is unproven.

        A change is proven if a majority of earlier proven voters approved it (`node.proofs.quorum`)
        or if it begins the incarnation that this node was invited to.
        """
        cluster_id = self._chain.cluster_id
        voters: AbstractSet[MemberId] = {one.public_key for one in self._bootstrap.genesis.members}
        proven = [voters]
        for index, block in sorted(self._changes.items()):
            text = approval_text(cluster_id, index, block.hash)
            given = {
                pair
                for one in self._approvals.values()
                for pair in one.signatures.get(index, {}).items()
            }
            keys = {
                key
                for key, signature in given
                if any(key in one for one in proven) and is_valid_signature(key, text, signature)
            }
            voters = recorded_change(block).membership.voters
            if block.hash == self._bootstrap.incarnation((cluster_id,)):
                proven = [voters]
            elif any(_is_majority(keys, earlier) for earlier in proven):
                proven.append(voters)
            else:
                voters = set()
        return voters

    def _save(self, blocks: Sequence[Block], reply: BlocksReply) -> None:
        chain, data_dir, last = self._chain, self._config.data_dir, blocks[-1]
        earlier = load_pending(data_dir, chain.last_index)
        save_pending(data_dir, range(earlier.start if earlier else blocks[0].index, last.index + 1))
        state = hard_state_after(chain.hard_state, reply, last, last.index)
        chain.save(hard_state=state, truncate_from=None, blocks=blocks)

    def _ask(self, source: MemberId, wanted: range) -> range:
        self._replies.setdefault((source, wanted.start), None)
        # After a failure, the source verifies its blocks, and so finds and repairs its damage.
        self._send(source, BlocksRequest(wanted.start, wanted[-1], is_bulk=not self._failures))
        return wanted

    async def _reply(self, source: MemberId, wanted: range) -> BlocksReply:
        """Wait for a requested range, and request it again only if it was lost.

        A late range is followed by a probe, which is a repair request that matches no block. The
        source responds in order, so the probe's empty reply arrives first only after a loss.
        """
        key, began_s, probes = (source, wanted.start), _now_s(), 0
        while _now_s() - began_s < (TRANSIT_S if source in self._transport.connected else REPLY_S):
            wait_s = min(RESEND_S * 2**probes, REPLY_S / 2)
            await self._wait(lambda: self._replies[key] is not None, wait_s)
            await asyncio.sleep(0)  # other work runs even if the reply had already arrived
            if (reply := self._replies[key]) is None:
                self._send(source, RepairRequest(wanted.start, b""))
                probes += 1
                continue
            del self._replies[key]
            if reply.blocks:
                return reply
            if not probes:
                break  # the source lacks the range
            self._ask(source, wanted)
            probes = 0
        raise _BatchError(f"the source did not send block {wanted.start}")

    async def _until(
        self, is_done: Callable[[], bool], resend: Callable[[], object], failure: str
    ) -> None:
        """Wait for messages until `is_done`, and resend with exponential backoff."""
        wait_s = RESEND_S
        while wait_s <= REPLY_S / 2:
            await self._wait(is_done, wait_s)
            if is_done():
                return
            wait_s *= 2
            resend()
        raise _BatchError(failure)

    async def _wait(self, is_done: Callable[[], bool], wait_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while not is_done():
                    await self._arrivals.wait()

    async def _pause(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(RESEND_S):
                await self._arrivals.wait()

    def _send(self, peer: MemberId, message: Message) -> None:
        self._transport.send(peer, Channel.CONTROL, msgspec.msgpack.encode(message))


def _now_s() -> float:
    return asyncio.get_running_loop().time()


def _is_majority(keys: AbstractSet[MemberId], voters: AbstractSet[MemberId]) -> bool:
    return len(keys & voters) >= majority_of(len(voters))
