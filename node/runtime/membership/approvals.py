"""Signs each applied change of the voters, and keeps the signatures of the other members.

A verifier follows a change only if a majority of the previous voters signed it, and those voters
may later be gone. Each member therefore saves all signatures, and exchanges them with its peers
whenever it applies a change or a peer connects. A new member receives them in the same way.
Signatures are verified when they are received or loaded, so the file needs no checksum.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from nacl.signing import SigningKey

from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.messages import MemberId
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.replica import Replica
from bitnexus.node.peers.signatures import Signatures, SignedChanges
from bitnexus.node.proofs.quorum import Quorum, voters_at
from bitnexus.node.proofs.signed_head import approval_text, is_valid_signature, note_of
from bitnexus.node.system.aio.futures import Waiters, uninterrupted
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.node.system.log import get_logger
from bitnexus.storage.chain.contract import Chain
from bitnexus.storage.errors import DamagedBlockError, DamagedStoreError

APPROVALS_FILE: Final = "approvals.json"
EXCHANGE_S: Final = 3.0
"""How long after a change `wait_exchanged` waits for the signatures of a majority."""

_log = get_logger("node")


@dataclass(slots=True)
class _Change:
    """An applied block that changed the voters."""

    text: str
    members: frozenset[MemberId]
    """The members before the change, whose signatures are kept."""
    before: Quorum
    after: Quorum
    is_recovery: bool
    signatures: Signatures = field(default_factory=dict)
    """Replaced, never modified, because the event loop reads it while a thread merges."""


class ChangeApprovals:
    """The signatures on one chain's changes of the voters. `run` works off the commit path."""

    def __init__(
        self,
        chain: Chain,
        replica: Replica,
        *,
        signing_key: SigningKey,
        data_dir: Path,
        send: Callable[[MemberId, Channel, bytes], bool],
    ) -> None:
        self._chain = chain
        self._replica = replica
        self._signing_key = signing_key
        self._file = data_dir / APPROVALS_FILE
        self._send = send
        self._roster: Roster | None = None
        """The applied changes. Only the thread uses it, unlike the roster of the Raft log."""
        self._changes: dict[int, _Change] = {}
        self._saved: dict[int, Signatures] = {}
        self._read_through = -1
        self._recent: list[_Change] = []
        self._exchange_ends_s = 0.0
        self._inbox: dict[MemberId, dict[int, Signatures]] = {}
        self._due: dict[MemberId, bool] = {}
        """The peers to send the signatures to, each with the value of `wants_reply`."""
        self._wake = asyncio.Event()
        self._progress = Waiters()

    def on_applied(self) -> None:
        """Start signing if a membership change may have been applied."""
        if self._replica.raft.log.roster.latest_index > self._read_through:
            self._wake.set()

    def on_connect(self, peer: MemberId) -> None:
        """Exchange the signatures with a peer that has connected."""
        self._due[peer] = True
        self._wake.set()

    def receive(self, peer: MemberId, message: SignedChanges) -> None:
        """Queue a peer's signatures for verification. They replace its previous message."""
        self._inbox[peer] = message.signatures
        if message.wants_reply:
            self._due.setdefault(peer, False)
        self._wake.set()

    def notes(self, size: int, head_signers: AbstractSet[MemberId]) -> dict[int, str]:
        """Return the approvals that a verifier needs in addition to a head, by block index."""
        notes: dict[int, str] = {}
        trusted: list[Quorum] = []
        for index, change in self._changes.items():
            trusted = trusted or [change.before]
            if index >= size or trusted[-1].is_met(head_signers):
                break
            if change.is_recovery:
                trusted = [change.after]
                continue
            if change.signatures:
                notes[index] = note_of(change.text, change.signatures)
            keys = change.signatures.keys() | head_signers
            if any(earlier.is_met(keys) for earlier in reversed(trusted)):
                trusted.append(change.after)
        return notes

    async def wait_exchanged(self, timeout_s: float = EXCHANGE_S) -> None:
        """Wait briefly until a majority has signed each change that was just applied."""
        with suppress(TimeoutError):
            async with asyncio.timeout(min(timeout_s, EXCHANGE_S)):
                log = self._replica.raft.log
                committed = log.commit_index
                while self._read_through < min(committed, log.roster.latest_index):
                    await self._progress.wait()
                async with asyncio.timeout(self._exchange_ends_s - time.monotonic()):
                    while self._recent:
                        await self._progress.wait()

    async def run(self) -> None:
        """Sign, merge, save and send until cancelled."""
        self._saved = await asyncio.to_thread(self._load)
        while True:
            self._wake.clear()
            inbox, self._inbox = self._inbox, {}
            due, self._due = self._due, {}
            through = self._replica.applied_index
            changes, through = await uninterrupted(partial(self._update, through, inbox.values()))
            if new := [change for index, change in changes.items() if index not in self._changes]:
                self._recent = (
                    self._recent + new if time.monotonic() < self._exchange_ends_s else new
                )
                self._exchange_ends_s = time.monotonic() + EXCHANGE_S
                due = dict.fromkeys(self._replica.fetching.peers, True)
            self._changes, self._read_through = changes, through
            held = {index: change.signatures for index, change in changes.items()}
            for peer, wants_reply in due.items() if held else ():
                message = SignedChanges(held, wants_reply)
                self._send(peer, Channel.BULK, msgspec.msgpack.encode(message))
            self._recent = [
                change
                for change in self._recent
                if not change.is_recovery and not change.before.is_met(change.signatures.keys())
            ]
            self._progress.release()
            await self._wake.wait()

    def _update(
        self, through: int, received: Iterable[dict[int, Signatures]]
    ) -> tuple[dict[int, _Change], int]:
        """Return the changes with all valid signatures, and the last block that was read."""
        changes = dict(self._changes)
        try:
            self._read_changes(through, changes)
        except (DamagedBlockError, DamagedStoreError) as error:  # the next applied block retries
            _log.warning("approvals_delayed", error=str(error))
            through = self._read_through
        for given in (self._saved, *received):
            for index in given.keys() & changes.keys():
                change = changes[index]
                change.signatures = change.signatures | {
                    key: signature
                    for key, signature in given[index].items()
                    if key in change.members
                    and key not in change.signatures
                    and is_valid_signature(key, change.text, signature)
                }
        # After a restart, the file can cover changes that are not applied again yet.
        self._save(self._saved | {index: change.signatures for index, change in changes.items()})
        return changes, through

    def _read_changes(self, through: int, changes: dict[int, _Change]) -> None:
        """Add the new changes of the voters up to block `through`, with this member's signature."""
        roster = self._roster = self._roster or Roster(self._chain.block(0))
        own_key = bytes(self._signing_key.verify_key)
        for index in self._chain.change_indexes():
            if not max(self._read_through, roster.latest_index) < index <= through:
                continue
            block, before = self._chain.block(index), roster.latest
            roster.append(block)
            if roster.latest.voters != before.voters:
                text = approval_text(self._chain.cluster_id, index, block.hash)
                quorums = voters_at(roster, index - 1), voters_at(roster, index)
                changes[index] = _Change(
                    text, before.keys, *quorums, roster.incarnation == block.hash
                )
                if own_key in before.keys:
                    signature = self._signing_key.sign(text.encode()).signature
                    changes[index].signatures = {own_key: signature}

    def _load(self) -> dict[int, Signatures]:
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=dict[int, Signatures])
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, msgspec.DecodeError) as error:  # the peers have copies
            _log.warning("approvals_damaged", file=str(self._file), error=str(error))
            return {}

    def _save(self, signatures: dict[int, Signatures]) -> None:
        if signatures == self._saved:
            return
        try:
            write_atomically(self._file, msgspec.json.encode(signatures).decode() + "\n")
        except OSError as error:  # A full disk is not fatal. The next exchange retries the write.
            _log.warning("approvals_not_saved", error=str(error))
        else:
            self._saved = signatures
