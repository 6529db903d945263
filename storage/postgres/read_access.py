"""Runs a migration or a revision without letting any role read more than before.

A view runs with its owner's privileges, and a new table has no policies. Either would bypass the
restrictions on the tables from which its rows derive, which are its *sources*. Two rules apply:

1. A role can read a new table or view exactly if the owner has granted it all columns of every
   source, and no source has row-level security. This also overrides default privileges.
2. A replaced view keeps its options, such as `security_invoker`, which PostgreSQL would reset.

`revisions/partition_grants.sql` applies the first rule to the partitions that the copy adds later.
"""

from typing import Final

from psycopg import AsyncConnection
from psycopg.sql import SQL

_CHAIN: Final = ("blocks", "transactions")
_SOURCES: Final[dict[str, tuple[str, ...]]] = {
    # Schema version 3 continues the chain in new tables, which are empty when they are created.
    "decisions": _CHAIN,
    "entries": _CHAIN,
    "accounts": _CHAIN,
    "balances": _CHAIN,
    "transfers": _CHAIN,
    "declines": _CHAIN,
    "period_locks": ("decisions",),
    "account_states": ("entries",),
    "expected_account_states": ("entries",),
    "hold_states": ("decisions",),
    "expected_hold_states": ("decisions",),
    "open_holds": ("decisions",),
    "entry_details": ("blocks", "decisions", "entries"),
}
"""The sources of each table and view that was added after schema version 2."""

_RELATIONS: Final = """
    SELECT own.relname::text, parent.relname::text FROM pg_class AS own
    LEFT JOIN pg_inherits ON inhrelid = own.oid
    LEFT JOIN pg_class AS parent ON parent.oid = inhparent
    WHERE own.relnamespace = to_regnamespace('bitnexus') AND own.relkind IN ('r', 'p', 'v')
"""
_VIEW_OPTIONS: Final = """
    SELECT format('ALTER VIEW bitnexus.%I SET (%I = %L)', relname, option_name, option_value)
    FROM pg_class, pg_options_to_table(reloptions)
    WHERE relnamespace = to_regnamespace('bitnexus') AND relkind = 'v'
"""
"""Lists the statements that set the current options of all views."""
_GRANTS: Final = """
    WITH grants AS (
        SELECT relname, relowner, relrowsecurity, grantor, grantee,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
        WHERE relnamespace = 'bitnexus'::regnamespace AND privilege_type = 'SELECT'
            AND relname = ANY (%(sources)s::text[] || %(name)s::text)
    ), readers AS (
        SELECT role FROM grants
        WHERE relname <> %(name)s::text AND (NOT relrowsecurity OR grantee = relowner)
            AND grantor = relowner  -- another grantor could not revoke the owner's grant
        GROUP BY role HAVING count(*) = cardinality(%(sources)s::text[])
    )
    SELECT format('GRANT SELECT ON bitnexus.%%I TO %%s', %(name)s::text, role) FROM readers
    WHERE role NOT IN (SELECT role FROM grants WHERE relname = %(name)s::text)
    UNION ALL
    SELECT format('REVOKE SELECT ON bitnexus.%%I FROM %%s', relname, role) FROM grants
    WHERE relname = %(name)s::text AND grantee <> relowner AND role NOT IN (TABLE readers)
"""
"""Lists the statements that apply the first rule to one new table or view."""


async def run_keeping_access(connection: AsyncConnection, script: bytes) -> None:
    """Run a script in the open transaction, and apply both rules. Raises psycopg.Error."""
    old_relations = await _relations(connection)
    old_options = await _statements(connection, _VIEW_OPTIONS)
    await connection.execute(script)
    statements = old_options - await _statements(connection, _VIEW_OPTIONS)
    for name, parent in await _relations(connection) - old_relations:
        if sources := _SOURCES.get(parent or name):
            if parent is not None:  # only a role that reads partitions gets more partitions
                sources = (*sources, "blocks_0")
            values: dict[str, object] = {"name": name, "sources": list(sources)}
            statements |= await _statements(connection, _GRANTS, values)
    for statement in sorted(statements):
        await connection.execute(SQL(statement))


async def _relations(connection: AsyncConnection) -> set[tuple[str, str | None]]:
    """Return the name of each table and view, with the name of its parent if it is a partition."""
    return {(name, parent) async for name, parent in await connection.execute(_RELATIONS)}


async def _statements(
    connection: AsyncConnection, query: str, values: dict[str, object] | None = None
) -> set[str]:
    return {statement async for (statement,) in await connection.execute(query, values)}
