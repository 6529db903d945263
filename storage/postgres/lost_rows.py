"""Detects a table that was emptied, as by TRUNCATE, also after the copy has continued.

Each query searches for one of a table's oldest rows, whose existence follows from another table.
The cost therefore does not grow with the history. Only `bitnexus verify` compares every row.
"""

from typing import Final

from psycopg import AsyncConnection

STATE_TABLES: Final = frozenset({"account_states", "hold_states"})
"""The tables that `bitnexus.rebuild_states` refills."""
_LOCK_TIMEOUT: Final = "SET LOCAL lock_timeout = '50ms';"
"""Maintenance can lock an old partition for hours, and the copy must not wait for that lock."""
_READABLE: Final = """
    SELECT relname FROM pg_class
    WHERE relnamespace = to_regnamespace('bitnexus') AND relname = ANY (%s)
        AND has_table_privilege(oid, 'SELECT') AND NOT row_security_active(oid)
"""
_LOSSES: Final = {
    ("blocks", "checkpoint"): """
        SELECT FROM bitnexus.checkpoint
        WHERE index >= 0 AND NOT EXISTS (SELECT FROM bitnexus.blocks WHERE index = 0)
    """,
    ("transactions", "blocks"): """
        SELECT FROM bitnexus.blocks
        WHERE index = 0 AND NOT EXISTS (SELECT FROM bitnexus.transactions WHERE block_index = 0)
    """,
    ("decisions", "transactions", "blocks"): """
        SELECT FROM (
            SELECT index, transaction_count FROM bitnexus.blocks
            WHERE transaction_count > 0 AND index < coalesce(
                (SELECT min(block_index) FROM bitnexus.decisions), 9223372036854775807)
            ORDER BY index DESC LIMIT 1
        ) AS undecided
        WHERE transaction_count > (
            SELECT count(*) FROM bitnexus.transactions WHERE block_index = undecided.index)
    """,
    ("decisions", "entries"): """
        SELECT WHERE (SELECT min(block_index) FROM bitnexus.entries)
            < coalesce((SELECT min(block_index) FROM bitnexus.decisions), 9223372036854775807)
    """,
    ("entries", "decisions"): """
        SELECT FROM (
            SELECT block_index, operation, reason FROM bitnexus.decisions
            ORDER BY block_index, position LIMIT 1000
        ) AS oldest
        WHERE operation = 'open' AND reason IS NULL AND block_index
            < coalesce((SELECT min(block_index) FROM bitnexus.entries), 9223372036854775807)
    """,
    ("account_states", "entries"): """
        SELECT FROM (
            SELECT account, block_index FROM bitnexus.entries ORDER BY block_index, position LIMIT 1
        ) AS oldest
        WHERE NOT EXISTS (
            SELECT FROM bitnexus.account_states
            WHERE account = oldest.account AND opened_index <= oldest.block_index)
    """,
    ("hold_states", "account_states"): """
        SELECT FROM (SELECT held FROM bitnexus.account_states LIMIT 1000) AS accounts
        WHERE held <> 0 AND NOT EXISTS (SELECT FROM bitnexus.hold_states)
    """,
}
"""The tables that each query reads. A query returns a row if its first table has lost rows."""


async def find_emptied_table(connection: AsyncConnection) -> str | None:
    """Return the name of a readable table that has lost its oldest rows.

    Raises LockNotAvailable if a table is locked, or another psycopg.Error.
    """
    cursor = await connection.execute(_READABLE, (sorted(set().union(*_LOSSES)),))
    readable = {name async for (name,) in cursor}
    for tables, query in _LOSSES.items():
        if readable.issuperset(tables):
            cursor = await connection.execute(_LOCK_TIMEOUT + query)  # one implicit transaction
            cursor.nextset()
            if cursor.rowcount > 0:
                return tables[0]
    return None
