"""Follows the event stream, delivers one webhook at a time, and keeps a position file.

The position is saved before each delivery and names the hash of that webhook's block. A crash
therefore repeats at most one webhook, and a restore that removes any block from which the receiver
may have received a webhook is detected.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from datetime import datetime
from pathlib import Path
from typing import Annotated, Final, NoReturn

import msgspec

from bitnexus.cluster.relay.events import RawBlock
from bitnexus.cluster.relay.webhooks import Webhook, WebhookSender
from bitnexus.node.client.calls.event_stream import BlockStream
from bitnexus.node.client.errors import LedgerClientError, UnavailableError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.system.files.staged import write_atomically

_RECONNECT_S: Final = 1.0
_LINE_BYTES: Final = 159
_Count = Annotated[int, msgspec.Meta(ge=0)]


class RelayPosition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of a position file. Everything before `position` in block `index` is done."""

    index: _Count
    hash: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    position: _Count


class RelayStatus(msgspec.Struct, frozen=True):
    """The relay's progress. A lag is None if it is unknown."""

    index: int | None
    delivered: int
    """The number of webhooks that this process has delivered."""
    lag_blocks: int | None
    lag_s: float | None
    """The age of the oldest webhook that is not delivered yet."""


class Relay:
    """Delivers the transfers and account changes whose account names start with `prefix`.

    The balances of all other accounts are null.
    """

    def __init__(
        self,
        ledger: LedgerClient,
        sender: WebhookSender,
        file: Path,
        *,
        from_index: int = 0,
        prefix: str = "",
    ) -> None:
        """`from_index` applies only if `file` does not exist. Raises OSError or ValueError."""
        self._ledger = ledger
        self._sender = sender
        self._file = file
        self._from_index = from_index
        self._prefix = prefix
        self._delivered = 0
        self._pending_since: str | None = None
        self._is_streaming = False
        self._synced_index: int | None = None
        self.position: RelayPosition | None = None
        with suppress(FileNotFoundError):
            self.position = msgspec.json.decode(file.read_bytes(), type=RelayPosition)

    async def run(self, timeout_s: float, warn: Callable[[str], None]) -> NoReturn:
        """Deliver webhooks until cancelled. Calls `warn` after each `timeout_s` without a node.

        Raises:
            PositionError: the chain does not contain the position.
            RejectedError: the nodes reject the token or the prefix, or belong to another cluster.
            ReceiverGoneError: the receiver responded with 410.
            OSError: the position cannot be saved.
        """
        while True:
            try:
                async with aclosing(self._stream(timeout_s).blocks()) as blocks:
                    async for block in blocks:
                        self._is_streaming = True
                        await self._deliver(block)
            except UnavailableError as error:
                self._is_streaming = False
                warn(f"the event stream is unavailable: {error}; retrying")
                await asyncio.sleep(_RECONNECT_S)

    async def status(self) -> RelayStatus:
        """Return the progress, compared with the commit index of a node."""
        last_index = None
        with suppress(LedgerClientError):  # `run` reports the cause
            cluster = await self._ledger.cluster()
            last_index = None if cluster.leader is None else cluster.commit_index
        index = None if self.position is None else self.position.index
        done = self._from_index - 1 if index is None else index
        is_current = last_index is not None and (self._is_streaming or done >= last_index)
        lag_s = 0.0 if is_current else None
        if self._pending_since is not None:
            done -= 1
            age_s = time.time() - datetime.fromisoformat(self._pending_since).timestamp()
            lag_s = round(max(age_s, 0), 3)
        lag_blocks = None if last_index is None else max(last_index - done, 0)
        return RelayStatus(index, self._delivered, lag_blocks, lag_s)

    def _stream(self, timeout_s: float) -> BlockStream[RawBlock]:
        saved = self.position
        return BlockStream(
            self._ledger._session,  # noqa: SLF001 - the client's own streams drop unknown fields
            self._from_index if saved is None else saved.index + 1,
            timeout_s,
            RawBlock,
            previous_hash=None if saved is None else saved.hash,
            filters={"user_prefix": self._prefix},
            repeats_previous=saved is not None and saved.index > 0,
        )

    async def _deliver(self, block: RawBlock) -> None:
        saved = self.position
        next_position = saved.position if saved and saved.index == block.index else 0
        for position, webhook in block.webhooks:
            if position >= next_position:
                self._pending_since = block.timestamp
                self._save(RelayPosition(block.index, block.hash, position))
                await self._sender.deliver(self._outgoing(webhook))
                self._delivered += 1
                next_position = position + 1
        self._pending_since = None
        self._save(RelayPosition(block.index, block.hash, next_position))

    def _outgoing(self, webhook: Webhook) -> Webhook:
        """Hide the other balances. Add the cluster to the id, because shards can share ids."""
        cluster_id = self._ledger._session.http.pin.cluster_id or ""  # noqa: SLF001 - the stream has pinned it
        webhook = webhook._replace(id=f"msg_{cluster_id[:16]}_{webhook.id}")
        return webhook.limited_to(self._prefix) if self._prefix else webhook

    def _save(self, position: RelayPosition) -> None:
        """Sync a block's first position, and overwrite it in place with the later positions.

        An overwrite changes one sector and keeps the size, so a power failure can only lose it.
        """
        text = msgspec.json.encode(position).decode().ljust(_LINE_BYTES) + "\n"
        if position.index == self._synced_index:
            with self._file.open("r+b") as stream:
                stream.write(text.encode())
        else:
            write_atomically(self._file, text)
        self.position, self._synced_index = position, position.index
