"""A workload of saves, truncations, index batches and restarts that can be killed at any point.

Run as a program, it reads lines `BOUNDARY DIRECTORY`. For each line it forks a child that starts or
resumes the workload in that directory, and kills itself with SIGKILL at that boundary, counted from
0. There is a boundary before each put and delete, and on both sides of a commit, a map resize, a
report, a write to the journal, and the creation, sync, renaming and removal of a directory.

The child prints `step N` as soon as N steps are durable, and `applied N` when the index reports it.
The parent then prints `end STATUS`. With a directory as its argument, the program runs the workload
once, so that it can be traced.

The steps are the same in every run, so `states` can compute the expected state after each step, and
the children inherit them.
"""

import os
import shutil
import signal
import sys
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path

import lmdb

import bitnexus.node.index.batches
import bitnexus.storage.chain.journaled
import bitnexus.storage.lmdb.environment
from bitnexus.consensus.block import Block
from bitnexus.consensus.ready import HardState
from bitnexus.node.index import process as index_process
from bitnexus.node.index.batches import apply_through
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.chain.store import ChainStore
from tests.storage.builders import RESERVE_BYTES, Author

MAP_BYTES = 1 << 18
"""Small enough that the map grows twice during the workload."""
BATCH_TRANSACTIONS = 2
NEVER = -1
VOTE = b"v" * 32


@dataclass(frozen=True)
class Save:
    """A save of the chain."""

    hard_state: HardState | None
    truncate_from: int | None
    blocks: tuple[Block, ...]


@dataclass(frozen=True)
class Index:
    """A step that indexes the committed blocks."""


@dataclass(frozen=True)
class Restart:
    """A step that closes and reopens both stores, optionally after deleting the index."""

    loses_index: bool
    crashes: bool = False
    """If true, the chain's journal keeps its records, so that the open replays them."""


type Step = Save | Index | Restart


@dataclass(frozen=True)
class State:
    """The chain's state after a step."""

    hard_state: HardState
    hashes: tuple[bytes, ...]
    blocks: tuple[Block, ...]


def steps():
    author = Author()
    first = author.blocks(3)
    kept = author.tip
    gone = author.blocks(2)
    author.back_to(kept)
    branch = author.blocks(2, term=2)
    large = author.blocks(6, term=2, memo="m" * 50_000)
    return [
        Save(HardState(1, VOTE, 0), None, ()),
        Save(HardState(1, VOTE, 0), None, (*first, *gone)),
        Save(HardState(1, VOTE, 2), None, ()),
        Index(),
        Save(HardState(2, None, 2), 4, tuple(branch)),
        Save(HardState(2, VOTE, 5), None, tuple(large)),
        Index(),
        Restart(loses_index=False),
        Save(HardState(2, VOTE, 5), None, tuple(author.blocks(1, term=2))),
        Save(HardState(2, VOTE, 12), None, ()),
        Restart(loses_index=True),
        Index(),
        Save(None, 13, tuple(author.blocks(2, term=3))),
        *journaled_steps(author),
    ]


def journaled_steps(author):
    """Return small saves whose records end in a large save, a replay, a vote and a close."""

    def save(memo_bytes=0):
        return Save(None, None, tuple(author.blocks(1, term=3, memo="m" * memo_bytes)))

    return [
        *(save(), save(), save(5_000), save(40_000), save()),
        Restart(loses_index=False, crashes=True),
        *(save(), save(), Save(HardState(3, VOTE, 12), None, ()), save()),
    ]


GENESIS = Author().genesis
STEPS = steps()


def states():
    """Return the chain's state before the first step and after each step."""
    chain = MemoryChain(GENESIS)
    found = [_state_of(chain)]
    for step in STEPS:
        if isinstance(step, Save):
            chain.save(
                hard_state=step.hard_state, truncate_from=step.truncate_from, blocks=step.blocks
            )
        found.append(_state_of(chain))
    return found


def _state_of(chain):
    blocks = tuple(chain.block(index) for index in range(chain.last_index + 1))
    return State(chain.hard_state, tuple(block.hash for block in blocks), blocks)


STATES = states()
"""The workload resumes from the first of these states that matches its chain."""


class Boundaries:
    """Counts boundaries, and kills the process at the chosen boundary."""

    def __init__(self, kill_at):
        self._kill_at = kill_at
        self._count = 0

    def cross(self):
        """Pass one boundary."""
        if self._count == self._kill_at:
            os.kill(os.getpid(), signal.SIGKILL)
        self._count += 1

    def around(self, work):
        """Wrap `work` with a boundary on each side."""

        def bounded(*given, **named):
            self.cross()
            done = work(*given, **named)
            self.cross()
            return done

        return bounded


class Bounded:
    """A proxy for an LMDB object that adds boundaries to its modifying calls."""

    PUTS = frozenset({"put", "delete", "putmulti"})
    MAKERS = frozenset({"begin", "cursor"})

    def __init__(self, inner, boundaries):
        self._inner = inner
        self._boundaries = boundaries

    def __enter__(self):
        self._inner.__enter__()
        return self

    def __exit__(self, *fault):
        """Commit the transaction between two boundaries."""
        self._boundaries.around(self._inner.__exit__)(*fault)

    def __iter__(self):
        return iter(self._inner)

    def __getattr__(self, name):
        """Delegate to the wrapped object, and add boundaries."""
        found = getattr(self._inner, name)
        if name in self.PUTS:
            self._boundaries.cross()
        if name == "set_mapsize":
            return self._boundaries.around(found)
        if name in self.MAKERS:
            return lambda *given, **named: Bounded(found(*given, **named), self._boundaries)
        return found


class BoundedLmdb:
    """A proxy for the `lmdb` module."""

    def __init__(self, boundaries):
        self._boundaries = boundaries

    def open(self, *given, **named):
        """Open an environment."""
        opened = self._boundaries.around(lmdb.open)(*given, **named)
        return Bounded(opened, self._boundaries)

    def __getattr__(self, name):
        return getattr(lmdb, name)


class Workload:
    """One run of the steps in one directory."""

    def __init__(self, folder, boundaries):
        self._folder = folder
        self._cross = boundaries.cross

    def run(self):
        """Run the remaining steps, and report each when it is durable."""
        chain, index = self._open()
        done = STATES.index(_state_of(chain))
        self._report(f"step {done}")
        for number, step in enumerate(STEPS[done:], done + 1):
            match step:
                case Save():
                    chain.save(
                        hard_state=step.hard_state,
                        truncate_from=step.truncate_from,
                        blocks=step.blocks,
                    )
                case Index():
                    self._index(chain, index)
                case Restart():
                    index.close()
                    if step.crashes:
                        chain._environment.close_unchanged()
                    chain.close()
                    if step.loses_index:
                        self._report("applied -1")
                        shutil.rmtree(self._folder / "index")
                    chain, index = self._open()
            self._report(f"step {number}")
        index.close()
        chain.close()

    def _open(self):
        """Open both stores as a node and its index process do."""
        chain = ChainStore.open(
            self._folder / "chain",
            genesis=GENESIS,
            map_bytes=MAP_BYTES,
            reserve_bytes=RESERVE_BYTES,
        )
        index = index_process._open_index(self._folder / "index", chain, RESERVE_BYTES)
        self._report(f"applied {index.applied_index}")
        return chain, index

    def _index(self, chain, index):
        target = chain.hard_state.commit_index
        apply_through(chain, index, target, report=lambda _, n, __: self._report(f"applied {n}"))

    def _report(self, text):
        self._cross()
        os.write(1, f"{text}\n".encode())
        self._cross()


def run_workload(folder, kill_at):
    """Run the workload, and kill the process at boundary `kill_at`."""
    boundaries = Boundaries(kill_at)
    around = boundaries.around
    for place, name, stand_in in (
        (bitnexus.storage.lmdb.environment, "lmdb", BoundedLmdb(boundaries)),
        (os, "fsync", around(os.fsync)),
        (os, "pwrite", around(os.pwrite)),
        (bitnexus.storage.chain.journaled, "START_AFTER", 1),
        (Path, "rename", around(Path.rename)),
        (Path, "mkdir", around(Path.mkdir)),
        (shutil, "rmtree", around(shutil.rmtree)),
        (bitnexus.node.index.batches, "BATCH_TRANSACTIONS", BATCH_TRANSACTIONS),
    ):
        setattr(place, name, stand_in)
    Workload(folder, boundaries).run()


def main():
    """Fork a child for each input line, and report its exit status."""
    if len(sys.argv) > 1:
        run_workload(Path(sys.argv[1]), NEVER)
        return
    import_module("numpy")  # each child would import it again
    for line in sys.stdin:
        number, folder = line.rstrip("\n").split(" ", 1)
        child = os.fork()
        if child == 0:
            run_workload(Path(folder), int(number))
            os._exit(0)
        _, status = os.waitpid(child, 0)
        os.write(1, f"end {status}\n".encode())


if __name__ == "__main__":
    main()
