"""Writes one node's chain with three years of simple transfers, for `tools.bench.large`.

Every transfer has a random id, and goes from a customer to one of the payment mix's merchants. A
customer pays only during a short part of the history. That makes the date index cheap to build,
and leaves most accounts in old index runs. The reported month is equally busy at every size.
"""

from __future__ import annotations

from contextlib import closing
from datetime import UTC, date, datetime, timedelta
from itertools import chain, islice, pairwise
from random import Random
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.cluster.bench.bank import FLOOR
from bitnexus.cluster.bench.payments import ACCOUNTS, MERCHANTS, NAME, WALLETS
from bitnexus.cluster.bench.prefill import OfflineLeader, save_blocks
from bitnexus.consensus.accounts.operations import ACCOUNTS_FORMAT, PAYMENTS_FORMAT
from bitnexus.consensus.block import TRANSACTION_ID_BYTES, Sealer, tip_after
from bitnexus.node.config import IDENTITY_FILE, load_config
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.protocol.input.operations import (
    open_operation,
    simple_postings,
    transfer_operation,
)
from bitnexus.node.recovery.bootstrap import open_chain
from tools.bench.old_ledger import create_cluster, microseconds

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from bitnexus.consensus.block import Block

SUMMARY_FILE: Final = "large-ledger.json"
PER_BLOCK: Final = 100
_FIRST_CUSTOMER: Final = 1_000_000
"""The customers' numbers have equally many digits, so that one template fits all transfers."""
_ACTIVE_CUSTOMERS: Final = 500
_MONTH_BLOCKS: Final = 3_000
_ID: Final = b"an id of 16 byte"


class LargeLedger(msgspec.Struct, frozen=True):
    """The contents of `SUMMARY_FILE`, which is written after the chain."""

    transfers: int
    accounts: int
    first_day: date
    last_day: date
    """The bounds of the reported month, which was a year ago."""

    @property
    def customers(self) -> range:
        """The customers' numbers, for `NAME`."""
        return range(_FIRST_CUSTOMER, _FIRST_CUSTOMER + self.accounts)


def write_chain(path: Path, *, transfers: int, accounts: int) -> None:
    """Create a cluster of one node in `path`, and write its chain."""
    end = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0) - timedelta(days=1)
    start, month = end - timedelta(days=3 * 365), end.replace(year=end.year - 1, day=1)
    next_month = (month + timedelta(days=31)).replace(day=1)
    ledger = LargeLedger(transfers, accounts, month.date(), next_month.date() - timedelta(1))
    genesis, (data_dir,) = create_cluster(path, 1, start)
    key = load_identity(data_dir / IDENTITY_FILE).signing_key
    leader = OfflineLeader(Sealer(key, genesis.hash, Random(1)), tip_after(None, genesis), term=1)
    times_us = _block_times(transfers // PER_BLOCK, (start, month, next_month, end))
    blocks = chain(_openings(leader, ledger), _payments(leader, ledger, times_us))
    with closing(open_chain(load_config(data_dir), genesis)) as store:
        save_blocks([store], blocks, PER_BLOCK)
    (path / SUMMARY_FILE).write_bytes(msgspec.json.encode(ledger))


def transfer_ids(number: int) -> list[bytes]:
    """Return the ids in a block of transfers. The first such block has the number 0."""
    raw = Random(number).randbytes(PER_BLOCK * TRANSACTION_ID_BYTES)
    return [raw[at : at + TRANSACTION_ID_BYTES] for at in range(0, len(raw), TRANSACTION_ID_BYTES)]


def _block_times(blocks: int, bounds: Sequence[datetime]) -> list[int]:
    """Spread the blocks over three periods: before, during and after the reported month."""
    during = min(_MONTH_BLOCKS, blocks // 2)
    after = (blocks - during) // 3
    counts = blocks - during - after, during, after
    return [
        start + (end - start) * number // count
        for (start, end), count in zip(pairwise(map(microseconds, bounds)), counts, strict=True)
        for number in range(count)
    ]


def _openings(leader: OfflineLeader, ledger: LargeLedger) -> Iterator[Block]:
    start_us = leader.tip.timestamp_us
    for version in (ACCOUNTS_FORMAT, PAYMENTS_FORMAT):
        yield leader.seal(start_us, (), version)
    numbers = chain(range(WALLETS, ACCOUNTS), ledger.customers)
    openings = (open_operation(NAME % number, currency="EUR", floor=FLOOR) for number in numbers)
    while batch := list(islice(openings, PER_BLOCK)):
        yield leader.decide(start_us, batch)


def _payments(leader: OfflineLeader, ledger: LargeLedger, times_us: list[int]) -> Iterator[Block]:
    """Yield the blocks of transfers. Filling in a template is ten times faster than encoding."""
    customer, merchant = NAME % _FIRST_CUSTOMER, NAME % WALLETS
    postings = simple_postings(customer, merchant, "12.34", "EUR")
    template = transfer_operation(postings, operation_id=_ID)
    for placeholder in (_ID, customer.encode(), merchant.encode()):
        template = template.replace(placeholder, b"%b")
    customers = [(NAME % number).encode() for number in ledger.customers]
    merchants = [(NAME % (WALLETS + number)).encode() for number in range(MERCHANTS)]
    random = Random(1)
    for number, time_us in enumerate(times_us):
        first = len(customers) * number // len(times_us)
        payers = random.choices(customers[first : first + _ACTIVE_CUSTOMERS], k=PER_BLOCK)
        fields = zip(transfer_ids(number), payers, payers, merchants, strict=True)
        yield leader.decide(time_us, list(map(template.__mod__, fields)))
