"""Runs the payment mix on `payments.sql` through psycopg, with a connection per task or worker."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final, LiteralString

import psycopg
from psycopg.types.json import Jsonb

from bitnexus.cluster.bench import bank, payments
from bitnexus.cluster.bench.figures import BenchError

_SCHEMA: Final = Path(__file__).with_suffix(".sql")
OPTIONS: Final = "-c search_path=payments"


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


def fill_dormant(dsn: str) -> None:
    """Open the dormant wallets, and record their entries."""
    with psycopg.connect(dsn, autocommit=True, options=OPTIONS) as connection:
        connection.execute(
            "INSERT INTO accounts (id, floor) SELECT unnest(%s::int[]), %s",
            (list(payments.DORMANT), 100 * int(bank.FLOOR)),
        )
        statements = SqlPayments(lambda sql, *values: (sql, values))
        for step in payments.dormant_calls(statements):
            with connection.pipeline():
                for sql, values in step:
                    connection.execute(sql, values)
        connection.execute("VACUUM ANALYZE accounts, transfers, entries")


class SqlPayments[Result]:
    """`payments.Payments` through a function that executes a statement with its values."""

    def __init__(self, call: Callable[..., Result]) -> None:
        self._call = call

    def post(
        self, order: payments.Order, cents: dict[int, int], hold_s: int | None = None
    ) -> Result:
        lines = list(cents), list(cents.values())
        sql = "SELECT post(%s, %s::int[], %s::bigint[], %s::int, %s, %s)"
        return self._call(sql, order.id, *lines, hold_s, order.id, Jsonb(order.metadata))

    def capture(self, order: payments.Order, cents: int) -> Result:
        sql = "SELECT follow_up(%s, %s, %s, true)"
        return self._call(sql, f"{order.id}:capture", order.id, cents)

    def capture_with_fee(self, order: payments.Order) -> Result:
        sql = "SELECT capture_with_fee(%s, %s, %s, %s::int[], %s)"
        accounts = [order.merchant, order.fee_account]
        return self._call(sql, f"{order.id}:capture", order.id, order.cents, accounts, order.fee)

    def refund(self, order: payments.Order, cents: int) -> Result:
        sql = "SELECT follow_up(%s, %s, %s, false)"
        return self._call(sql, f"{order.id}:refund", order.id, cents)


class _SqlReads:
    """`payments.Reads` on the primary. A page reads no originals."""

    def __init__(self, cursor: psycopg.Cursor) -> None:
        self._cursor = cursor

    def balance(self, account: int) -> object:
        return self._cursor.execute("SELECT * FROM accounts WHERE id = %s", (account,)).fetchone()

    def balances(self, accounts: list[int]) -> Sequence[object]:
        query = "SELECT * FROM accounts WHERE id = ANY (%s::int[])"
        return self._cursor.execute(query, (accounts,)).fetchall()

    def page(self, account: int) -> Sequence[object]:
        return self._cursor.execute(
            "SELECT version, transfer, amount, balance, held, recorded_at, reference, accounts"
            " FROM entries JOIN transfers ON id = transfer"
            " WHERE account = %s ORDER BY version DESC LIMIT %s",
            (account, payments.PAGE_ENTRIES),
        ).fetchall()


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


def _worker_calls(application: payments.Application, dsn: str, number: int) -> Iterator[object]:
    def call(sql: LiteralString, *values: object) -> None:
        _check(cursor.execute(sql, values).fetchone(), values[0])

    with psycopg.connect(dsn, autocommit=True, prepare_threshold=0, options=OPTIONS) as connection:
        cursor = connection.cursor()
        yield from payments.worker_steps(application, number, SqlPayments(call), _SqlReads(cursor))


def _check(row: object, transfer_id: object) -> None:
    if row != (True,):
        raise BenchError(f"the SQL baseline declined {transfer_id}")


if __name__ == "__main__":
    payments.main(_run_tasks, _worker_calls)
