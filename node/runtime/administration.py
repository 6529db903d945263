"""Calls that change the cluster itself: its members, and which of them leads.

Only the leader accepts them; other nodes refuse them as `not-leader`, and the client goes to the
leader. Each call is logged here, with the client that made it and its result. Relies on the loop,
which takes them to the replica and waits for their results.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import structlog

from bitnexus.consensus.membership.changes import Change, ChangeError, ChangeKind, ChangeRefusal
from bitnexus.consensus.membership.members import Member
from bitnexus.node.outcomes import LedgerError, NoLeaderError, UnknownChangeError
from bitnexus.node.peers.http_place import share_http
from bitnexus.node.printable import printable

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bitnexus.consensus.block import Block
    from bitnexus.consensus.membership.changes import Membership
    from bitnexus.node.member.replica import Replica
    from bitnexus.node.runtime.loop import MemberLoop

_IN_PROCESS: Final = "(this process)"
"""Who asked where no client did: no client can be called so."""

_log = structlog.get_logger("node")


@dataclass(frozen=True, slots=True)
class CommittedChange:
    """A change of the membership that is committed: the block that records it, and its members."""

    index: int
    block_hash: bytes
    membership: Membership


class Administration:
    """The administrative calls of one running node. Every one may raise ChangeError.

    `client` is the name of who asked, for the log.

    Raises of all changes besides: UnknownChangeError, where no answer came within `timeout_s`, or
    the leadership was lost meanwhile; the change may be made all the same.
    """

    def __init__(self, loop: MemberLoop, replica: Replica) -> None:
        """Calls go through `loop` alone."""
        self._loop = loop
        self._replica = replica

    @property
    def membership(self) -> Membership:
        """The membership that is in force here."""
        return self._replica.raft.log.roster.latest

    async def add(
        self, member: Member, *, timeout_s: float, client: str = _IN_PROCESS
    ) -> CommittedChange:
        """Adds a learner. It becomes a voter by itself once it has caught up."""
        self._refuse_follower()
        key = member.public_key.hex()
        asked = {"member": member.name, "public_key": key, "peer": member.peer, "http": member.http}
        with _logged(ChangeKind.ADD, client, **asked) as result:
            self._refuse_taken(member)
            return await self._make(Change(ChangeKind.ADD, member), timeout_s, result)

    async def promote(
        self, name: str, *, timeout_s: float, client: str = _IN_PROCESS
    ) -> CommittedChange:
        """Makes a learner that has caught up a voter now."""
        return await self._change(ChangeKind.PROMOTE, name, timeout_s, client)

    async def remove(
        self, name: str, *, timeout_s: float, client: str = _IN_PROCESS
    ) -> CommittedChange:
        """Removes a member. If that is this one, it transfers its leadership once it is removed."""
        return await self._change(ChangeKind.REMOVE, name, timeout_s, client)

    async def move(
        self,
        name: str,
        *,
        peer: str | None,
        http: str | None,
        timeout_s: float,
        client: str = _IN_PROCESS,
    ) -> CommittedChange:
        """Gives a member other addresses; None keeps the one it has."""
        self._refuse_follower()
        with _logged(ChangeKind.MOVE, client, member=name, peer=peer, http=http) as result:
            before = self.membership.named(name)
            after = Member(name, before.public_key, peer or before.peer, http or before.http)
            self._refuse_taken(after, but=name)
            return await self._make(Change(ChangeKind.MOVE, after), timeout_s, result)

    async def transfer_leadership(
        self, to: str | None = None, *, timeout_s: float, client: str = _IN_PROCESS
    ) -> str:
        """Transfers the leadership to the voter `to`, or to the closest; returns the new leader.

        Raises:
            NoLeaderError: nobody else took over within `timeout_s`.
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
                    await self._loop.wait_leader_news()
        except TimeoutError as error:
            raise NoLeaderError(f"nobody took over within {timeout_s:g} s") from error
        # Its own removal may be the latest change here: then only the one before knows it.
        roster = raft.log.roster
        former = [member for member, _ in roster.former(roster.latest_index).values()]
        return next(m.name for m in (*roster.latest.members, *former) if m.public_key == leader)

    async def transfer_leadership_before_stop(self, *, timeout_s: float) -> None:
        """Transfers the leadership of a node that is to stop, if it leads other voters."""
        raft = self._replica.raft
        if raft.leadership is None or {raft.member} == set(raft.log.roster.latest.voters):
            return
        try:
            leader = await self._transfer(None, timeout_s)
        except (ChangeError, NoLeaderError) as error:
            _log.warning("leadership_not_handed_over", reason=str(error))
        else:
            _log.info("leadership_handed_over", leader=leader)

    async def _change(
        self, kind: ChangeKind, name: str, timeout_s: float, client: str
    ) -> CommittedChange:
        """Make a change that is told by a member's name alone."""
        self._refuse_follower()
        with _logged(kind, client, member=name) as result:
            return await self._make(Change(kind, self.membership.named(name)), timeout_s, result)

    def _refuse_follower(self) -> None:
        """A follower's chain may be behind: what it does not know is for the leader to say."""
        if self._replica.raft.leadership is None:
            raise ChangeError(ChangeRefusal.NOT_LEADER, "this node does not lead")

    def _refuse_taken(self, member: Member, *, but: str | None = None) -> None:
        """The core refuses it as well, but for `http`, and cannot say whose it is."""
        for one in self.membership.members:
            if one.name == but:
                continue
            for what in ("name", "public_key", "peer"):
                if getattr(one, what) == getattr(member, what):
                    raise _taken(what, one)
            if share_http(one, member):
                raise _taken("http", one)

    async def _make(
        self, change: Change, timeout_s: float, result: dict[str, object]
    ) -> CommittedChange:
        settled: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def settle(is_committed: bool) -> None:  # noqa: FBT001 - a future's value
            if not settled.done():
                settled.set_result(is_committed)

        block: Block = self._loop.change_membership(change, settle)
        result["index"] = block.index
        membership = self.membership
        try:
            is_committed = await asyncio.wait_for(settled, timeout_s)
        except TimeoutError as error:
            raise UnknownChangeError(
                f"block {block.index} with the change is not committed within {timeout_s:g} s; "
                "it may be later"
            ) from error
        if not is_committed:
            raise UnknownChangeError("another leader took over, and the change is not made")
        return CommittedChange(block.index, block.hash, membership)


def _taken(what: str, one: Member) -> ChangeError:
    return ChangeError(ChangeRefusal.INVALID, f"{what}: is that of the member {one.name}")


@contextmanager
def _logged(change: str, client: str, **asked: str | None) -> Iterator[dict[str, object]]:
    """Log who asked for a change before it is made, and what became of it.

    Yields what to tell of the result. What was asked may hold any text, and stays on its line.
    """
    told = {name: printable(text) for name, text in asked.items() if text is not None}
    log = _log.bind(client=client, change=str(change), **told)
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
        log.warning("change_unknown", **result, detail="this node stops, or nobody waits any more")
        raise
    log.info("change_made", **result)
