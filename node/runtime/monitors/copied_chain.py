"""Keeps a node from sealing while its chain is a copy that may lack committed blocks.

The chain is current once the backup repository or PostgreSQL has blocks but no transaction that
the chain lacks, or once half of the voters run on their original files. A node with neither a
repository nor PostgreSQL does not wait.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.consensus.messages import MemberId
from bitnexus.consensus.raft import Raft
from bitnexus.node.config import NodeConfig
from bitnexus.node.peers.report import Report
from bitnexus.node.system.files.chain_origin import ORIGIN_FILE, is_copy, save_origin
from bitnexus.node.system.files.recovery_marker import COPY_SETTINGS
from bitnexus.node.system.log import get_logger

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

    async def watch_voters(
        self, raft: Raft, last_report: Callable[[MemberId], Report | None]
    ) -> None:
        """Confirm the chain once every majority includes a voter whose chain is no such copy."""
        while not self.confirmed.is_set():
            reports = filter(None, map(last_report, raft.voters - {raft.member}))
            originals = sum(not report.is_copy for report in reports)
            if len(raft.voters) - originals <= len(raft.voters) // 2:
                self.confirm()
            await asyncio.sleep(POLL_S)
