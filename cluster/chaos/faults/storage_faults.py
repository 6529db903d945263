"""Storage faults on real processes: power cuts, failed syncs, flipped bits and old copies."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Final

import httpx

from bitnexus.cluster.chaos.clients.caller import plain_http, send_once
from bitnexus.cluster.chaos.fault_context import Effect, FaultContext, choose
from bitnexus.cluster.chaos.faults.process_faults import release_nodes, wait_until_serving
from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.cluster.chaos.sites import disk
from bitnexus.cluster.chaos.sites.disk import Disk, Store
from bitnexus.cluster.chaos.targets import SkippedError
from bitnexus.consensus.alarms import AlarmCode

_HANG_S: Final = 0.3
"""The longest wait for a sync to hang. Without that wait, few power cuts find anything unsynced."""
_EXIT_S: Final = 5.0
"""How long a node may take to exit after a failed sync before the fault counts as healed."""
_ELECTION_S: Final = 5.0
_COMMIT_S: Final = 1.0
_REPAIR_S: Final = 30.0
_CONFIRM_S: Final = 60.0
_FEWEST_NODES: Final = 3
_RETRY_S: Final = 0.2
_MIXED_STORES: Final = (Store.CHAIN, Store.CHAIN, Store.INDEX)


@asynccontextmanager
async def power_cut(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Hang the targets' syncs, kill them at once, and lose what they had not synced."""
    random, site = injection.random, context.site
    disks = _preloaded_disks(context, choose(context, injection, random))
    if injection.is_scheduled and not any(context.impaired.values()):
        await _wait_for_commit(context)
    hung = {one: one.syncs_hung for one in disks.values()}
    with ExitStack() as hanging:
        for one in disks.values():
            hanging.enter_context(one.hanging())
        await context.until(lambda: all(one.syncs_hung > hung[one] for one in hung), _HANG_S)
        disks = {name: one for name, one in disks.items() if _disk_of(context, name) is one}
        if not disks:
            raise SkippedError("the target has left the cluster")
        counts = {"nodes_killed": sum(one.any_pid() is not None for one in disks.values())}
        if held := sum(map(site.is_held, disks)):
            counts["nodes_kept_down"] = held
        async with _powered_off(context, disks):
            hanging.close()
            lost = sum(disk.lose_unsynced(site.path(name), random) for name in disks)
            yield Effect(tuple(disks), down=tuple(disks), counts=counts | {"pages_lost": lost})


@asynccontextmanager
async def failed_sync(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Fail each target's next sync of its chain. A mix sometimes selects the indexes instead."""
    random = injection.random
    targets = choose(context, injection, random)
    store = Store.CHAIN if injection.is_scheduled else random.choice(_MIXED_STORES)
    disks = _preloaded_disks(context, targets)
    before = {one: one.syncs_failed(store) for one in disks.values()}

    def measure() -> dict[str, int]:
        return {"syncs_failed": sum(one.syncs_failed(store) - before[one] for one in before)}

    with ExitStack() as failing:
        for one in before:
            failing.enter_context(one.failing(store))
        yield Effect(targets, down=targets, measure=measure, notes={"store": store.name.lower()})
    await context.until(
        lambda: all(one.has_ignored_failure or not one.expects_exit for one in before), _EXIT_S
    )
    for name, one in disks.items():
        # The other nodes usually repair the lost block, so no client would notice this defect.
        if one.has_ignored_failure:
            context.journal.breach(f"{name} continued to write its chain after a failed sync")
    await wait_until_serving(context, targets)


@asynccontextmanager
async def flip_bits(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Flip bits in the LMDB files of one node while it is down, and then read all its blocks."""
    random = injection.random
    name, *_ = choose(context, injection, random)
    target = _disk_of(context, name)
    assert target is not None, "a joined cluster does not support this fault"
    async with _powered_off(context, {name: target}):
        bits = disk.flip_bits(context.site.path(name), random, round(injection.numbers["times"]))
        counts = {"bits_flipped": sum(map(len, bits.values()))}
        yield Effect((name,), down=(name,), counts=counts, notes={"bits": bits})
    await _read_blocks(context, name)


@asynccontextmanager
async def old_copy(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Copy a node's data directory, let the node run, and then put the copy back.

    The fault excludes itself and membership changes until the node is confirmed, because a ledger
    may rightly lose a block if a majority of its voters forgets that block.
    """
    site, observer = context.site, context.observer
    name, *_ = choose(context, injection, injection.random)
    if len(site.names) < _FEWEST_NODES:
        raise SkippedError(f"a node can forget blocks only among at least {_FEWEST_NODES} nodes")
    if context.changing.locked():
        raise SkippedError("another membership change or restore is in progress")
    target = _disk_of(context, name)
    assert target is not None, "a joined cluster does not support this fault"
    data_dir, old = site.path(name), site.path(f"{name}.old")
    async with context.changing:
        async with _powered_off(context, {name: target}):
            await asyncio.to_thread(shutil.copytree, data_dir, old)
            copied_index = observer.highest_commit
        yield Effect(
            (name,),
            down=(name,),
            measure=lambda: {"blocks_rolled_back": observer.highest_commit - copied_index},
        )
        async with _powered_off(context, {name: target}):
            await asyncio.to_thread(shutil.rmtree, data_dir)
            old.rename(data_dir)
        await context.until(lambda: site.is_lost(name) or _is_confirmed(context, name), _CONFIRM_S)


def _is_confirmed(context: FaultContext, name: str) -> bool:
    seen = context.observer.latest.get(name)
    if seen is None or seen.leader is None:
        return False
    return not any(AlarmCode.PENDING in alarm for alarm in seen.alarms)


async def _wait_for_commit(context: FaultContext) -> None:
    """Wait briefly for an acknowledged write, because only a recent write can be unsynced."""
    journal = context.journal
    last_us = journal.last_commit_us
    if last_us is not None:
        await context.until(lambda: context.observer.leader() is not None, _ELECTION_S)
        await context.until(lambda: journal.last_commit_us != last_us, _COMMIT_S)


def _disk_of(context: FaultContext, name: str) -> Disk | None:
    node = context.site.nodes.get(name)
    return None if node is None else node.disk


def _preloaded_disks(context: FaultContext, names: Iterable[str]) -> dict[str, Disk]:
    if disk.LIBRARY is None:
        raise SkippedError(disk.NO_LIBRARY)
    return {name: one for name in names if (one := _disk_of(context, name))}


@asynccontextmanager
async def _powered_off(context: FaultContext, disks: Mapping[str, Disk]) -> AsyncIterator[None]:
    """Kill the nodes and their child processes, which also write. Restart them afterwards."""
    context.site.kill(disks)
    try:
        with ExitStack() as off:
            for one in disks.values():
                off.enter_context(one.powered_off())
            await asyncio.gather(*(one.kill_processes() for one in disks.values()))
            yield
    finally:
        await release_nodes(context, tuple(disks))


async def _read_blocks(context: FaultContext, name: str) -> None:
    """Request each block until the node serves it, so that the node finds and repairs the damage.

    The scrubber would not finish before the run ends and checks every node's files.
    """
    site, observer = context.site, context.observer
    index, last, until_s = 0, observer.highest_commit, observer.effective_s + _REPAIR_S
    async with plain_http(httpx.Timeout(_REPAIR_S), httpx.Limits()) as http:
        while index <= last and not (site.is_lost(name) or site.is_stopping):
            url = f"{site.nodes[name].url}/api/v1/ledger/blocks/{index}"
            with suppress(httpx.HTTPError):
                if (await send_once(http, http.build_request("GET", url))).is_success:
                    index, until_s = index + 1, observer.effective_s + _REPAIR_S
                    continue
            if observer.effective_s > until_s:
                return
            await asyncio.sleep(_RETRY_S)
