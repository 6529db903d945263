"""Opens a node's chain and index, and repairs them if necessary."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from bitnexus.node.index.process_handle import Indexer
from bitnexus.node.index.scrub_clock import ScrubPace
from bitnexus.node.recovery.bootstrap import Bootstrap
from bitnexus.node.recovery.startup_repair.at_start import index_repaired, open_repaired
from bitnexus.node.runtime.disk.damage import DamageHandler
from bitnexus.node.runtime.disk.deferred_audit import DeferredAudit
from bitnexus.node.runtime.parts.owner import Owner
from bitnexus.node.system.files.chain_origin import mark_run
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedStoreError
from bitnexus.storage.index.inherited import load_inheritance
from bitnexus.storage.index.store import IndexStore


@dataclass(frozen=True, slots=True)
class Stores:
    """The open stores, and the parts that write, repair and audit the index and the chain."""

    chain: ChainStore
    index: IndexStore
    indexer: Indexer
    repairs: DamageHandler
    audit: DeferredAudit

    @property
    def metrics(self) -> dict[str, int]:
        """The metrics of the index, the audit and the scrubber."""
        return {
            "indexed_index": self.index.applied_index,
            "audit_pending_blocks": len(self.audit.pending),
            "scrub_next_index": self.indexer.scrubbed.next_index,
            "scrub_blocks_total": self.indexer.scrubbed.checked,
            "scrub_passes_total": self.indexer.scrubbed.passes,
            "scrub_completed_unix_s": self.indexer.scrub_completed_s,
            "derived_rows_repaired_total": self.repairs.rows_repaired,
        }


async def open_stores(
    node: Owner,
    bootstrap: Bootstrap,
    opened: AsyncExitStack,
    is_stopped: Callable[[], bool],
    on_starting: Callable[[], None],
    on_indexed: Callable[[int], None],
) -> Stores:
    """Open the chain and the index, and index all blocks known to be committed."""
    config, secret = node.config, bootstrap.identity.index_secret
    chain = await open_repaired(config, bootstrap, is_stopped, was_open=node.follows_copy)
    opened.callback(chain.close)
    _mark_run(config.chain_dir)
    opened.callback(_mark_run, config.chain_dir)
    repairs = DamageHandler(chain, config=config, on_fatal=node.fail)
    opened.callback(repairs.close)
    indexer = Indexer(
        on_applied=on_indexed, on_failure=node.fail, on_damage=repairs.fault, on_rows=repairs.rows
    )
    opened.push_async_callback(indexer.close)
    asyncio.get_running_loop().call_soon(on_starting)
    await indexer.start(
        config.data_dir,
        secret=secret,
        reserve_bytes=config.index_reserve_bytes,
        filter_bytes=config.index_filter_bytes,
        pace=ScrubPace(config.scrub_mb_per_s, config.scrub_pause_s),
    )
    await index_repaired(indexer, chain, repairs.take_early, config, bootstrap, is_stopped)
    call_soon = asyncio.get_running_loop().call_soon_threadsafe
    chain.on_damage = lambda damage: call_soon(repairs.report, damage)
    chain.body_sum = indexer.body_sum
    index = IndexStore.open(
        config.index_dir,
        cluster_id=chain.cluster_id,
        secret=secret,
        filter_bytes=config.index_filter_bytes,
        readonly=True,
    )
    opened.callback(index.close)
    inherited = load_inheritance(config.index_dir, secret)
    audit = DeferredAudit(config, chain.hard_state.commit_index, repairs, inherited)
    with suppress(DamagedStoreError):  # the first lookup reports the damage
        await asyncio.to_thread(index.load_filters)
    return Stores(chain, index, indexer, repairs, audit)


def _mark_run(chain_dir: Path) -> None:
    with suppress(OSError):  # a node must start on a full disk, and stop without its directory
        mark_run(chain_dir)
