"""Finds other histories of the cluster, and stops the node if a recovery supersedes its chain.

A node requests the history of each member that is silent or stopped, and of the members that
its own recovery removed. Its backup process reads the repository
(`node.recovery.repository.recoveries`).
No node sends a recovery unasked, so a restored copy at another address cannot stop the original.
The evidence is saved in the data directory, and verified again at each start.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.consensus.block import InvalidBlockError
from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import MemberId
from bitnexus.consensus.raft import Raft
from bitnexus.node.config import NodeConfig
from bitnexus.node.peers.history_probe import (
    ClusterHistory,
    fetch_history,
    http_address,
    is_serving,
    request_text,
    start_request,
)
from bitnexus.node.proofs.recoveries import OtherRecovery, OwnHistory, decode_evidence
from bitnexus.node.proofs.signed_head import is_valid_signature
from bitnexus.node.recovery.bootstrap import Bootstrap
from bitnexus.node.recovery.repository.recoveries import RECOVERIES, save_evidence
from bitnexus.node.system.aio.futures import uninterrupted
from bitnexus.node.system.log import get_logger
from bitnexus.storage.chain.contract import Chain
from bitnexus.storage.errors import StorageError

POLL_S: Final = 2.0
REQUEST_S: Final = 1.0
"""How long a check waits for responses. A later response counts in a later check."""
FIRST_BACKUP_S: Final = 5.0
"""How long the start of a node waits for its backup process to read the repository."""
NEW_ADDRESS_S: Final = 2.0
"""How long a membership change waits for a response from the member's new address."""
_SOCKET_TIMEOUT_S: Final = 5.0

_log = get_logger("node")


class HistoryMonitor:
    """Compares one node's history with other histories. Use it from one asyncio loop only."""

    def __init__(
        self,
        config: NodeConfig,
        bootstrap: Bootstrap,
        raft: Raft,
        chain: Chain,
        *,
        halt: Callable[[Alarm], None],
        in_service: Callable[[], set[MemberId]],
        may_publish: Callable[[], bool],
    ) -> None:
        """`halt` stops the node with an alarm. `may_publish` releases its own evidence."""
        self._may_publish = may_publish
        # A restored cluster uses TLS even if the original did not.
        self._schemes = ("https", "http") if config.tls_certificate else ("http", "https")
        self._config = config
        self._raft_log = raft.log
        self._roster = raft.log.roster
        self._joined_index = bootstrap.seeds_index
        self._chain = chain
        self._halt = halt
        self._in_service = in_service
        self._incarnation = bootstrap.incarnation(self._roster.incarnations)
        self._own_key = bootstrap.identity.public_key
        self._request_text = request_text(chain.cluster_id)
        signature = bootstrap.identity.signing_key.sign(self._request_text.encode()).signature
        self._query = f"?member={self._own_key.hex()}&signature={signature.hex()}"
        self._requests: dict[str, asyncio.Future[ClusterHistory | None]] = {}
        self._others: dict[str, str] = {}
        """The incarnation at each address that reported another history of this cluster."""
        self._judged: dict[str, object] = {}
        """The last content from each source that did not stop the node."""
        self._evidence: Sequence[bytes] = ()
        self._superseded_by: OtherRecovery | None = None
        self._is_saved = False

    @property
    def incarnations(self) -> tuple[bytes, ...]:
        """The node's incarnations, oldest first. A new member may lack some until it catches up."""
        return tuple(dict.fromkeys((*self._roster.incarnations, self._incarnation)))

    @property
    def alarm(self) -> Alarm | None:
        """The SPLITBRAIN alarm if another history responds while this node is in service."""
        if not self._others or self._superseded_by is not None:
            return None
        other = min(self._others.values())
        addresses = ", ".join(sorted(at for at, one in self._others.items() if one == other))
        return AlarmCode.SPLITBRAIN.alarm(
            f"this node runs incarnation {self._incarnation.hex()}, but incarnation "
            f"{other} responds at {addresses}. Shut down the nodes of the abandoned history, and "
            "reconcile its transfers (docs/operate/forced-recovery.md#two-histories)"
        )

    def history(self, member: bytes, signature: bytes) -> ClusterHistory:
        """Return the response for a caller. Only a current or former member receives evidence.

        A stopped node returns the evidence that stopped it, and never that of its own recovery.
        Of two rival recoveries, the one that is checked second therefore continues.
        """
        roster = self._roster
        is_known = member in roster.latest.keys or member in roster.former(roster.latest_index)
        is_member = is_known and is_valid_signature(member, self._request_text, signature)
        is_withheld = self._superseded_by is None and not self._may_publish()
        return ClusterHistory(
            incarnations=[one.hex() for one in self.incarnations],
            changes=list(self._evidence) if is_member and not is_withheld else [],
        )

    async def check_first(self, backup_read: asyncio.Event | None) -> None:
        """Check all sources once, within a bounded time. Call this before serving clients."""
        deadline_s = asyncio.get_running_loop().time() + FIRST_BACKUP_S
        await self.check()
        if backup_read is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline_s):
                    await backup_read.wait()
            await self.check_files()

    async def find_old_site(self) -> str | None:
        """Return the address of a ready node of the incarnation that the last recovery replaced."""
        check = partial(
            is_serving,
            schemes=self._schemes,
            timeout_s=_SOCKET_TIMEOUT_S,
            incarnation=self._roster.incarnations[-2],
        )
        waiting = {start_request(partial(check, at)): at for at in self._addresses()}
        while waiting:
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for request in done:
                address = waiting.pop(request)
                if request.result():
                    return address
        return None

    async def check_address(self, member: Member, timeout_s: float) -> None:
        """Raise ChangeError if another incarnation responds at a member's new HTTP address.

        The nodes would poll that address, and halt if it served the evidence of a restore drill.
        """
        request = self._request(address := http_address(member), query="")
        await asyncio.wait([request], timeout=min(timeout_s, NEW_ADDRESS_S))
        history = request.result() if request.done() else None
        if history is None or history.incarnations[0] != self._chain.cluster_id.hex():
            return
        if (other := history.incarnations[-1]) != self._incarnation.hex():
            raise ChangeError(
                ChangeRefusal.INVALID,
                f"http: a node of incarnation {other} responds at {address}, but this cluster runs "
                f"incarnation {self._incarnation.hex()}. That node belongs to a restore drill or "
                "an old site, and a drill would halt this cluster. Shut that node down "
                "permanently, or choose another address (docs/operate/restoring.md#end-a-drill)",
            )

    async def run(self) -> NoReturn:
        """Check all sources periodically until cancelled."""
        while True:
            await asyncio.sleep(POLL_S)
            await self.check()

    async def check(self) -> None:
        """Check the saved evidence, and then the members that may run another history."""
        await self.check_files()
        if self._superseded_by is None and self._has_caught_up:
            await self._check_members()
        if self._superseded_by is not None and not self._is_saved:
            try:
                await uninterrupted(
                    partial(save_evidence, self._config.data_dir, self._superseded_by)
                )
            except OSError as error:  # the next check retries
                _log.error("recovery_not_saved", error=str(error))
            else:
                self._is_saved = True

    async def check_files(self) -> None:
        """Stop the node if its data directory has the evidence of a superseding recovery."""
        if self._superseded_by is not None or not self._has_caught_up:
            return
        if not self._evidence and self._roster.recoveries:
            with suppress(StorageError):  # the node repairs the block, and the next check retries
                self._evidence = await uninterrupted(lambda: OwnHistory(self._chain).evidence())
        for source, content in (await asyncio.to_thread(self._read_files)).items():
            if await self._judge(source, content):
                self._is_saved = True
                return

    @property
    def _has_caught_up(self) -> bool:
        """False while a new member's chain may lack a recovery, or still trust a retired key."""
        # Evidence is compared with the chain on disk, which lags behind the roster.
        has_joined = self._raft_log.saved_index >= self._joined_index
        return has_joined and self._roster.incarnation == self._incarnation

    def _read_files(self) -> dict[str, bytes]:
        found = {}
        with suppress(OSError):
            for file in sorted((self._config.data_dir / RECOVERIES).glob("*.json")):
                with suppress(OSError):
                    found[str(file)] = file.read_bytes()
        return found

    async def _check_members(self) -> None:
        addresses = self._addresses()
        for address in addresses - self._requests.keys():
            self._requests[address] = self._request(address, query=self._query)
        if waiting := [self._requests[address] for address in addresses]:
            await asyncio.wait(waiting, timeout=REQUEST_S)
        before = self.alarm
        self._others = {at: one for at, one in self._others.items() if at in addresses}
        for address in [at for at, request in self._requests.items() if request.done()]:
            history = self._requests.pop(address).result()
            self._others.pop(address, None)
            if history is None or history.incarnations[0] != self._chain.cluster_id.hex():
                continue
            if history.changes and await self._judge(address, history.changes):
                return
            if history.incarnations[-1] != self._incarnation.hex():
                self._others[address] = history.incarnations[-1]
        if self.alarm not in {None, before}:
            _log.error("other_history_responds", detail=str(self.alarm))

    def _addresses(self) -> set[str]:
        """Return the HTTP addresses at which another history may respond."""
        roster = self._roster
        working = {self._own_key, *self._in_service()}
        last_recovery = max((index for index, _, _ in roster.recoveries), default=None)
        former = roster.former(roster.latest_index).values()
        members = [*roster.latest.members, *(one for one, at in former if at == last_recovery)]
        in_use = {http_address(one) for one in members if one.public_key in working}
        return set(map(http_address, members)) - in_use

    def _request(self, address: str, *, query: str) -> asyncio.Future[ClusterHistory | None]:
        fetch = partial(fetch_history, schemes=self._schemes, timeout_s=_SOCKET_TIMEOUT_S)
        return start_request(partial(fetch, address, query=query))

    async def _judge(self, source: str, content: bytes | list[bytes]) -> bool:
        """Verify an evidence file or a list of blocks. Return True if it stopped the node."""
        state = content, self._roster.latest_index
        if self._judged.get(source) == state:
            return False

        def verify() -> OtherRecovery | None:
            evidence = decode_evidence(content) if isinstance(content, bytes) else content
            return OwnHistory(self._chain).superseded_by(evidence, self._config.ignored_recoveries)

        try:
            recovery = await uninterrupted(verify)
        except StorageError:  # the node repairs the block, and the next check retries
            return False
        except InvalidBlockError as error:
            _log.warning("recovery_invalid", source=source, error=str(error))
            recovery = None
        if recovery is None:
            self._judged[source] = state
            return False
        self._superseded_by, self._evidence = recovery, recovery.evidence
        self._halt(
            AlarmCode.SUPERSEDED.alarm(
                f"this node runs incarnation {self._incarnation.hex()}, but "
                f"{recovery.member} was recovered at block {recovery.block.index} as incarnation "
                f"{recovery.block.hash.hex()}. This node accepts no writes. Shut it down, keep its "
                "data, and reconcile its transfers. If that recovery was a mistake, set "
                "ignored_recoveries (docs/operate/forced-recovery.md#two-histories)"
            )
        )
        return True
