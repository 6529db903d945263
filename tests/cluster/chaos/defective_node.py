"""One node with a defect planted: patches, and then runs the node as the harness runs every node.

    python defective_node.py DEFECT --world FILE --data-dir DIR

A program of its own under tests/, so that nothing of it can be reached where the ledger is
installed. Relies on the names that it patches: where one is gone it ends at once, and so does the
test. The disk of `sync-off` and of `power-cut`, its healthy twin, loses at a SIGKILL what was not
synced, as power cuts do: a kernel that lives on would keep it.
"""

import shutil
import sys
from collections import deque
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

import lmdb

from bitnexus.cluster.chaos import world
from bitnexus.consensus.ready import Save

LATE_SAVES = 20
"""Counted and not timed: so a power cut always comes before them, on any machine."""
FATAL_BLOCK = 20
_SHADOW = "chain.synced"
_UNSYNCED = "chain.unsynced"


def stale_reads():
    """A linearizable read asks nobody whether this node still leads."""
    from bitnexus.node.runtime import node as server  # noqa: PLC0415 - a node's own modules load under its own clock

    async def read_barrier(self, *, timeout_s):
        return self.applied_index

    _replace(server.Node, "read_barrier", read_barrier)


def early_acknowledgement():
    """What is to be saved counts as saved before it is: the latest saves are never on the disk."""
    from bitnexus.node.index import process_handle as indexer  # noqa: PLC0415 - a node's own modules load under its own clock
    from bitnexus.node.runtime import writer as saving  # noqa: PLC0415 - a node's own modules load under its own clock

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
    # It would not find what is not saved yet, and stop the node: an own defence, switched off here.
    _replace(indexer.Indexer, "request", request_saved)


def no_dedup():
    """Nobody looks whether an id is in the chain already."""
    from bitnexus.node.member import replica  # noqa: PLC0415 - a node's own modules load under its own clock

    class Blind:
        def places(self, ids):
            return [None] * len(ids)

    make = replica.Replica.__init__

    def init(self, **arguments):
        make(self, **(arguments | {"lookup": Blind()}))

    _replace(replica.Replica, "__init__", init)


def crash():
    """The loop meets what it did not foresee, once; the supervisor starts the node again."""
    from bitnexus.node.member import replica  # noqa: PLC0415 - a node's own modules load under its own clock

    crashed = _data_dir() / "crashed"
    apply = replica.Replica._apply

    def apply_or_crash(self, block):
        if block.header.index >= FATAL_BLOCK and not crashed.exists():
            crashed.touch()
            raise RuntimeError("planted")
        apply(self, block)

    _replace(replica.Replica, "_apply", apply_or_crash)


def power_cut():
    """No defect: the disk alone is another one."""
    _use_disk(sync=True)


def sync_off():
    """LMDB is told not to sync."""
    _use_disk(sync=False)


def no_floors():
    """Floors are not checked."""
    from bitnexus.consensus.accounts import rules  # noqa: PLC0415 - a node's own modules load under its own clock

    _replace(rules, "_check_floors", lambda _changes: None)


DEFECTS = {
    "none": lambda: None,
    "stale-reads": stale_reads,
    "early-acknowledgement": early_acknowledgement,
    "no-dedup": no_dedup,
    "no-floors": no_floors,
    "crash": crash,
    "power-cut": power_cut,
    "sync-off": sync_off,
}


def _use_disk(*, sync):
    """Have every LMDB opened so, and lose at the next start what this run did not sync."""
    data_dir = _data_dir()
    _lose_unsynced(data_dir)
    true_open = lmdb.open

    def open_environment(path, **options):
        is_chain = Path(path) == data_dir / "chain" and not options.get("readonly")
        if is_chain:
            shutil.rmtree(data_dir / _SHADOW, ignore_errors=True)
            shutil.copytree(path, data_dir / _SHADOW)
        opened = true_open(path, **(options | {"sync": sync}))
        if is_chain and not opened.flags()["sync"]:
            (data_dir / _UNSYNCED).touch()
        return opened

    _replace(lmdb, "open", open_environment)


def _data_dir():
    return Path(sys.argv[sys.argv.index("--data-dir") + 1])


def _lose_unsynced(data_dir):
    """The chain is what was synced last; look-ups are made anew from it."""
    if not (data_dir / _UNSYNCED).exists():
        return
    shutil.rmtree(data_dir / "chain")
    shutil.copytree(data_dir / _SHADOW, data_dir / "chain")
    shutil.rmtree(data_dir / "index", ignore_errors=True)


def _replace(owner, name, new):
    assert hasattr(owner, name), f"{owner} has no {name} to plant a defect in"
    setattr(owner, name, new)


if __name__ == "__main__":
    DEFECTS[sys.argv.pop(1)]()
    sys.exit(world.main())
