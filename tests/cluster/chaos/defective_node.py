"""Plants a defect, and then runs a node in the same way as the harness.

Usage: python defective_node.py DEFECT --world FILE --data-dir DIR

This program is under tests/ so that no defect is installed with the ledger. It exits at once if a
name that it patches no longer exists.
"""

import os
import sys
from collections import deque
from contextlib import suppress
from functools import partial
from pathlib import Path

lazy from bitnexus.consensus.accounts import checks
lazy from bitnexus.node.api.messages import serializers
lazy from bitnexus.node.books import statements
lazy from bitnexus.node.index import process_handle as indexer
lazy from bitnexus.node.member import replica
lazy from bitnexus.node.runtime import node as server
lazy from bitnexus.node.runtime.disk import writer as saving
lazy from bitnexus.node.runtime.membership import format_switch
lazy from bitnexus.node.system.files import chain_origin
lazy from bitnexus.storage.chain import journaled, store
lazy from bitnexus.storage.lmdb.environment import Environment
lazy from bitnexus.storage.postgres import decision_rows

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

import lmdb

from bitnexus.cluster.chaos import world
from bitnexus.consensus.ready import Role, Save
from bitnexus.storage.errors import StorageFailedError

LATE_SAVES = 20
"""A count instead of a delay, so that a power cut loses these saves on a machine of any speed."""
FATAL_BLOCK = 20


def stale_reads():
    """A linearizable read does not confirm that this node is still the leader."""

    async def read_barrier(self, *, timeout_s):
        return self.applied_index

    _replace(server.Node, "read_barrier", read_barrier)


def early_acknowledgement():
    """Saves are reported as durable too early, so the latest saves are never on disk."""
    chains = []

    def work(self, loop):
        chains.append(self._chain)
        late = deque()
        while (save := self._wanted.get()) is not None:
            assert isinstance(save, Save), "nothing else is written here"
            late.append(save)
            if len(late) > LATE_SAVES:
                first = late.popleft()
                self._chain.save(
                    hard_state=first.hard_state,
                    truncate_from=first.truncate_from,
                    blocks=first.blocks,
                )
            loop.call_soon_threadsafe(self._on_saved, save)

    request = indexer.Indexer.request

    def request_saved(self, index):
        request(self, min([index, *(chain.last_index for chain in chains)]))

    _replace(saving.WriterThread, "_work", work)
    # The indexer and the first format switch would stop the node when they miss an unsaved block.
    _replace(indexer.Indexer, "request", request_saved)
    _replace(format_switch.NewChain, "initial_format", lambda self, _: self._wanted)


def no_dedup():
    """Ids are not checked against the chain."""

    class Blind:
        def places(self, ids):
            return [None] * len(ids)

        def prefetch(self, _blocks):
            pass

        def open_holds(self, **_):
            return []

    make = replica.Replica.__init__

    def init(self, **arguments):
        make(self, **(arguments | {"lookup": Blind()}))

    _replace(replica.Replica, "__init__", init)


def crash():
    """The event loop raises an unexpected exception once, and the supervisor restarts the node."""
    crashed = _data_dir() / "crashed"
    apply = replica.Replica._apply

    def apply_or_crash(self, block):
        if block.header.index >= FATAL_BLOCK and not crashed.exists():
            crashed.touch()
            raise RuntimeError("planted")
        apply(self, block)

    _replace(replica.Replica, "_apply", apply_or_crash)


def stale_leader():
    """A leader confirms no reads, and continues to serve them until it learns of a new leader."""
    confirm, has_led = server.Node.read_barrier, False

    async def read_barrier(self, *, timeout_s):
        nonlocal has_led
        raft = self._parts.core.replica.raft
        if raft.leader is not None:
            has_led = raft.role is Role.LEADER
        return self.applied_index if has_led else await confirm(self, timeout_s=timeout_s)

    _replace(server.Node, "read_barrier", read_barrier)


def sync_off():
    """Neither LMDB nor the journal syncs a store after its creation."""
    true_open = lmdb.open

    def open_environment(path, **options):
        return true_open(path, sync=options.get("create", True), **options)

    _replace(lmdb, "open", open_environment)
    _replace(os, "fdatasync", lambda _file: None)


def meta_sync_off():
    """LMDB syncs a transaction's pages, but not the meta page that commits them.

    A start would repeat the lost write, and a journal would sync that page, so both are disabled.
    """
    _replace(journaled, "START_AFTER", sys.maxsize)
    _replace(lmdb, "open", partial(lmdb.open, metasync=False))
    _replace(store, "find_unfinished_write", lambda *_: None)


def copy_trusted():
    """A node does not notice that its chain file is a copy."""
    (_data_dir() / chain_origin.ORIGIN_FILE).unlink(missing_ok=True)


def failed_sync_ignored():
    """A write whose sync has failed counts as durable."""
    write = Environment.write
    sync = os.fdatasync

    def write_or_ignore(self, work, **options):
        results = []
        try:
            write(self, lambda transaction: results.append(work(transaction)), **options)
        except StorageFailedError:
            self._failure = None
        return results[-1]

    def sync_or_ignore(file):
        with suppress(OSError):
            sync(file)

    _replace(Environment, "write", write_or_ignore)
    _replace(os, "fdatasync", sync_or_ignore)


def no_floors():
    """Floors are not checked."""
    _replace(checks, "check_floors", lambda _changes: None)


def wrong_views():
    """Events lack captures, statements count their first day twice, and PostgreSQL lacks debits."""
    decision_item, postings_value = serializers.decision_item, decision_rows._postings_value

    def without_captures(recorded, scope):
        if recorded.decision.operation.kind == "capture":
            return serializers.BlockItem("", None)
        return decision_item(recorded, scope)

    def without_debits(postings):
        return postings_value([one for one in postings if not one.amount.startswith("-")])

    _replace(serializers, "decision_item", without_captures)
    _replace(statements, "moment_before", lambda first: first)
    _replace(decision_rows, "_postings_value", without_debits)


DEFECTS = {
    "none": lambda: None,
    "stale-reads": stale_reads,
    "early-acknowledgement": early_acknowledgement,
    "no-dedup": no_dedup,
    "no-floors": no_floors,
    "crash": crash,
    "stale-leader": stale_leader,
    "sync-off": sync_off,
    "meta-sync-off": meta_sync_off,
    "failed-sync-ignored": failed_sync_ignored,
    "copy-trusted": copy_trusted,
    "wrong-views": wrong_views,
}


def _data_dir():
    return Path(sys.argv[sys.argv.index("--data-dir") + 1])


def _replace(owner, name, new):
    assert hasattr(owner, name), f"{owner} has no {name} to plant a defect in"
    setattr(owner, name, new)


if __name__ == "__main__":
    DEFECTS[sys.argv.pop(1)]()
    sys.exit(world.main())
