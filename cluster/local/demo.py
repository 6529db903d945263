"""Fills a new ledger with an invented wholesale marketplace, for `bitnexus up --demo`.

Buyers top up prepaid accounts and pay sellers, the platform takes a fee, and sellers are paid out
monthly. The first year is a function of the day in the marker file, ids included. A restart
therefore resumes an interrupted fill and records nothing twice. The marker file also notes the end
of the fill, because another release may invent other transfers.
"""

import asyncio
import datetime as dt
import shlex
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Final, NoReturn
from uuid import UUID

from bitnexus.cluster.errors import ClusterError, ExitCode
from bitnexus.cluster.local.demo_cases import record_cases
from bitnexus.cluster.local.demo_statement import STATEMENT_FILE, bank_statement
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import DeclinedError, Transfer
from bitnexus.node.protocol.errors import LedgerClientError
from bitnexus.node.protocol.input.account_requests import NewPosting, NewTransfer
from bitnexus.storage.paths import exists, is_dir

MARKER_FILE: Final = "demo.txt"
TRICKLE_S: Final = 4.0
_FILLED: Final = "filled"
_WEEKS: Final = 52
_HOLD_S: Final = 900
_OPEN_HOLD_S: Final = 7 * 86_400
_FEE_PERCENT: Final = 4
_SHARES: Final = {"top-up": 0.93, "hold": 0.035, "void": 0.25, "refund": 0.015, "usd": 0.25}
_BUYERS: Final = {
    "EUR": ("copperkettle-cafe", "fernhollow-hotel", "quillwort-deli", "saltmarsh-bistro"),
    "USD": ("bluegrain-diner", "tinroof-market"),
}
_SELLERS: Final[dict[str, dict[str, tuple[str, ...]]]] = {
    "EUR": {
        "emberpeak-roasters": ("Espresso beans", "Filter coffee", "Decaf beans"),
        "larkmill-bakery": ("Sourdough loaves", "Croissants", "Rye flour"),
        "mossgate-dairy": ("Aged cheese", "Whole milk", "Cultured butter"),
    },
    "USD": {
        "driftpine-orchards": ("Apple cider", "Dried cherries"),
        "kilnbrook-ceramics": ("Stoneware mugs", "Dinner plates"),
    },
}


def check_directory(data_dir: Path) -> None:
    """Raise ClusterError if a directory holds other data, which invented transfers would spoil."""
    if is_dir(data_dir) and any(data_dir.iterdir()) and not exists(data_dir / MARKER_FILE):
        raise ClusterError(
            f"--demo needs a new ledger, but {data_dir} is not empty. Pass another --data-dir",
            ExitCode.FOLDER_FOREIGN,
        )


async def run_demo(data_dir: Path, urls: Sequence[str], report: Callable[[str], None]) -> NoReturn:
    """Record the first year, and then one order every few seconds until cancelled."""
    marker, market = data_dir / MARKER_FILE, None
    async with LedgerClient(urls) as ledger:
        while True:
            try:
                if market is None:
                    market = await _resume(ledger, marker)
                    report("demo: recorded a year of transfers. New orders follow continuously")
                    statement = shlex.quote(str(data_dir / STATEMENT_FILE))
                    report(f"demo: try `bitnexus reconcile {statement} --account bank:eur`")
                await market.record(ledger, list(market.order(_today())), _today())
            except LedgerClientError as error:
                report(f"demo: {error}")
            await asyncio.sleep(TRICKLE_S)


async def _resume(ledger: LedgerClient, marker: Path) -> Market:
    """Complete the first year if necessary, and return a market with the current balances."""
    last_day, is_filled = _read_marker(marker)
    if not is_filled:
        await _fill(ledger, last_day)
        await asyncio.to_thread(marker.write_text, f"{last_day}\n{_FILLED}\n", encoding="ascii")
    if not exists(statement := marker.with_name(STATEMENT_FILE)):
        await asyncio.to_thread(statement.write_bytes, await bank_statement(ledger, last_day))
    market = Market(Random())
    market.cents.update({one.account: _cents(one.available) async for one in ledger.accounts()})
    return market


async def _fill(ledger: LedgerClient, last_day: dt.date) -> None:
    """Open the accounts and record the year that ends on `last_day`."""
    for currency, buyers in _BUYERS.items():
        await ledger.open_account(_bank(currency), currency=currency, floor=None, key="demo")
        names = [f"buyers:{name}" for name in buyers] + [f"sellers:{n}" for n in _SELLERS[currency]]
        for name in (*names, _fees(currency)):
            await ledger.open_account(name, currency=currency, key="demo")
    market = Market(Random(last_day.toordinal()))
    for week in range(_WEEKS):
        days = [last_day - dt.timedelta(7 * (_WEEKS - week) - day) for day in range(1, 8)]
        transfers = [one for day in days for one in market.day(day, busiest=4 + week // 10)]
        await market.record(ledger, transfers, days[-1])
    holds = [one for _ in range(8) for one in market.order(last_day, hold_s=_OPEN_HOLD_S)]
    await ledger.transfers(holds)
    await record_cases(ledger, last_day)


class Market:
    """Invents transfers. `cents` estimates the balances, which the results then correct."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.cents: Counter[str] = Counter()

    def day(self, day: dt.date, *, busiest: int) -> Iterator[NewTransfer]:
        """Yield the payouts and the orders of one day."""
        for currency, sellers in _SELLERS.items() if day.day == 1 else ():
            for seller in (f"sellers:{name}" for name in sellers):
                self.cents[seller] = 0
                yield NewTransfer(
                    id=f"{seller}:payout-{day}",
                    source=seller,
                    target=_bank(currency),
                    currency=currency,
                    up_to="all",
                    at_least="0",
                    date=day.isoformat(),
                    memo="Monthly payout",
                    reference=f"PAY-{day:%Y-%m}",
                )
        for _ in range(self.random.randint(1, busiest)):
            yield from self.order(day, hold_s=_HOLD_S if self._is("hold") else None)

    def order(self, day: dt.date, *, hold_s: int | None = None) -> Iterator[NewTransfer]:
        """Yield an order. A buyer without funds usually tops up first, and is else declined."""
        currency = "USD" if self._is("usd") else "EUR"
        buyer = f"buyers:{self.random.choice(_BUYERS[currency])}"
        seller, goods = self.random.choice(list(_SELLERS[currency].items()))
        price = self.random.randint(2, 24) * self.random.randint(450, 2_400)
        if self.cents[buyer] < price and self._is("top-up"):
            amount = 50_000 * self.random.randint(2, 6)
            changes = {_bank(currency): -amount, buyer: amount}
            yield self._transfer(changes, currency, day, "Top-up by bank transfer", "TOP")
        fee = price * _FEE_PERCENT // 100
        changes = {buyer: -price, f"sellers:{seller}": price - fee, _fees(currency): fee}
        yield self._transfer(changes, currency, day, self.random.choice(goods), "ORD", hold_s)

    async def record(
        self, ledger: LedgerClient, transfers: Sequence[NewTransfer], day: dt.date
    ) -> None:
        """Record transfers. Then end their holds and refund some orders, booked on `day`."""
        results = await ledger.transfers(transfers)
        self._note_balances(results)
        end: Callable[..., Awaitable[Transfer]]
        for one in results:
            if one.status == "held":
                is_void = self._is("void")
                end, memo = (ledger.void, "Cancelled") if is_void else (ledger.capture, "Delivered")
            elif one.status == "posted" and "ORD" in str(one.reference) and self._is("refund"):
                end, memo = ledger.reverse, "Refund"
            else:
                continue
            with suppress(DeclinedError):  # a seller that was just paid out cannot refund
                ended = await end(
                    one.id,
                    id=f"{one.id}:end",
                    date=day.isoformat(),
                    memo=f"{memo}: {one.memo}",
                    reference=one.reference,
                )
                self._note_balances([ended])

    def _note_balances(self, transfers: Sequence[Transfer]) -> None:
        for posting in (posting for one in transfers for posting in one.postings):
            if posting.balance is not None:
                self.cents[posting.account] = _cents(posting.balance)

    def _is(self, event: str) -> bool:
        return self.random.random() < _SHARES[event]

    def _transfer(
        self,
        changes: dict[str, int],
        currency: str,
        day: dt.date,
        memo: str,
        series: str,
        hold_s: int | None = None,
    ) -> NewTransfer:
        if all(self.cents[name] + n >= 0 for name, n in changes.items() if name != _bank(currency)):
            self.cents.update({name: n for name, n in changes.items() if n < 0 or hold_s is None})
        return NewTransfer(
            id=UUID(int=self.random.getrandbits(128), version=4),
            postings=[
                NewPosting(account=name, amount=str(Decimal(cents).scaleb(-2)), currency=currency)
                for name, cents in changes.items()
            ],
            date=day.isoformat(),
            memo=memo,
            reference=f"{series}-{self.random.randrange(100_000, 1_000_000)}",
            hold_s=hold_s,
        )


def _read_marker(marker: Path) -> tuple[dt.date, bool]:
    """Return the last day of the year and whether it is recorded. Create a missing marker file."""
    if not exists(marker):
        marker.write_text(f"{_today()}\n", encoding="ascii")
    try:
        day, _, rest = marker.read_text(encoding="ascii").partition("\n")
        return dt.date.fromisoformat(day), rest.strip() == _FILLED
    except ValueError as error:
        raise ClusterError(f"{marker} must start with a date: {error}", ExitCode.INPUT) from error


def _today() -> dt.date:
    return dt.datetime.now(dt.UTC).date()


def _bank(currency: str) -> str:
    return f"bank:{currency.lower()}"


def _fees(currency: str) -> str:
    return f"fees:{currency.lower()}"


def _cents(amount: Decimal) -> int:
    return int(amount.scaleb(2))
