"""Keeps a node from sealing while its chain is a copy that may lack committed blocks.

The chain is current once the backup repository or PostgreSQL has blocks but no transaction that
the chain lacks, or once another leader has committed a transaction. A node without such a copy has
nothing to compare its chain with, so it does not wait.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.node.recovery.repository.divergence import has_transactions
from bitnexus.node.system.aio.futures import resolver, uninterrupted
from bitnexus.node.system.files.chain_origin import ORIGIN_FILE, is_copy, save_origin
from bitnexus.node.system.files.recovery_marker import COPY_SETTINGS
from bitnexus.node.system.log import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.node.config import NodeConfig
    from bitnexus.node.runtime.loop import MemberLoop
    from bitnexus.storage.chain.store import ChainStore

POLL_S: Final = 0.1

_log = get_logger("node")


class CopiedChain:
    """Whether one node's chain is an unconfirmed copy. Use it from one asyncio loop only."""

    def __init__(self, config: NodeConfig, *, on_confirmed: Callable[[], None]) -> None:
        self._config = config
        self._on_confirmed = on_confirmed
        self._settings = [name for name in COPY_SETTINGS if getattr(config, name) is not None]
        self.confirmed = asyncio.Event()
        if not (self._settings and is_copy(config.data_dir, config.chain_dir)):
            self.confirmed.set()
            self.accept()

    @property
    def alarm(self) -> Alarm | None:
        """The PENDING alarm until the chain is confirmed."""
        if self.confirmed.is_set():
            return None
        return AlarmCode.PENDING.alarm(
            "this node's chain file is a copy, and may lack payments. As the leader, this node "
            f"records nothing until it can compare the chain with {' or '.join(self._settings)}, "
            "which is empty, unreadable or different. Make that copy readable. If the node was "
            f"only moved, you can instead delete {ORIGIN_FILE} in its data directory and restart "
            "it (docs/operate/forced-recovery.md#a-copied-data-directory)"
        )

    def confirm(self) -> None:
        """Record that the chain is current, and let the node seal."""
        if not self.confirmed.is_set():
            self.confirmed.set()
            self.accept()
            self._on_confirmed()

    def accept(self) -> None:
        """Let the next start treat the chain file as the original."""
        try:
            save_origin(self._config.data_dir, self._config.chain_dir)
        except OSError as error:  # a node must start on a full disk
            _log.error("chain_origin_not_saved", error=str(error))

    async def follow(self, loop: MemberLoop, chain: ChainStore) -> None:
        """Confirm the chain when a transaction is committed, which only a current leader seals."""
        if self.confirmed.is_set():
            return
        caught_up: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        loop.read(resolver(caught_up))
        checked = await caught_up  # earlier blocks may come from another outdated copy
        while not self.confirmed.is_set():
            await asyncio.sleep(POLL_S)
            first, checked = checked + 1, max(checked, loop.applied_index)
            if await uninterrupted(partial(has_transactions, chain, first, checked)):
                self.confirm()
