"""Moves the tables of schema.sql into an empty ledger, and back. See docs/examples/migrating.md."""

import argparse
import sys
from collections.abc import Callable, Iterable
from decimal import getcontext
from itertools import islice, takewhile
from typing import Any

import psycopg
from psycopg.rows import namedtuple_row
from psycopg.sql import SQL, Identifier

from bitnexus import Ledger, Operations, Transfer, id_to_uuid

getcontext().prec = 100  # the default precision would round to 28 digits

type Database = psycopg.Connection[Any]
type Row = Any
BATCH_ROWS = 500
SETUP = """
CREATE SCHEMA migration;
CREATE TABLE migration.state (cluster_id text, stopped_at timestamptz, last_index bigint);
CREATE TABLE migration.copied (id text PRIMARY KEY);
CREATE FUNCTION migration.refuse() RETURNS trigger LANGUAGE plpgsql AS
    $$BEGIN RAISE read_only_sql_transaction USING MESSAGE = 'moved to the ledger'; END$$;
"""
STOP_WRITES = """
CREATE OR REPLACE TRIGGER moved BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {}
EXECUTE FUNCTION migration.refuse()
"""
NEW_PAYMENTS = """
SELECT p.*, currency FROM payments p JOIN accounts ON name = source
WHERE NOT EXISTS (SELECT FROM migration.copied c WHERE c.id = p.id) ORDER BY serial
"""
OPEN_HOLDS = """
SELECT h.*, currency,
    greatest(1, ceil(extract(epoch FROM expires_at - coalesce(stopped_at, now()))))::int8 AS hold_s
FROM holds h JOIN accounts ON name = source, migration.state WHERE status = 'held' ORDER BY id
"""
BALANCES = """
SELECT a.*, coalesce(sum(amount), 0) AS held, array_remove(array_agg(id), NULL) AS holds
FROM accounts a LEFT JOIN holds ON source = name AND status = 'held' GROUP BY name
"""


def add_account(batch: Operations, row: Row) -> None:
    """Open an account as the sign-up code does, and remove its floor for old overdrafts."""
    floor = None if row.floor is None else 0
    batch.open_account(row.name, currency=row.currency, floor=floor, id=f"migrate:open:{row.name}")
    batch.update_account(row.name, floor=None, id=f"migrate:no-floor:{row.name}")


def add_payment(batch: Operations, row: Row) -> None:
    """Record a payment or a refund with its old id and date."""
    details = {"id": row.id, "reference": row.id, "date": row.booked_on}
    if row.refund_of:
        postings = [(row.source, -row.amount, row.currency), (row.target, row.amount, row.currency)]
        batch.reverse(row.refund_of, postings=postings, **details)
    else:
        batch.transfer(row.source, row.target, row.amount, row.currency, **details)


def add_hold(batch: Operations, row: Row) -> None:
    """Record an open hold. `hold_s` counts from a stored time, so it is the same in every run."""
    details = {"id": row.id, "reference": row.id, "hold_s": row.hold_s}
    batch.transfer(row.source, row.target, row.amount, row.currency, **details)


def add_floor(batch: Operations, row: Row) -> None:
    """Give an account its current floor."""
    batch.update_account(row.name, floor=row.floor, id=f"migrate:floor:{row.name}")


def send(
    ledger: Ledger,
    add: Callable[[Operations, Row], None],
    rows: Iterable[Row],
    *,
    record: bool = True,
) -> None:
    """Record rows in order. A dry run comes first, because a decline would spend the row's id."""
    rows = iter(rows)
    while part := list(islice(rows, BATCH_ROWS)):
        for dry_run in (True, False) if record else (True,):
            with ledger.batch(dry_run=dry_run) as batch:
                for row in part:
                    try:
                        add(batch, row)
                    except ValueError as error:
                        sys.exit(f"{row[0]} is invalid: {error}")
            for position, result in enumerate(batch.results):
                if result.status == "declined":
                    row = part[position * len(part) // len(batch.results)]
                    sys.exit(f"{row[0]} is declined: {result.reason}")


def copy(db: Database, ledger: Ledger) -> None:
    """Copy the accounts and the new payments. The application can keep writing to the tables."""
    with db.cursor("payments", withhold=True) as payments:
        payments.execute(NEW_PAYMENTS)  # first, so that the next query finds all their accounts
        done = {one.account for one in ledger.accounts() if one.version > 1}  # opened and updated
        accounts = db.execute("SELECT * FROM accounts")
        send(ledger, add_account, (row for row in accounts if row.name not in done))
        while rows := payments.fetchmany(BATCH_ROWS):
            send(ledger, add_payment, rows)
            ids = [row.id for row in rows]
            db.execute("INSERT INTO migration.copied SELECT unnest(%s::text[])", [ids])


def cutover(db: Database, ledger: Ledger) -> None:
    """Make the tables read-only, copy the rest, and compare every account."""
    holds, accounts = db.execute(OPEN_HOLDS), db.execute("SELECT * FROM accounts")
    copy(db, ledger)
    send(ledger, add_hold, holds, record=False)  # report bad rows while they can be corrected
    send(ledger, add_floor, accounts, record=False)
    for table in ("accounts", "payments", "holds"):  # each statement waits for the table's writers
        db.execute(SQL(STOP_WRITES).format(Identifier(table)))
    copy(db, ledger)
    db.execute("UPDATE migration.state SET stopped_at = coalesce(stopped_at, now())")
    send(ledger, add_hold, db.execute(OPEN_HOLDS))
    send(ledger, add_floor, db.execute("SELECT * FROM accounts"))
    db.execute("UPDATE migration.state SET last_index = %s", [compare(db, ledger)])


def compare(db: Database, ledger: Ledger) -> int:
    """Exit unless all accounts are equal on both sides. Return the index of the compared block."""
    books = ledger.trial_balance()
    accounts, differences = {one.account: one for one in books.accounts}, []
    for row in db.execute(BALANCES):
        account, held = accounts.pop(row.name), row.held
        for hold in row.holds if held != account.held else ():  # it may have expired since the copy
            for end in ledger.follow_ups(hold):
                if end.kind == "expire" and end.index <= books.read_index:
                    held -= ledger.get_transfer(hold).postings[-1].amount
        for field, old in {"balance": row.balance, "held": held, "floor": row.floor}.items():
            if old != (new := getattr(account, field)):
                differences.append(f"{row.name}: {field} is {old} in SQL and {new} in the ledger")
    differences += [f"{name} exists only in the ledger" for name in accounts]
    if differences:
        sys.exit("\n".join(differences))
    print(f"all {len(books.accounts)} accounts match")
    return books.read_index


def back(db: Database, ledger: Ledger) -> None:
    """Copy the transfers since the cutover to the tables, and make the tables writable again."""
    with db.transaction():
        [(last_index,)] = db.execute("SELECT last_index FROM migration.state")
        db.execute("DROP SCHEMA migration CASCADE")
        if last_index is None:  # the application has never used the ledger
            return
        for account in ledger.accounts():
            db.execute(
                "INSERT INTO accounts VALUES (%s, %s, %s)"
                " ON CONFLICT (name) DO UPDATE SET floor = excluded.floor",
                [account.account, account.currency, account.floor],
            )
        newer = takewhile(lambda one: one.index > last_index, ledger.activity(outcome="accepted"))
        for transfer in reversed(list(newer)):
            original = ledger.get_transfer(transfer.original) if transfer.original else transfer
            if original.kind == "hold":
                store_hold(db, original)
            if transfer.kind in {"transfer", "capture", "reverse"} and transfer.postings:
                store_payment(db, transfer, original)
        compare(db, ledger)


def store_hold(db: Database, hold: Transfer) -> None:
    """Insert or update a hold with its current state."""
    remaining = sum(one.amount for one in hold.remaining if one.amount > 0)
    db.execute(
        "INSERT INTO holds VALUES (%s, %s, %s, %s, %s, %s) ON CONFLICT (id) DO UPDATE"
        " SET amount = excluded.amount, expires_at = excluded.expires_at, status = excluded.status",
        [*columns(hold)[:3], remaining, hold.deadline, hold.status],
    )


def store_payment(db: Database, payment: Transfer, original: Transfer) -> None:
    """Insert a payment or a refund, and update both balances."""
    refund_of = columns(original)[0] if payment.kind == "reverse" else None
    values = [*columns(payment), payment.booking_date, refund_of]
    db.execute("INSERT INTO payments VALUES (%s, %s, %s, %s, %s, %s)", values)
    for one in payment.postings:
        update = "UPDATE accounts SET balance = balance + %s WHERE name = %s"
        db.execute(update, [one.amount, one.account])


def columns(transfer: Transfer) -> list[object]:
    """Return a transfer's id, source, target and amount. Only `reference` can hold a text id."""
    debit, *others, credit = sorted(transfer.postings, key=lambda one: one.amount)
    if others:
        sys.exit(f"transfer {transfer.id} has more than two postings, so no table can store it")
    text = transfer.reference
    name = text if text and str(id_to_uuid(text)) == transfer.id else transfer.id
    return [name, debit.account, credit.account, credit.amount]


def run(command: str, dsn: str, ledger: Ledger) -> None:
    """Run a command after checking that the database and the ledger belong together."""
    cluster_id = ledger.cluster().cluster_id
    with psycopg.connect(dsn, autocommit=True, row_factory=namedtuple_row) as db:
        db.execute("SELECT pg_advisory_lock(hashtext('migration'))")  # one run at a time
        if not db.execute("SELECT FROM pg_namespace WHERE nspname = 'migration'").rowcount:
            if command == "back":
                return
            if next(ledger.accounts(), None):
                sys.exit("the ledger has accounts. Start each migration with an empty ledger")
            with db.transaction():
                db.execute(SETUP)
                db.execute("INSERT INTO migration.state VALUES (%s)", [cluster_id])
        [(target, last_index)] = db.execute("SELECT cluster_id, last_index FROM migration.state")
        if target != cluster_id:
            sys.exit(f"this database is moving to cluster {target}, not to {cluster_id}")
        if command == "back" or last_index is None:
            {"copy": copy, "cutover": cutover, "back": back}[command](db, ledger)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=["copy", "cutover", "back"])
    parser.add_argument("dsn", help="the connection string of the application's database")
    arguments = parser.parse_args()
    with Ledger() as client:
        run(arguments.command, arguments.dsn, client)
    print(f"{arguments.command} is complete")
