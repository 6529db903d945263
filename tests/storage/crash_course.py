"""A course of saves, cuts, index batches and restarts on real stores, and its sudden end anywhere.

Run as a program it waits for lines `BOUNDARY FOLDER`, and for each forks a child that takes the
course in that folder, or goes on with it there, and kills itself with SIGKILL at that boundary,
counted from 0. A boundary is each side of a transaction's end, of a change of a map's size, of a
folder's making, syncing, renaming and removal, and of a report; and before each put and delete.
What is durable goes to standard output before anything else happens: `step N` once N steps are
durable, `applied N` when the index says so; then `end STATUS` from whoever forked. With one
argument, a folder, it takes the course there once, to be watched by others.

The steps are the same in every run, so `states` can say what each must leave behind, and children
inherit them made.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import lmdb

import bitnexus.node.index.batches
import bitnexus.storage.lmdb.environment
from bitnexus.consensus.ready import HardState
from bitnexus.node.index import process as index_process
from bitnexus.node.index.batches import apply_through
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.chain.store import ChainStore
from tests.storage.builders import RESERVE_BYTES, Author

if TYPE_CHECKING:
    from bitnexus.consensus.block import Block

MAP_BYTES = 1 << 18
"""Small enough to grow twice on the way."""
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
    """Index what is committed."""


@dataclass(frozen=True)
class Restart:
    """Close both stores and open them again; the index may have been lost meanwhile."""

    loses_index: bool


Step = Save | Index | Restart


@dataclass(frozen=True)
class State:
    """What the chain is after some step."""

    hard_state: HardState
    hashes: tuple[bytes, ...]
    blocks: tuple[Block, ...]


def steps():
    """The course."""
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
    ]


GENESIS = Author().genesis
STEPS = steps()


def states():
    """What the chain is before the first step, and after each."""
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
"""The course goes on from the first of them that its chain is in."""


class Boundaries:
    """Counts them, and ends the process at one."""

    def __init__(self, kill_at):
        self._kill_at = kill_at
        self._count = 0

    def cross(self):
        """Here is one."""
        if self._count == self._kill_at:
            os.kill(os.getpid(), signal.SIGKILL)
        self._count += 1

    def around(self, work):
        """The same work, with a boundary on both sides."""

        def bounded(*given, **named):
            self.cross()
            done = work(*given, **named)
            self.cross()
            return done

        return bounded


class Bounded:
    """Stands before an object of LMDB: what changes anything has boundaries."""

    PUTS = frozenset({"put", "delete", "putmulti"})
    MAKERS = frozenset({"begin", "cursor"})

    def __init__(self, inner, boundaries):
        self._inner = inner
        self._boundaries = boundaries

    def __enter__(self):
        """As the object itself."""
        self._inner.__enter__()
        return self

    def __exit__(self, *fault):
        """A transaction commits here."""
        self._boundaries.around(self._inner.__exit__)(*fault)

    def __iter__(self):
        """As the object itself."""
        return iter(self._inner)

    def __getattr__(self, name):
        """As the object itself, with boundaries."""
        found = getattr(self._inner, name)
        if name in self.PUTS:
            self._boundaries.cross()
        if name == "set_mapsize":
            return self._boundaries.around(found)
        if name in self.MAKERS:
            return lambda *given, **named: Bounded(found(*given, **named), self._boundaries)
        return found


class BoundedLmdb:
    """Stands for the module."""

    def __init__(self, boundaries):
        self._boundaries = boundaries

    def open(self, *given, **named):
        """Open an environment."""
        opened = self._boundaries.around(lmdb.open)(*given, **named)
        return Bounded(opened, self._boundaries)

    def __getattr__(self, name):
        """As the module itself."""
        return getattr(lmdb, name)


class Course:
    """One run over the steps, in one folder."""

    def __init__(self, folder, boundaries):
        self._folder = folder
        self._cross = boundaries.cross

    def run(self):
        """Take every step that is not done yet, and report what is durable."""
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
                    chain.close()
                    if step.loses_index:
                        self._report("applied -1")
                        shutil.rmtree(self._folder / "index")
                    chain, index = self._open()
            self._report(f"step {number}")
        index.close()
        chain.close()

    def _open(self):
        """As a node does, and its index process."""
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


def take(folder, kill_at):
    """The course, with boundaries that can be died on."""
    boundaries = Boundaries(kill_at)
    around = boundaries.around
    for place, name, stand_in in (
        (bitnexus.storage.lmdb.environment, "lmdb", BoundedLmdb(boundaries)),
        (os, "fsync", around(os.fsync)),
        (Path, "rename", around(Path.rename)),
        (Path, "mkdir", around(Path.mkdir)),
        (shutil, "rmtree", around(shutil.rmtree)),
        (bitnexus.node.index.batches, "BATCH_TRANSACTIONS", BATCH_TRANSACTIONS),
    ):
        setattr(place, name, stand_in)
    Course(folder, boundaries).run()


def main():
    """Fork a child for each line, and say how it ended."""
    if len(sys.argv) > 1:
        take(Path(sys.argv[1]), NEVER)
        return
    for line in sys.stdin:
        number, folder = line.rstrip("\n").split(" ", 1)
        child = os.fork()
        if child == 0:
            take(Path(folder), int(number))
            os._exit(0)
        _, status = os.waitpid(child, 0)
        os.write(1, f"end {status}\n".encode())


if __name__ == "__main__":
    main()
