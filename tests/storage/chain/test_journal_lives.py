"""After any series of cuts, flipped bits and full disks, a store has every acknowledged save.

A seed draws saves, and cuts the power within one of them. It then cuts the power within the next
start too, flips a bit in the journal, or leaves the next start no space. `test_power_cuts.py`
checks the syncs on which this model relies.
"""

from contextlib import closing
from random import Random

import pytest

from bitnexus.storage.chain import journaled
from bitnexus.storage.chain.journaled import JournaledEnvironment
from bitnexus.storage.chain.last_write import check_pages
from bitnexus.storage.chain.salvage import Salvage
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import NoSpaceError, StorageError
from bitnexus.storage.lmdb import journal
from bitnexus.storage.lmdb.environment import Environment
from bitnexus.storage.lmdb.journal import Journal
from tests.node.recovery.disk_faults.chain_trials import Workload, expect_state
from tests.node.recovery.disk_faults.faults import PAGE_BYTES, SECTOR_BYTES
from tests.node.recovery.disk_faults.journal_trials import journaling, torn

PAIRS = 16
KINDS = ("append",) * 12 + ("vote", "truncate", "commit", "change")
TROUBLES = ("nothing", "second cut", "flipped bit", "full disk")


class Life:
    """One store, with the file's content before and after each write since the last start."""

    def __init__(self, path, seed, patch):
        self.path = path
        self.file = path / "data.mdb"
        self.random = Random(seed)
        self.workload = Workload(seed)
        self.writes = []
        ChainStore.open(path, genesis=self.workload.state.blocks[0]).close()
        patch.setattr(journal, "PAIRS", PAIRS)
        patch.setattr(journaled, "PAIRS", PAIRS)
        patch.setattr(Journal, "append", self._recording(Journal.append, SECTOR_BYTES))
        patch.setattr(Environment, "_commit", self._recording(Environment._commit, PAGE_BYTES))

    def run(self, trouble):
        """Save, cut the power, add `trouble`, and check every way of reading the store."""
        with closing(self._open()) as chain:
            chain.save(**self.workload.draw("vote").arguments)
            for kind in self.random.choices(KINDS, k=self.random.randint(2, 12)):
                before = self.workload.state
                self.writes.clear()
                last = self.workload.draw(kind, self.random.choice((1, 1, 2, 3, 20)))
                chain.save(**last.arguments)
            place = chain._environment.place
        states = [last.state]
        if self.random.random() < 2 / 3:
            states.append(before)
            self._cut()
        if trouble == "second cut":
            self.writes.clear()
            self._open().close()
            self._cut()
        elif trouble == "flipped bit" and place is not None:
            self._flip(place)
        with closing(self._open(readonly=True)) as chain:
            state = next(
                (
                    state
                    for state in states
                    if chain.hard_state == state.hard_state and _ends(chain, state)
                ),
                last.state,
            )
            expect_state(chain, state)
        check_pages(self.path, everything=True)
        self._salvage(states)
        if trouble == "full disk":
            self._start_without_space(state)
        with closing(self._open()) as chain:
            expect_state(chain, state)
            assert tuple(chain.blocks(0, max_blocks=999, max_bytes=1 << 30)) == state.blocks
        if state is not last.state:
            with closing(self._open()) as chain:
                chain.save(**last.arguments)

    def _open(self, **options):
        return ChainStore.open(self.path, reserve_bytes=0, **options)

    def _recording(self, write, unit_bytes):
        def recorded(*arguments):
            before = self.file.read_bytes()
            result = write(*arguments)
            self.writes.append((before, self.file.read_bytes(), unit_bytes))
            return result

        return recorded

    def _cut(self):
        if self.writes:
            self.file.write_bytes(torn(self.random, *self.random.choice(self.writes)))

    def _flip(self, place):
        content = bytearray(self.file.read_bytes())
        number = self.random.choice((0, PAIRS)) + self.random.randrange(5)
        page = place.offset + number * PAGE_BYTES
        content[page + self.random.randrange(self.random.choice((22, 500)))] ^= 1
        self.file.write_bytes(content)

    def _salvage(self, states):
        """A salvage may need the blocks of the interrupted save, but no acknowledged block."""
        salvage = Salvage(self.path, states[0].blocks[0])
        found = (salvage.marker.hard_state, salvage.marker.last_hash)
        assert found in [(state.hard_state, state.blocks[-1].hash) for state in states]
        for block in states[0].blocks:
            if block not in states[-1].blocks:
                salvage.take(block)
        assert salvage.missing() is None

    def _start_without_space(self, state):
        with closing(self._open(max_map_bytes=1)) as chain:
            expect_state(chain, state)
            with pytest.raises(NoSpaceError):
                chain.save(hard_state=state.hard_state, truncate_from=None, blocks=())


def _ends(chain, state):
    return chain.expected_hash(chain.last_index) == state.blocks[-1].hash


def live(directory, seeds, trouble):
    for seed in seeds:
        with pytest.MonkeyPatch.context() as patch, journaling(seed):
            life = Life(directory / str(seed), seed, patch)
            for _ in range(2):
                life.run(trouble)


@pytest.mark.parametrize("trouble", TROUBLES)
@pytest.mark.parametrize("count", [6, pytest.param(300, marks=pytest.mark.thorough)])
def test_no_acknowledged_save_is_lost(memory, trouble, count):
    first = 1_000 * TROUBLES.index(trouble)
    live(memory, range(first, first + count), trouble)


def ignore_checksums(patch):
    patch.setattr(journal, "crc32", lambda *_: 0)


def erase_before_the_replay(patch):
    replay = JournaledEnvironment.replay

    def erasing(environment):
        held = environment._journal
        with environment._file_path.open("r+b") as file:
            for offset in held._offsets_of(journal.FIRST_PAIR):
                file.seek(offset)
                file.write(bytes(held.used_bytes // 2))
        held._end = journal.FIRST_PAIR
        replay(environment)

    patch.setattr(JournaledEnvironment, "replay", erasing)


def keep_one_copy(patch):
    offsets_of = Journal._offsets_of
    patch.setattr(Journal, "_offsets_of", lambda *given: [offsets_of(*given)[0]] * 2)


def need_space_for_the_replay(patch):
    patch.setattr(JournaledEnvironment, "replay", JournaledEnvironment.stop_journal)


def salvage_only_commits(patch):
    patch.setattr(Salvage, "_note_rows", lambda *_: None)


@pytest.mark.parametrize(
    ("plant", "trouble"),
    [
        (ignore_checksums, "nothing"),
        (salvage_only_commits, "nothing"),
        (erase_before_the_replay, "second cut"),
        (keep_one_copy, "flipped bit"),
        (need_space_for_the_replay, "full disk"),
    ],
)
def test_the_generator_finds_a_planted_defect(memory, monkeypatch, plant, trouble):
    plant(monkeypatch)
    with pytest.raises((AssertionError, StorageError)):
        live(memory, range(200), trouble)
