"""Runs the payment mix on `payments.sql` through psycopg, with a connection per task or worker."""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, Generic, LiteralString, TypeVar

import psycopg
from psycopg.types.json import Jsonb

from bitnexus.cluster.bench import bank, payments
from bitnexus.cluster.bench.figures import BenchError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_SCHEMA: Final = Path(__file__).with_suffix(".sql")
OPTIONS: Final = "-c search_path=payments"
_Result = TypeVar("_Result")


async def create(dsn: str) -> None:
    """Create the tables, and open the accounts of the mix."""
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        await connection.execute(_SCHEMA.read_bytes())
        await connection.execute(
            "INSERT INTO accounts (id, floor, ceiling)"
            " SELECT id, %s, CASE WHEN id < %s THEN %s END FROM generate_series(0, %s::int) id",
            (
                100 * int(bank.FLOOR),
                payments.WALLETS,
                100 * payments.CEILING,
                payments.ACCOUNTS - 1,
            ),
        )
        await connection.execute("VACUUM ANALYZE accounts")


class SqlPayments(Generic[_Result]):
    """`payments.Payments` through a function that executes a statement with its values."""

    def __init__(self, call: Callable[..., _Result]) -> None:
        self._call = call

    def post(
        self, order: payments.Order, cents: dict[int, int], hold_s: int | None = None
    ) -> _Result:
        lines = list(cents), list(cents.values())
        sql = "SELECT post(%s, %s::int[], %s::bigint[], %s::int, %s, %s)"
        return self._call(sql, order.id, *lines, hold_s, order.id, Jsonb(order.metadata))

    def capture(self, order: payments.Order, cents: int) -> _Result:
        sql = "SELECT follow_up(%s, %s, %s, true)"
        return self._call(sql, f"{order.id}:capture", order.id, cents)

    def capture_with_fee(self, order: payments.Order) -> _Result:
        sql = "SELECT capture_with_fee(%s, %s, %s, %s::int[], %s)"
        accounts = [order.merchant, order.fee_account]
        return self._call(sql, f"{order.id}:capture", order.id, order.cents, accounts, order.fee)

    def refund(self, order: payments.Order, cents: int) -> _Result:
        sql = "SELECT follow_up(%s, %s, %s, false)"
        return self._call(sql, f"{order.id}:refund", order.id, cents)


async def _run_tasks(application: payments.Application, dsn: str) -> None:
    async def call(cursor: psycopg.AsyncCursor, sql: LiteralString, *values: object) -> None:
        await cursor.execute(sql, values)
        _check(await cursor.fetchone(), values[0])

    async with AsyncExitStack() as opened:
        ledgers = []
        for _ in range(application.tasks):
            connection = await psycopg.AsyncConnection.connect(
                dsn, autocommit=True, prepare_threshold=0, options=OPTIONS
            )
            await opened.enter_async_context(connection)
            ledgers.append(SqlPayments(partial(call, connection.cursor())))
        await payments.run_mix(ledgers, application.fee_accounts)


def _worker_calls(application: payments.Application, dsn: str, number: int) -> Iterator[None]:
    def call(sql: LiteralString, *values: object) -> None:
        _check(cursor.execute(sql, values).fetchone(), values[0])

    with psycopg.connect(dsn, autocommit=True, prepare_threshold=0, options=OPTIONS) as connection:
        cursor = connection.cursor()
        yield from payments.calls(SqlPayments(call), number, fee_accounts=application.fee_accounts)


def _check(row: object, transfer_id: object) -> None:
    if row != (True,):
        raise BenchError(f"the SQL baseline declined {transfer_id}")


if __name__ == "__main__":
    payments.main(_run_tasks, _worker_calls)
