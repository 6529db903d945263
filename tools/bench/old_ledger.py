"""Writes three years of a marketplace's payments into a new cluster directory for `bitnexus up`.

Every payment has a fee, a memo, a reference and metadata. 20% are holds, 2% are refunded, 2% are
backdated and 1% are declined. The accounts, the open holds, the payments to `RARE` and the payments
of the *reported month* are equally many at every size, so reports on them have equal results.

Usage: `python -m tools.bench.old_ledger DIRECTORY [--payments N] [--variant NAME]`.
"""

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from datetime import UTC, date, datetime, timedelta
from itertools import islice
from pathlib import Path
from random import Random
from typing import Final

import msgspec

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.prefill import OfflineLeader, build_indexes, save_blocks
from bitnexus.cluster.local.directory import FREE_PORT, Shape, open_directory
from bitnexus.consensus.accounts import operations
from bitnexus.consensus.accounts.operations import Capture, Posting, Reverse, TransferTerms, Void
from bitnexus.consensus.block import Block, Sealer, encode_transaction, tip_after
from bitnexus.consensus.membership.members import dump_genesis, genesis_block
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.config import GENESIS_FILE, IDENTITY_FILE, load_config
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.protocol.input.identifiers import id_to_bytes
from bitnexus.node.protocol.input.operations import lock_operation, open_operation
from bitnexus.node.recovery.bootstrap import open_chain

VARIANTS: Final = ("quiet", "busy", "backdated")
"""A quiet ledger has one operation per block, and a busy ledger has 100. A backdated ledger was
imported yesterday, in blocks of 100, so each of its transfers has an earlier booking date."""
FEES: Final = "income:fees"
RARE: Final = "merchants:rare"
USER: Final = "auditor"
"""The user of the ledger's few plain records."""
SUMMARY_FILE: Final = "old-ledger.json"
MONTH_PAYMENTS: Final = 3_000
_CUSTOMERS: Final = tuple(f"customers:{number:04}" for number in range(1_000))
_MERCHANTS: Final = tuple(f"merchants:{number:02}" for number in range(100))
_EMPTY: Final = "customers:empty"
_LANDMARKS: Final = 20
"""The number of open holds, of payments to `RARE` and of records. They span the whole history."""
_BUSY_BLOCK: Final = 100


class OldLedger(msgspec.Struct, frozen=True):
    """The contents of `SUMMARY_FILE`, which is written last."""

    payments: int
    last_index: int
    first_day: date
    last_day: date
    """The bounds of the reported month, which was a year ago."""


def build(
    path: Path,
    payments: int,
    variant: str = "quiet",
    *,
    nodes: int = 1,
    python: str = sys.executable,
) -> OldLedger:
    """Create the cluster. The release in `python` writes the index. Raises BenchError."""
    if path.exists():
        raise BenchError(f"{path} already exists. Remove it, or choose another directory")
    end = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0) - timedelta(days=1)
    start, month = end - timedelta(days=3 * 365), end.replace(year=end.year - 1, day=1)
    next_month = (month + timedelta(days=31)).replace(day=1)
    genesis, data_dirs = create_cluster(path, nodes, end if variant == "backdated" else start)
    key = load_identity(data_dirs[0] / IDENTITY_FILE).signing_key
    leader = OfflineLeader(Sealer(key, genesis.hash, Random(1)), tip_after(None, genesis), term=1)
    history = _history(payments, (start, month, next_month, end), dated=variant == "backdated")
    per_block = 1 if variant == "quiet" else _BUSY_BLOCK
    sealed = _blocks(leader, start, history, per_block)
    with ExitStack() as stack:
        configs = map(load_config, data_dirs)
        stores = [stack.enter_context(closing(open_chain(one, genesis))) for one in configs]
        save_blocks(stores, sealed, per_block)
    build_indexes(data_dirs, python)
    ledger = OldLedger(payments, leader.tip.index, month.date(), next_month.date() - timedelta(1))
    (path / SUMMARY_FILE).write_bytes(msgspec.json.encode(ledger))
    return ledger


def create_cluster(path: Path, nodes: int, created: datetime) -> tuple[Block, list[Path]]:
    """Create a cluster with a genesis in the past. Return block 0 and the data directories."""
    with closing(open_directory(path, Shape(nodes=nodes, http_port=FREE_PORT))) as cluster:
        genesis = msgspec.structs.replace(cluster.genesis, created_us=microseconds(created))
        data_dirs = [cluster.node_dir(member.name) for member in genesis.members]
        for directory in (path, *data_dirs):
            (directory / GENESIS_FILE).write_text(dump_genesis(genesis), encoding="utf-8")
        cluster.write_node_files({}, postgres_dsn=None)
    return genesis_block(genesis), data_dirs


def _history(
    payments: int, bounds: Sequence[datetime], *, dated: bool
) -> Iterator[Iterator[tuple[datetime, bytes]]]:
    """Yield the timed requests of three periods: before, during and after the reported month."""
    during = min(MONTH_PAYMENTS, payments // 2)
    after = (payments - during) // 3
    first_numbers = 0, payments - during - after, payments - after, payments

    def period(position: int) -> Iterator[tuple[datetime, bytes]]:
        numbers = range(*first_numbers[position : position + 2])
        start, end = bounds[position : position + 2]
        random = Random(position)
        for offset, number in enumerate(numbers):
            time = start + (end - start) * offset / len(numbers)
            day = time.date().isoformat() if dated else None
            if random.randrange(50) == 0:
                day = max(start, time - timedelta(random.randrange(1, 40))).date().isoformat()
            for request in _payment(f"order-{number}", day, random):
                yield time, request
            landmark, rest = divmod(number * _LANDMARKS, payments)
            if rest < _LANDMARKS:
                yield from ((time, request) for request in _landmark(landmark, day))

    return map(period, range(3))


def _payment(name: str, day: str | None, random: Random) -> Iterator[bytes]:
    """Yield a payment, and then its follow-up if it has one."""
    percentile = random.randrange(100)
    payer = _EMPTY if percentile == 0 else random.choice(_CUSTOMERS)
    is_hold = percentile in range(1, 21)
    parties, cents = (payer, random.choice(_MERCHANTS)), random.randrange(500, 20_000)
    yield _transfer(name, parties, cents, day, operations.MAX_HOLD_S if is_hold else None)
    if is_hold or percentile in {21, 22}:
        action = (Void if percentile in {1, 2} else Capture) if is_hold else Reverse
        terms = action(original=id_to_bytes(name), date=day, reference=name)
        yield _encode(f"{name}-end", operations.scope_of(terms), terms, None)


def _landmark(number: int, day: str | None) -> Iterator[bytes]:
    """Yield a hold that stays open, a payment to `RARE` and a plain record."""
    parties = _CUSTOMERS[number], RARE
    yield _transfer(f"deposit-{number}", parties, 5_000, day, operations.MAX_HOLD_S)
    yield _transfer(f"rare-{number}", parties, 49_900, day, None)
    yield encode_transaction(
        transaction_id=id_to_bytes(f"review-{number}"), user_id=USER, kind="review", payload={}
    )


def _transfer(
    name: str, parties: tuple[str, str], cents: int, day: str | None, hold_s: int | None
) -> bytes:
    fee = cents // 50 + 25
    amounts = zip((*parties, FEES), (-cents, cents - fee, fee), strict=True)
    terms = TransferTerms(
        postings=tuple(Posting(account, f"{part / 100:g}", "EUR") for account, part in amounts),
        hold_s=hold_s,
        date=day,
        memo=f"Payment for {name}",
        reference=name,
    )
    return _encode(name, parties[0], terms, {"channel": "web", "invoice": name})


def _encode(name: str, scope: str, terms: operations.Terms, metadata: object) -> bytes:
    """Encode an operation without the validation, which would take most of the time."""
    payload, kind = msgspec.Raw(ENCODER.encode(metadata)), operations.kind_of(terms)
    operation = operations.Operation(id_to_bytes(name), scope, kind, payload, terms, ())
    return operations.operation_bytes(operation)


def microseconds(time: datetime) -> int:
    return int(time.timestamp() * 1_000_000)


def _blocks(
    leader: OfflineLeader,
    start: datetime,
    periods: Iterator[Iterator[tuple[datetime, bytes]]],
    per_block: int,
) -> Iterator[Block]:
    """Yield the format switches, the openings with a period lock, and then the periods."""
    start_us = microseconds(start)
    for version in (operations.ACCOUNTS_FORMAT, operations.PAYMENTS_FORMAT):
        yield leader.seal(start_us, (), version)
    setup = [open_operation(name, currency="EUR", floor=None) for name in _CUSTOMERS]
    setup += [open_operation(one, currency="EUR") for one in (*_MERCHANTS, FEES, RARE, _EMPTY)]
    yield leader.decide(start_us, [*setup, lock_operation(start.date() - timedelta(1))])
    for period in periods:
        while batch := list(islice(period, per_block)):
            yield leader.decide(microseconds(batch[-1][0]), [request for _, request in batch])


def main(arguments: Sequence[str]) -> None:
    """Build one ledger and print its summary."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("path", type=Path, metavar="DIRECTORY", help="the directory to create")
    parser.add_argument("--payments", type=int, default=100_000, help="the number of payments")
    parser.add_argument("--variant", choices=VARIANTS, default="quiet", help="the kind of history")
    parser.add_argument("--nodes", type=int, default=1, help="the number of nodes")
    ledger = build(**vars(parser.parse_args(arguments)))
    sys.stdout.write(msgspec.json.encode(ledger).decode() + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
