"""The index process: indexes committed blocks and scrubs the chain.

It is a child of the node; `node.index.messages` describes the protocol. It exits when its
standard input closes, so it never outlives the node. It ignores SIGINT, SIGTERM and SIGHUP, which
can be sent to a whole service, because the node controls its shutdown. An unusable index is deleted
and rebuilt at startup. A failure prints one line to standard error and exits with a non-zero code.

It must not import asyncio, which would slow every node start. Usage: `python -m
bitnexus.node.index.process DATA_DIR RESERVE_BYTES FILTER_BYTES SCRUB_MB_PER_S SCRUB_PAUSE_S`.
"""

import fcntl
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Final

import msgspec

from bitnexus.consensus.alarms import AlarmCode
from bitnexus.node.config import CHAIN_DIRECTORY, INDEX_DIRECTORY
from bitnexus.node.index.batches import (
    BatchReader,
    UserListBuilder,
    apply_through,
    check_index,
)
from bitnexus.node.index.messages import Event, IndexRequest, Progress, RowRepair
from bitnexus.node.index.scrub_clock import NO_SCRUB, ScrubClock, ScrubPace
from bitnexus.node.index.scrub_position import ScrubPosition
from bitnexus.node.index.scrubber import Scrubber
from bitnexus.node.system.allocator import keep_freed_memory
from bitnexus.node.system.children import Inbox, send_to_parent
from bitnexus.node.system.files.saved_alarms import save_alarm
from bitnexus.storage.chain.derived import Row
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import (
    IndexMismatchError,
    IndexUnusableError,
    NoSpaceError,
    StorageError,
    StorageFailedError,
)
from bitnexus.storage.index.store import IndexStore, remove_index
from bitnexus.storage.lmdb.environment import shows_damage
from bitnexus.storage.sorted_runs.runs import DEFAULT_FILTER_BYTES

DISK_FAILED: Final = 2
"""The index process's exit code for a disk error. It is unrelated to the node's exit codes."""
MANY_BLOCKS: Final = 1_000
"""If more blocks than this are unindexed at startup, the user list is built in the background."""
_FAILED: Final = 1
_LOCK_FILE: Final = "index.lock"
_SECRET: Final = msgspec.json.Decoder(bytes | None)
_REQUESTS: Final = msgspec.json.Decoder(IndexRequest)


def main(data_dir: Path, reserve_bytes: int, filter_bytes: int, pace: ScrubPace = NO_SCRUB) -> int:
    """Run the index process and return its exit code."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    index_dir = data_dir / INDEX_DIRECTORY
    try:
        _serve(data_dir / CHAIN_DIRECTORY, index_dir, reserve_bytes, filter_bytes, pace)
    except EOFError, ConnectionError:
        return 0  # the node has closed the connection, or has exited
    except StorageError as error:
        _print_error(str(error))
        is_unusable = isinstance(error, IndexMismatchError | IndexUnusableError)
        if is_unusable or shows_damage(error, index_dir):
            remove_index(index_dir)  # the index is rebuilt at the next start
            return _FAILED
        is_of_disk = isinstance(error, StorageFailedError | NoSpaceError)
        return DISK_FAILED if is_of_disk else _FAILED
    return 0


def _serve(
    chain_dir: Path, index_dir: Path, reserve_bytes: int, filter_bytes: int, pace: ScrubPace
) -> None:
    """Serve requests until standard input closes, and scrub the chain while idle."""
    inbox = Inbox()
    secret = inbox.receive(_SECRET)
    # Held until the process ends.
    lock = os.open(index_dir.parent / _LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    # If the previous node was killed, this waits for its index process to exit.
    fcntl.flock(lock, fcntl.LOCK_EX)
    with (
        closing(ChainStore.open(chain_dir, readonly=True)) as chain,
        closing(_open_index(index_dir, chain, reserve_bytes, secret, filter_bytes)) as index,
    ):
        _report("applied", index.applied_index, "")
        import_module("numpy")  # at the first payment, an upgrade may have replaced its files
        scrubber = _scrubber_of(chain, index)
        scrub, position = ScrubClock(scrubber, pace), ScrubPosition(chain, scrubber)
        if position.is_saved:
            send_to_parent(position.report)
        names = UserListBuilder(chain, index)
        is_first = True
        while True:
            now_s = time.monotonic()
            names_wait_s, scrub_wait_s = names.wait_s(now_s), scrub.wait_s(now_s)
            waits = [wait_s for wait_s in (names_wait_s, scrub_wait_s) if wait_s is not None]
            if inbox.wait(min(waits, default=None)):
                try:
                    request = inbox.receive(_REQUESTS)
                except EOFError:
                    position.save()
                    raise
                # The node serves no clients until the first request is complete.
                is_far = request.target - index.applied_index > MANY_BLOCKS
                index.lists_users = not (is_first and is_far)
                source = BatchReader(chain, index.applied_index + 1, request.target, request.sums)
                apply_through(source, index, request.target, report=_report)
                is_first = False
            elif names_wait_s is not None and names_wait_s == min(waits):
                names.step(now_s, report=_report)
            elif scrub.step(time.monotonic):
                position.update(time.time())
                send_to_parent(position.report)


def _scrubber_of(chain: ChainStore, index: IndexStore) -> Scrubber:
    """Create a scrubber that reports to stdout. An incorrect index row stops the process."""
    return Scrubber(
        chain,
        faults=chain.derived.faults,
        on_block=partial(_report, "damaged"),
        on_rows=_report_rows,
        check_index=partial(check_index, chain, index, report=_report),
    )


def _report_rows(rows: Sequence[Row]) -> None:
    for row in rows:
        send_to_parent(RowRepair(row))


def _open_index(
    path: Path,
    chain: ChainStore,
    reserve_bytes: int,
    secret: bytes | None = None,
    filter_bytes: int = DEFAULT_FILTER_BYTES,
) -> IndexStore:
    """Open the index, or replace it with an empty index if it does not match the chain."""
    try:
        return _open_matching_index(path, chain, reserve_bytes, secret, filter_bytes)
    except IndexUnusableError as error:
        _print_error(str(error))
    remove_index(path)
    return _open_matching_index(path, chain, reserve_bytes, secret, filter_bytes)


def _open_matching_index(
    path: Path, chain: ChainStore, reserve_bytes: int, secret: bytes | None, filter_bytes: int
) -> IndexStore:
    """Open the index and compare its last block with the chain. Raises IndexUnusableError."""
    index = IndexStore.open(
        path,
        cluster_id=chain.cluster_id,
        secret=secret,
        reserve_bytes=reserve_bytes,
        filter_bytes=filter_bytes,
    )
    applied, last_index = index.applied_index, chain.last_index
    why: str | None = None
    if applied > last_index:
        why = f"it covers block {applied}, but the chain ends at block {last_index}"
    elif applied >= 0 and chain.expected_hash(applied) not in {None, index.applied_hash}:
        why = f"its hash of block {applied} differs from the chain's"
    if why is not None:
        index.close()
        _save_mismatch(path, why)
        raise IndexUnusableError(path, why)
    return index


def _save_mismatch(path: Path, why: str) -> None:
    """Save an alarm before the index is deleted, because only committed blocks are indexed."""
    alarm = AlarmCode.INDEXAHEAD.alarm(
        f"the index had a committed block that the chain lacked ({why}). The chain was "
        "probably restored from an older copy. Replace this node, or recover the cluster from its "
        "backup (docs/operate/forced-recovery.md#a-rolled-back-cluster)"
    )
    try:
        save_alarm(path.parent, alarm)
    except OSError as error:
        raise StorageFailedError(path.parent, error) from error


def _report(event: Event, index: int, reason: str) -> None:
    send_to_parent(Progress(event, index, reason))


def _print_error(text: str) -> None:
    sys.stderr.write(f"{text}\n")
    sys.stderr.flush()


if __name__ == "__main__":
    keep_freed_memory()
    _pace = ScrubPace(*map(float, sys.argv[4:]))
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), _pace))
