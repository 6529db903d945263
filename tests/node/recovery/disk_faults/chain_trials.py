"""Seeded chains, and a trial that runs a node's real startup and repairs on a damaged chain.

The trial replaces only the network: an intact member supplies each block that the node requests.
"""

import asyncio
import shutil
from contextlib import ExitStack, closing
from copy import deepcopy
from math import inf
from random import Random
from typing import NamedTuple
from unittest.mock import patch

from bitnexus.consensus.block import Sealer, tip_after
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.membership.members import genesis_of
from bitnexus.consensus.merkle import leaf_hash, verify_consistency, verify_inclusion
from bitnexus.consensus.ready import HardState
from bitnexus.node.config import NodeConfig
from bitnexus.node.index.scrubber import Scrubber
from bitnexus.node.keys.identity import Identity
from bitnexus.node.protocol.outcomes import LostChainError
from bitnexus.node.recovery.bootstrap import Bootstrap
from bitnexus.node.recovery.startup_repair import at_start
from bitnexus.storage.chain import journaled, store
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.chain.write_marker import WRITE_MARKER_KEY, put_write_marker
from bitnexus.storage.errors import DamagedBlockError, StorageError
from bitnexus.storage.lmdb.environment import MIB
from bitnexus.storage.lmdb.pages import PageFile, Tree
from tests.node.recovery.disk_faults.faults import (
    LOCK_FILE,
    PAGE_BYTES,
    LockFile,
    RecordedFile,
    expect_small_file,
)
from tests.node.recovery.disk_faults.search import Progress
from tests.storage.builders import make_key, make_transaction
from tests.storage.membership_chain import MembershipChain

MOST_STARTS = 4
LAST_WRITES = ("vote", "append", "truncate", "change", "commit")
MEMO_BYTES = (0, 0, 0, 300, 3_000, 3_000, 9_000)
"""The last three sizes need overflow pages."""


class State(NamedTuple):
    """Everything that a member has saved."""

    hard_state: HardState
    blocks: tuple
    tips: tuple
    changes: tuple


class Save(NamedTuple):
    """The arguments of a save, and the state after it."""

    arguments: dict
    state: State


class Workload:
    """Draws the saves of a member: votes, blocks, membership changes, commits and truncations."""

    def __init__(self, seed):
        self.random = Random(seed)
        self._chain = MembershipChain()
        self._joined = 3
        genesis = self._chain.genesis
        self.state = State(HardState(), (genesis,), (tip_after(None, genesis),), ())

    def draw(self, kind, count=1):
        """Return the next save. A block that changes the members is never truncated."""
        (term, vote, commit), changes = _fields(self.state.hard_state), self.state.changes
        keep = last = len(self.state.blocks) - 1
        if kind in {"vote", "truncate"}:
            term, vote = term + 1, self._chain.members[self.random.randint(1, 3)].public_key
        if kind == "truncate":
            floor = max((commit, *changes))
            keep = self.random.randint(floor, max(floor, last - 1))
        if kind == "commit":
            commit = max(commit, last - self.random.randrange(4))
        self._chain.tip = self.state.tips[keep]
        blocks = [] if kind in {"vote", "commit"} else self._seal(kind, count, term)
        if kind in {"switch", "change"}:
            changes = (*changes, blocks[0].index)
        tips = list(self.state.tips[: keep + 1])
        for block in blocks:
            tips.append(tip_after(tips[-1], block))
        hard_state = HardState(term, vote, commit)
        self.state = State(
            hard_state, (*self.state.blocks[: keep + 1], *blocks), tuple(tips), changes
        )
        truncate_from = keep + 1 if keep < last else None
        arguments = {"hard_state": hard_state, "truncate_from": truncate_from, "blocks": blocks}
        return Save(arguments, self.state)

    def _seal(self, kind, count, term):
        chain = self._chain
        if kind == "change":
            self._joined += 1
            return [chain.change(ChangeKind.ADD, self._joined, term=term)]
        if kind == "switch":
            sealer = Sealer(make_key(1), chain.genesis.hash, self.random)
            switch = sealer.seal(chain.tip, term=term, transactions=(), wall_us=0, version=2)
            chain.roster.append(switch)
            return [switch]
        sizes = self.random.choices(MEMO_BYTES, k=count) if count < 100 else [0] * count
        memos = ("m" * size for size in sizes)
        return [chain.seal([make_transaction(self.random, memo=m)], term=term) for m in memos]


class SavedChain:
    """A chain that a member has written, and the saves with which that member continues.

    The seed selects the last write, and one of four cases. The chain is ordinary, a reader has made
    its free list long, a crash has interrupted a further write, or 0.12.0 has written it. Each
    write is a commit, and `journal_trials` has the other chains.
    """

    CASES = ("ordinary", "reader", "crash", "0.12.0")
    LATER = ("append", "vote", "truncate", "commit", "append", "append")

    def __init__(self, directory, seed, *, extra_blocks=0):
        directory.mkdir(parents=True, exist_ok=True)
        self.seed = seed
        self.case = self.CASES[seed % 4]
        self.config = NodeConfig(data_dir=directory, name="n1", http_port=0, reserve_bytes=MIB)
        self.file = RecordedFile(self.config.chain_dir / "data.mdb")
        workload = Workload(seed)
        genesis, identity = workload.state.blocks[0], Identity.of(make_key(1))
        self.bootstrap = Bootstrap(identity, genesis_of(genesis), None, None)
        self.config.identity_file.touch(0o600)
        self.config.identity_file.write_text(f"{bytes(make_key(1)).hex()}\n")
        with self._journal_mode(), ExitStack() as stack:
            if self.case == "0.12.0":
                stack.enter_context(patch.object(store, "put_write_marker", _put_single_marker))
            chain = ChainStore.open(self.config.chain_dir, genesis=genesis, reserve_bytes=0)
            stack.enter_context(closing(chain))
            self._write(chain, workload, LAST_WRITES[seed // 4 % 5], extra_blocks)
        self.file.map_pages()
        self.marker_pages = marker_pages(self.config.chain_dir, is_single=self.case == "0.12.0")
        self.later = [workload.draw(kind, 3) for kind in self.LATER]

    def _journal_mode(self):
        return patch.object(journaled, "START_AFTER", inf)

    def _write(self, chain, workload, last_write, extra_blocks):
        def save(kind, count=1):
            chain.save(**workload.draw(kind, count).arguments)
            self.file.record()

        self.file.record()
        chain.set_owner(self.bootstrap.identity.public_key)
        self.file.record()
        save("vote")
        save("switch")
        if extra_blocks:
            save("append", extra_blocks)
        kinds = ["append"] * 14 + ["vote", "commit", "change", "truncate"] * 2
        workload.random.shuffle(kinds)
        for kind in kinds:
            save(kind, 3)
        save("commit")
        with ExitStack() as stack:
            if self.case == "reader":
                stack.enter_context(chain._environment._lmdb.begin())
                for _ in range(40):
                    save("vote")
            for kind in ("append", "truncate", "append", last_write):
                save(kind, 2)
        self.interrupted = None
        self._finish(chain, workload)

    def _finish(self, chain, workload):
        self.before_crash = workload.state
        if self.case == "crash":
            metas = self.file.content[: 2 * PAGE_BYTES]
            self.interrupted = workload.draw("append", 2)
            chain.save(**self.interrupted.arguments)
            with self.file.path.open("r+b") as file:
                file.write(metas)
            self.file.record()


def marker_pages(directory, *, is_single=False):
    """Return the pages that have a record of the last write."""
    pages = PageFile(directory)
    root = pages.newest_meta().root
    in_meta = Tree.decode(pages.find(root, (b"meta",))).root
    return {in_meta} if is_single else {in_meta, root}


class ChainTrial:
    """Starts a node on a damaged chain, reads everything, continues the chain and restarts."""

    def __init__(self, saved, *, is_large):
        self.saved, self.file, self.data_dir = saved, saved.file, saved.config.data_dir
        self.name = f"{'large' if is_large else 'small'} chain of seed {saved.seed} ({saved.case})"
        self._marker_pages = saved.marker_pages
        self._checked_bytes = 0 if is_large else at_start.CHECKED_BYTES
        self._saves = [*filter(None, [saved.interrupted]), *saved.later]
        self._states = [saved.before_crash, *(save.state for save in self._saves)]
        self._by_hash = {block.hash: block for state in self._states for block in state.blocks}

    def damage(self, fault):
        self._replace_chain(fault.applied_to(self.file.content))

    def damage_nothing(self):
        self._replace_chain(self.saved.file.content)

    def _replace_chain(self, content):
        config = self.saved.config
        for entry in config.data_dir.glob("chain*"):
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        config.chain_dir.mkdir()
        self.saved.file.path.write_bytes(content)

    def run(self, fault, progress):
        """Return the outcome, or raise an error. `progress` outlasts a crash of the process."""
        fetcher = _fetcher_of(self._by_hash, progress)
        with (
            patch.object(at_start, "_BlockFetcher", fetcher),
            patch.object(at_start, "CHECKED_BYTES", self._checked_bytes),
        ):
            while progress.starts < MOST_STARTS:
                progress.starts += 1
                try:
                    self._run_node(fault, progress)
                except LostChainError:
                    if not self._may_refuse(fault):
                        raise
                    return "refused"
                except StorageError as error:
                    if not at_start.prepare_restart(self.saved.config, error):
                        raise
                else:
                    return self._outcome(progress)
        raise AssertionError(f"the node still fails after {MOST_STARTS} starts")

    def _may_refuse(self, fault):
        """Return True if the fault can destroy every record of the last write."""
        first = fault.offset // PAGE_BYTES
        if fault.kind == "cut":
            return first <= min(self._marker_pages)
        if fault.kind == "request":
            return self._marker_pages <= set(range(first, first + len(fault.data) // PAGE_BYTES))
        missed = fault.lost_write.offset // PAGE_BYTES if fault.lost_write else first
        return len(self._marker_pages) == 1 and self._marker_pages <= {first, missed}

    def _outcome(self, progress):
        if self._is_rebuilt():
            return "rebuilt at the start" if progress.starts == 1 else "rebuilt after a restart"
        return "repaired in place" if progress.repairs else "unchanged"

    def _run_node(self, _fault, progress):
        with closing(self._start(progress)) as chain:
            if not progress.saves or progress.starts > 1:
                self._read_everything(chain, self._states[progress.saves], progress)
            while progress.saves < len(self._saves):
                self._save(chain, progress)
        if not self._is_rebuilt():  # the saves may have spread hidden damage
            with closing(self._start(progress)) as chain:
                self._scrub(chain, self._states[-1], progress)

    def _save(self, chain, progress):
        progress.is_saving = True
        chain.save(**self._saves[progress.saves].arguments)
        progress.is_saving = False
        progress.saves += 1

    def _is_rebuilt(self):
        return self.saved.config.data_dir.joinpath("chain.damaged").exists()

    def _start(self, progress):
        opening = at_start.open_repaired(self.saved.config, self.saved.bootstrap, lambda: False)
        chain = asyncio.run(opening)
        try:
            if progress.is_saving or (self.saved.interrupted and not progress.saves):
                progress.saves += _has_state(chain, self._states[progress.saves + 1])
                progress.is_saving = False
            expect_state(chain, self._states[progress.saves])
            assert chain.owner == self.saved.bootstrap.identity.public_key
        except BaseException:
            chain.close()
            raise
        return chain

    def _read_everything(self, chain, state, progress):
        size, root = len(state.tips), state.tips[-1].history.root()

        def read(tip):
            assert chain.header(tip.index).hash == tip.hash
            assert chain.tip(tip.index) == tip
            proof = chain.history_inclusion(tip.index, size)
            leaf = leaf_hash(tip.hash)
            assert verify_inclusion(
                leaf=leaf, position=tip.index, size=size, proof=proof, root=root
            )
            proof = chain.history_consistency(tip.index + 1, size)
            sizes = {"old_size": tip.index + 1, "new_size": size}
            assert verify_consistency(
                **sizes, old_root=tip.history.root(), new_root=root, proof=proof
            )

        # Successive faults read different blocks first, before the scrubber can repair anything.
        for tip in state.tips[progress.number % 8 :: max(8, size // 8)]:
            _with_repairs(chain, state, progress, read, tip)
        self._scrub(chain, state, progress)

    def _scrub(self, chain, state, progress):
        def read_blocks():
            blocks = chain.blocks(0, max_blocks=len(state.blocks) + 1, max_bytes=1 << 40)
            assert tuple(blocks) == state.blocks

        def repair_rows(rows):
            progress.repairs += 1
            chain.derived.repair(rows)

        _with_repairs(chain, state, progress, read_blocks)
        scrubber = Scrubber(
            chain,
            faults=chain.derived.faults,
            on_block=_fail,
            on_rows=repair_rows,
            check_signature=lambda _block: None,  # `blocks` has checked it
        )
        while scrubber.step():
            pass


class RunningChainTrial(ChainTrial):
    """Damages a file of an open chain, and crashes after up to three further saves."""

    def __init__(self, saved, file_name, *, is_large):
        super().__init__(saved, is_large=is_large)
        self.name = f"{file_name} of the running {self.name}"
        path = saved.config.chain_dir / file_name
        self.file = LockFile(path) if file_name == LOCK_FILE else deepcopy(saved.file)
        self.damage_nothing()
        progress = Progress()
        with closing(self._start_and_save(progress, self.file.record)):
            self.file.map_pages()
            is_single = saved.case == "0.12.0" and not progress.saves
            self._marker_pages = marker_pages(path.parent, is_single=is_single)

    def damage(self, _fault):
        self.damage_nothing()

    def _run_node(self, fault, progress):
        if progress.starts == 1:
            with closing(self._start_and_save(progress, lambda: None)) as chain, ExitStack() as end:
                end.callback(chain.check_file)  # a failing node checks for a rollback too
                fault.apply_in_place(self.file.path)
                saves, reads_first = divmod(progress.number % 6, 2)
                if reads_first:
                    self._read_everything(chain, self._states[progress.saves], progress)
                for _ in range(saves + 1):
                    self._save(chain, progress)
                    expect_small_file(chain.path)
        super()._run_node(fault, progress)

    def _may_refuse(self, fault):
        return self.file.path.name != LOCK_FILE and super()._may_refuse(fault)

    def _start_and_save(self, progress, on_saved):
        chain = self._start(progress)
        on_saved()
        for _ in range(self._saves_before_fault()):
            self._save(chain, progress)
            on_saved()
        return chain

    def _saves_before_fault(self):
        """The odd seeds damage the store before its first write."""
        return 0 if self.saved.seed % 2 else 2


def _has_state(chain, state):
    last_hash = chain.expected_hash(chain.last_index)
    return (chain.hard_state, last_hash) == (state.hard_state, state.blocks[-1].hash)


def expect_state(chain, state):
    assert chain.hard_state == state.hard_state
    assert chain.last_index == len(state.blocks) - 1
    assert chain.expected_hash(chain.last_index) == state.blocks[-1].hash
    assert tuple(chain.change_indexes()) == state.changes
    firsts = {block.term: block.index for block in reversed(state.blocks)}
    assert chain.term_starts() == sorted((index, term) for term, index in firsts.items())


def _with_repairs(chain, state, progress, read, *arguments):
    """Repeat a read until it succeeds, and repair each damaged block as a running node does."""
    for _ in range(len(state.blocks)):
        try:
            return read(*arguments)
        except DamagedBlockError as error:
            index = error.index
            while chain.expected_hash(index) is None:
                index += 1
            progress.repairs += 1
            assert chain.repair(state.blocks[index])
    raise AssertionError("the repairs do not end")


def _fetcher_of(by_hash, progress):
    class Fetcher:
        def __init__(self, _config, _bootstrap, _place, damaged):
            self._damaged = damaged

        async def run(self, _is_stopped):
            for _ in by_hash:
                if not (wanted := self._damaged.wanted()):
                    return
                for block_hash in wanted.values():
                    progress.repairs += 1
                    self._damaged.put(by_hash[block_hash])
            raise AssertionError("the repairs do not end")

    return Fetcher


def _put_single_marker(txn, databases, marker):
    put_write_marker(txn, databases, marker)
    txn.delete(WRITE_MARKER_KEY)


def _fields(hard_state):
    return hard_state.term, hard_state.vote, hard_state.commit_index


def _fail(index, what):
    raise AssertionError(f"block {index} is still damaged: {what}")
