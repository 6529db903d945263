"""Performs membership changes and leadership transfers, and logs each with its client and result.

Only the leader accepts these requests. Other nodes reject them with `not-leader`, and the client
retries at the leader.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final

from bitnexus.consensus.block import MAX_CHAIN_FORMAT, Block
from bitnexus.consensus.membership.changes import (
    Change,
    ChangeError,
    ChangeKind,
    ChangeRefusal,
    Membership,
    RecoveryKeyChange,
)
from bitnexus.consensus.membership.history import RECOVERY_KEY_FORMAT
from bitnexus.consensus.membership.members import Member
from bitnexus.node.member.replica import Replica
from bitnexus.node.peers.http_place import share_http
from bitnexus.node.protocol.outcomes import (
    ChainFormatError,
    LedgerError,
    NoLeaderError,
    UnknownChangeError,
)
from bitnexus.node.runtime.loop import MemberLoop
from bitnexus.node.runtime.membership.format_switch import NewChain
from bitnexus.node.system.log import get_logger
from bitnexus.node.system.printable import printable

_IN_PROCESS: Final = "(this process)"
"""The client name that is logged for in-process calls. No real client can have this name."""

_REGISTER_RETRY_S: Final = 1.0
_REGISTER_TIMEOUT_S: Final = 10.0

_log = get_logger("node")


@dataclass(frozen=True, slots=True)
class CommittedChange:
    """A committed membership change: its block and the resulting membership."""

    index: int
    block_hash: bytes
    membership: Membership


class Administration:
    """The administrative operations of a running node.

    Every method may raise ChangeError. A membership change raises UnknownChangeError if it times
    out or the node loses leadership; the change may still take effect. `client` names the caller in
    the log.
    """

    def __init__(
        self,
        loop: MemberLoop,
        replica: Replica,
        *,
        switch_format: Callable[[int, float], Awaitable[None]],
        wait_approved: Callable[[float], Awaitable[None]],
        confirm_clock: Callable[[], Awaitable[int]],
        check_promotion: Callable[[Member], Awaitable[None]],
        check_address: Callable[[Member, float], Awaitable[None]],
    ) -> None:
        """`switch_format` takes a chain format and a timeout; see `Node.switch_format`."""
        self._switch_format = switch_format
        self._wait_approved = wait_approved
        self._confirm_clock = confirm_clock
        self._check_promotion = check_promotion
        self._check_address = check_address
        self._loop = loop
        self._replica = replica

    @property
    def membership(self) -> Membership:
        """The latest membership in this node's log."""
        return self._replica.raft.log.roster.latest

    async def add(
        self, member: Member, *, timeout_s: float, client: str = _IN_PROCESS
    ) -> CommittedChange:
        """Add a learner. It is promoted to voter automatically when it has caught up."""
        self._refuse_follower()
        key = member.public_key.hex()
        asked = {"member": member.name, "public_key": key, "peer": member.peer, "http": member.http}
        with _logged(ChangeKind.ADD, client, **asked) as result:
            return await self._place(Change(ChangeKind.ADD, member), timeout_s, result)

    async def promote(
        self, name: str, *, timeout_s: float, client: str = _IN_PROCESS
    ) -> CommittedChange:
        """Promote a learner that has caught up to voter."""
        self._refuse_follower()
        with _logged(ChangeKind.PROMOTE, client, member=name) as result:
            await self._check_promotion(self.membership.named(name))
            change = Change(ChangeKind.PROMOTE, self.membership.named(name))
            return await self._make(change, timeout_s, result)

    async def remove(
        self,
        name: str,
        *,
        timeout_s: float,
        client: str = _IN_PROCESS,
        successor: Member | None = None,
    ) -> CommittedChange:
        """Remove a member. A leader that removes itself then transfers leadership.

        The removal is refused if `successor` could not be added afterwards.
        """
        ends_s = time.monotonic() + timeout_s
        self._refuse_follower()
        with _logged(ChangeKind.REMOVE, client, member=name) as result:
            old = self.membership.named(name)
            if successor is not None:
                self._refuse_taken(successor, but=name)
                self._replica.raft.log.roster.plan_replacement(old, successor)
                await self._check_address(successor, timeout_s / 2)
                timeout_s = round(ends_s - time.monotonic(), 1)
            made = await self._make(Change(ChangeKind.REMOVE, old), timeout_s, result)
        # The operator may now destroy the member, whose signature the change may need.
        await self._wait_approved(ends_s - time.monotonic())
        return made

    async def move(
        self,
        name: str,
        *,
        peer: str | None,
        http: str | None,
        timeout_s: float,
        client: str = _IN_PROCESS,
    ) -> CommittedChange:
        """Change a member's addresses. None keeps the current address."""
        self._refuse_follower()
        with _logged(ChangeKind.MOVE, client, member=name, peer=peer, http=http) as result:
            before = self.membership.named(name)
            after = Member(name, before.public_key, peer or before.peer, http or before.http)
            return await self._place(Change(ChangeKind.MOVE, after), timeout_s, result)

    async def upgrade(
        self, *, to: int = MAX_CHAIN_FORMAT, timeout_s: float, client: str = _IN_PROCESS
    ) -> int:
        """Switch the chain to the format `to`, and return that format. Any node accepts this."""
        with _logged("upgrade", client, to=str(to)) as result:
            if to > MAX_CHAIN_FORMAT:
                detail = f"format {to} is unknown. This node's newest format is {MAX_CHAIN_FORMAT}"
                raise ChangeError(ChangeRefusal.INVALID, detail)
            await self._switch(to, timeout_s)
            if (current := self._replica.format_switch.applied_format) > to:
                detail = f"the chain has format {current}, and cannot return to format {to}"
                raise ChangeError(ChangeRefusal.INVALID, detail)
            result["chain_format"] = to
            return to

    async def set_recovery_key(
        self, public_key: bytes, *, timeout_s: float, client: str = _IN_PROCESS
    ) -> CommittedChange:
        """Register or replace the recovery key. The chain needs format 2 or later."""
        self._refuse_follower()
        with _logged(ChangeKind.SET_RECOVERY_KEY, client, public_key=public_key.hex()) as result:
            change = RecoveryKeyChange(public_key)
            if (current := self._replica.format_switch.applied_format) < RECOVERY_KEY_FORMAT:
                detail = (
                    f"a recovery key needs chain format {RECOVERY_KEY_FORMAT}, but the chain has "
                    f"format {current}. First run `bitnexus cluster upgrade`"
                )
                raise ChangeError(ChangeRefusal.FORMAT_NOT_ACCEPTED, detail)
            return await self._make(change, timeout_s, result)

    async def confirm_clock(self, *, client: str = _IN_PROCESS) -> int:
        """Adopt a forward step of this node's clock, and return its size in seconds, or 0."""
        with _logged("confirm-clock", client) as result:
            result["step_s"] = step_s = await self._confirm_clock()
            return step_s

    async def initialize_chain(
        self,
        new_chain: NewChain,
        reported: Callable[[], Mapping[Member, int]],
        recovery_key: bytes | None,
    ) -> None:
        """Switch a new chain to its initial format, and register a key, when this node leads.

        Returns once the format is settled and, if a key is given, the chain has any recovery key.
        """
        raft, switch = self._replica.raft, self._replica.format_switch
        while new_chain.is_open and switch.applied_format == 1:
            if self._replica.applied_index > 0:
                if (wanted := new_chain.initial_format(reported())) == 1:
                    break
                if raft.leadership is not None:
                    with suppress(ChangeError, LedgerError):  # a switch waits for all members
                        await self._switch(wanted, _REGISTER_TIMEOUT_S)
                        break
                await self._wait_for_retry()
            else:
                await self._loop.wait_applied(0)
        new_chain.close()
        if recovery_key is not None and switch.applied_format < RECOVERY_KEY_FORMAT:
            _log.warning("recovery_key_not_registered", advice="run `bitnexus cluster upgrade`")
        while recovery_key is not None and (
            raft.log.roster.recovery_key is None
            or raft.log.roster.latest_index > raft.log.commit_index
        ):
            can_register = switch.applied_format >= RECOVERY_KEY_FORMAT
            if raft.leadership is not None and can_register and not raft.log.roster.recovery_key:
                with suppress(ChangeError, LedgerError):
                    await self.set_recovery_key(recovery_key, timeout_s=_REGISTER_TIMEOUT_S)
            await self._wait_for_retry()

    async def _wait_for_retry(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_REGISTER_RETRY_S):
                await self._loop.wait_leader_change()

    async def _switch(self, chain_format: int, timeout_s: float) -> None:
        try:
            await self._switch_format(chain_format, timeout_s)
        except ChainFormatError as error:
            raise ChangeError(ChangeRefusal.FORMAT_NOT_ACCEPTED, str(error)) from error

    async def transfer_leadership(
        self, to: str | None = None, *, timeout_s: float, client: str = _IN_PROCESS
    ) -> str:
        """Transfer leadership to `to` or to the most up-to-date voter, and return its name.

        Raises:
            NoLeaderError: no other member became leader within `timeout_s`.
        """
        self._refuse_follower()
        with _logged("transfer-leadership", client, to=to) as result:
            leader = await self._transfer(to, timeout_s)
            result["leader"] = leader
            return leader

    async def _transfer(self, to: str | None, timeout_s: float) -> str:
        target = self.membership.named(to).public_key if to is not None else None
        raft = self._replica.raft
        self._loop.transfer_leadership(target)
        try:
            async with asyncio.timeout(timeout_s):
                while (leader := raft.leader) in {None, raft.member}:
                    await self._loop.wait_leader_change()
        except TimeoutError as error:
            raise NoLeaderError(f"no other member became leader within {timeout_s:g} s") from error
        # The new leader may be missing from this node's latest membership.
        roster = raft.log.roster
        former = [member for member, _ in roster.former(roster.latest_index).values()]
        return next(m.name for m in (*roster.latest.members, *former) if m.public_key == leader)

    async def transfer_leadership_before_stop(self, *, timeout_s: float) -> None:
        """Transfer leadership before shutdown if this node is the leader and not the only voter."""
        raft = self._replica.raft
        if raft.leadership is None or {raft.member} == set(raft.log.roster.latest.voters):
            return
        try:
            leader = await self._transfer(None, timeout_s)
        except (ChangeError, NoLeaderError) as error:
            _log.warning("leadership_not_handed_over", reason=str(error))
        else:
            _log.info("leadership_handed_over", leader=leader)

    async def _place(
        self, change: Change, timeout_s: float, result: dict[str, object]
    ) -> CommittedChange:
        """Add or move a member, unless its name, key or addresses are in use."""
        member = change.member
        moved = member.name if change.kind is ChangeKind.MOVE else None
        self._refuse_taken(member, but=moved)
        self.membership.after(change)  # an invalid address must not be contacted
        started_s = time.monotonic()
        await self._check_address(member, timeout_s / 2)
        self._refuse_taken(member, but=moved)  # another change may have been made meanwhile
        return await self._make(change, timeout_s - round(time.monotonic() - started_s, 1), result)

    def _refuse_follower(self) -> None:
        """Reject the request on a follower, whose membership may be out of date."""
        if self._replica.raft.leadership is None:
            raise ChangeError(ChangeRefusal.NOT_LEADER, "this node is not the leader")

    def _refuse_taken(self, member: Member, *, but: str | None = None) -> None:
        """Raise ChangeError if another member already uses the name, key or address."""
        for one in self.membership.members:
            if one.name == but:
                continue
            for what in ("name", "public_key", "peer"):
                if getattr(one, what) == getattr(member, what):
                    raise _taken(what, one)
            if share_http(one, member):
                raise _taken("http", one)

    async def _make(
        self, change: Change | RecoveryKeyChange, timeout_s: float, result: dict[str, object]
    ) -> CommittedChange:
        settled: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def settle(is_committed: bool) -> None:  # noqa: FBT001 - a future's value
            if not settled.done():
                settled.set_result(is_committed)

        block: Block = self._loop.change_membership(change, settle)
        result["index"] = block.index
        membership = self.membership
        try:
            async with asyncio.timeout(timeout_s):
                is_committed = await settled
        except TimeoutError as error:
            raise UnknownChangeError(
                f"the membership change in block {block.index} was not committed within "
                f"{timeout_s:g} s. It may still be committed later"
            ) from error
        if not is_committed:
            raise UnknownChangeError("the leader changed and the membership change was discarded")
        return CommittedChange(block.index, block.hash, membership)


def _taken(what: str, one: Member) -> ChangeError:
    return ChangeError(ChangeRefusal.INVALID, f"{what}: already used by member {one.name}")


@contextmanager
def _logged(change: str, client: str, **asked: str | None) -> Iterator[dict[str, object]]:
    """Log a change request and then its result. Yield a dict for the result's log fields.

    The client's values are escaped, so they cannot forge a log line.
    """
    fields = {name: printable(text) for name, text in asked.items() if text is not None}
    log = _log.bind(client=client, change=str(change), **fields)
    log.info("change_asked")
    result: dict[str, object] = {}
    try:
        yield result
    except ChangeError as error:
        log.warning("change_refused", reason=str(error.reason), detail=printable(error.detail))
        raise
    except LedgerError as error:
        log.warning("change_unknown", **result, detail=printable(str(error)))
        raise
    except asyncio.CancelledError:
        log.warning(
            "change_unknown", **result, detail="the node stopped or the request was cancelled"
        )
        raise
    log.info("change_made", **result)
