"""No migration, revision or view lets a role read what a restriction hides from that role."""

import re
from contextlib import suppress
from random import Random
from unittest.mock import patch

import psycopg
import pytest
import pytest_asyncio
from psycopg.errors import InsufficientPrivilege

from bitnexus.consensus.transaction import MAX_CHAIN_FORMAT
from bitnexus.storage.postgres import schema
from tests.support.manual import examples

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio]

RELEASES = {"0.3": (2, 0), "0.4": (3, 0), "0.10": (4, 7), "0.12": (4, 9), "0.13": (4, 10)}
"""The chain format, and the last revision that the release installs."""
HISTORY = """
    SELECT bitnexus.make_partitions(4096);
    CREATE TEMPORARY TABLE numbers AS
    SELECT n, n * 1500 AS index, (ARRAY['ada', 'bob'])[n % 2 + 1] AS scope,
        ('feedbeef' || lpad(n::text, 24, '0'))::uuid AS id
    FROM generate_series(0, 5) AS n;
    INSERT INTO bitnexus.blocks
    SELECT index, 4, '', 1, '', '', 1, '', 86400000000 * (400 + n), '', 0, '', '' FROM numbers;
    INSERT INTO bitnexus.decisions
        (id, block_index, position, operation, scope, status, memo, deadline_us, postings, raw)
    SELECT id, index, 0, 'transfer', scope, 'held', 'secret_memo_' || n, 1, jsonb_build_array(
        jsonb_build_object('account', 'secret_payee_' || n, 'amount', '1', 'currency', 'EUR')), ''
    FROM numbers;
    INSERT INTO bitnexus.entries
        (id, block_index, position, account, version, currency, decimals, amount, balance, held,
        closed, date, keys)
    SELECT id, index, 0, 'secret_account_' || n, 1, 'EUR', 2, 0, 777000 + n, 0, false, '2026-01-01',
        ARRAY['secret_key_' || n]
    FROM numbers;
"""
SECRET = re.compile(r"secret_\w+|feedbeef[-\d]+|77700\d|1971-02-\d\d")
"""Matches the texts, ids, balances and block times of `HISTORY`."""
ROLES = """
    CREATE ROLE staff; CREATE ROLE tenant IN ROLE staff;
    GRANT USAGE ON SCHEMA bitnexus TO staff
"""
POLICIES = {
    "blocks": "index = 0",
    "decisions": "scope = 'ada'",
    "entries": "account = 'secret_account_0'",
}
COLUMNS = {"blocks": "index", "decisions": "id, scope", "entries": "account, block_index"}
ALL_TABLES = "GRANT SELECT ON ALL TABLES IN SCHEMA bitnexus TO tenant"
(AUDIT,) = examples("reference/spec/postgresql.md", "sql", "Find grants that bypass a restriction")


@pytest_asyncio.fixture
async def owner(database):
    """A connection whose transaction is rolled back, together with the roles that it creates."""
    async with (
        await psycopg.AsyncConnection.connect(database, autocommit=True) as connection,
        connection.transaction(force_rollback=True),
    ):
        yield connection


async def install(owner, chain_format, last_revision=99):
    query = schema._MISSING_REVISIONS.replace(
        "WHERE is_missing", f"WHERE is_missing AND number <= {last_revision}"
    )
    await schema.migrate(owner, chain_format=chain_format)
    with patch.object(schema, "_MISSING_REVISIONS", query):
        await schema.update_views(owner)


async def column(owner, query):
    return [value async for (value,) in await owner.execute(query)]


async def relations(owner, condition="relkind IN ('r', 'p', 'v')"):
    query = "SELECT relname FROM pg_class WHERE relnamespace = 'bitnexus'::regnamespace"
    return await column(owner, f"{query} AND {condition} ORDER BY 1")


async def readable(owner):
    is_granted = "has_table_privilege('tenant', oid, 'SELECT')"
    return await relations(owner, f"CASE WHEN relkind IN ('r', 'p', 'v') THEN {is_granted} END")


async def visible_secrets(owner):
    """Read every column that the role `tenant` may read."""
    cursor = await owner.execute(
        "SELECT oid::regclass::text, string_agg(quote_ident(attname), ', ')"
        " FROM pg_class JOIN pg_attribute ON attrelid = oid AND attnum > 0"
        " WHERE relnamespace = 'bitnexus'::regnamespace AND relkind IN ('r', 'p', 'v')"
        " AND has_column_privilege('tenant', oid, attnum, 'SELECT') GROUP BY oid"
    )
    rows = []
    for name, columns in await cursor.fetchall():
        with suppress(InsufficientPrivilege):  # a view that refuses the role
            async with owner.transaction(force_rollback=True):
                await owner.execute("SET LOCAL ROLE tenant; SET LOCAL timezone = 'UTC'")
                rows += await column(owner, f"SELECT ROW({columns})::text FROM {name}")  # noqa: S608 - our own names
    return set(SECRET.findall(" ".join(rows)))


async def restrict(owner, random):
    """Give `tenant` random grants and restrictions, and return their statements."""
    statements = []

    def grant(privilege, name):
        role = random.choice(["tenant"] * 8 + ["staff", "PUBLIC"])
        statements.append(f"GRANT {privilege} ON bitnexus.{name} TO {role}")

    for table, policy in POLICIES.items():
        if random.random() < 0.85:
            grant("SELECT" if random.random() < 0.8 else f"SELECT ({COLUMNS[table]})", table)
        if random.random() < 0.35:
            statements.append(f"ALTER TABLE bitnexus.{table} ENABLE ROW LEVEL SECURITY")
            statements.append(f"CREATE POLICY own ON bitnexus.{table} USING ({policy})")
    for view in await relations(owner, "relkind = 'v'"):
        if random.random() < 0.4:
            grant("SELECT", view)
        if random.random() < 0.8 and owner.info.server_version >= 150000:
            statements.append(f"ALTER VIEW bitnexus.{view} SET (security_invoker = on)")
    for partition in await relations(owner, "relkind = 'r' AND relispartition"):
        if random.random() < (0.5 if partition == "blocks_0" else 0.05):
            grant("SELECT", partition)
    if random.random() < 0.2:
        statements.append("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO tenant")
    await owner.execute(";".join(statements))
    return statements


@pytest.mark.parametrize("count", [12, pytest.param(100, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("release", RELEASES)
async def test_an_upgrade_discloses_nothing_to_a_randomly_restricted_role(owner, release, count):
    await install(owner, *RELEASES[release])
    await owner.execute(HISTORY + ROLES)
    sizes = set()
    for seed in range(count):
        async with owner.transaction(force_rollback=True):
            statements = await restrict(owner, Random(f"{release} {seed}"))
            before = await visible_secrets(owner)
            await install(owner, MAX_CHAIN_FORMAT)
            assert set() == await visible_secrets(owner) - before, (seed, statements)
            sizes.add(len(before))
    assert len(sizes) > 3


@pytest.mark.parametrize("release", [(1, 0), *RELEASES.values()])
async def test_a_role_with_all_tables_gets_every_new_table_and_view(owner, release):
    await install(owner, *release)
    await owner.execute(f"{ROLES}; {ALL_TABLES}")
    await install(owner, MAX_CHAIN_FORMAT)
    assert await relations(owner) == await readable(owner)
    assert [] == await column(owner, AUDIT)


@pytest.mark.parametrize(
    "restriction",
    [
        "ALTER TABLE bitnexus.transactions ENABLE ROW LEVEL SECURITY",
        "REVOKE SELECT ON bitnexus.blocks FROM tenant",
        (
            "REVOKE SELECT ON bitnexus.transactions FROM tenant;"
            " GRANT SELECT (id) ON bitnexus.transactions TO tenant"
        ),
    ],
    ids=["policies", "revoked", "columns"],
)
async def test_a_restricted_reader_of_records_gets_no_table_of_accounts(owner, restriction):
    await install(owner, 1)
    await owner.execute(f"{ROLES}; {ALL_TABLES}; {restriction}")
    await owner.execute("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO tenant")
    before = await readable(owner)
    await install(owner, MAX_CHAIN_FORMAT)
    assert before == await readable(owner)


async def test_a_tenant_keeps_its_own_rows_of_the_revised_views(owner):
    if owner.info.server_version < 150000:
        pytest.skip("security_invoker needs PostgreSQL 15")
    await install(owner, *RELEASES["0.3"])
    await owner.execute(HISTORY + ROLES)
    for table, view in (("entries", "accounts"), ("decisions", "transfers")):
        await owner.execute(
            f"GRANT SELECT ON bitnexus.{table}, bitnexus.{view} TO tenant;"
            f"ALTER VIEW bitnexus.{view} SET (security_invoker = true);"
            f"ALTER TABLE bitnexus.{table} ENABLE ROW LEVEL SECURITY;"
            f"CREATE POLICY own ON bitnexus.{table} USING ({POLICIES[table]})"
        )
    await install(owner, MAX_CHAIN_FORMAT)
    await owner.execute("SET LOCAL ROLE tenant")
    assert 1 == len(await column(owner, "SELECT account FROM bitnexus.accounts"))
    assert 3 == len(await column(owner, "SELECT memo FROM bitnexus.transfers"))


async def leaks_of_views(owner):
    """Return the views in which `tenant` sees a secret that the history's tables hide."""
    found = {}
    for name in (*POLICIES, *await relations(owner, "relkind = 'v'")):
        with suppress(InsufficientPrivilege):
            async with owner.transaction(force_rollback=True):
                await owner.execute("SET LOCAL ROLE tenant; SET LOCAL timezone = 'UTC'")
                rows = await column(owner, f"SELECT found::text FROM bitnexus.{name} AS found")  # noqa: S608 - our own names
                found[name] = set(SECRET.findall(" ".join(rows)))
    allowed = set().union(*(found.pop(table) for table in POLICIES))
    return {name for name, secrets in found.items() if secrets - allowed}


@pytest.mark.parametrize("table", POLICIES)
@pytest.mark.parametrize("access", [ALL_TABLES, "GRANT pg_read_all_data TO tenant"])
@pytest.mark.parametrize("release", ["0.3", "0.12"])
async def test_no_view_shows_a_row_that_a_policy_hides(owner, release, access, table):
    await install(owner, *RELEASES[release])
    await owner.execute(HISTORY + ROLES)
    await install(owner, MAX_CHAIN_FORMAT)
    await owner.execute(
        f"{access}; ALTER TABLE bitnexus.{table} ENABLE ROW LEVEL SECURITY;"
        f"CREATE POLICY own ON bitnexus.{table} USING ({POLICIES[table]})"
    )
    assert set() == await leaks_of_views(owner)
    assert [] == await schema._missing_revisions(owner)


async def test_every_view_refuses_a_role_that_is_restricted_on_all_tables(owner):
    await install(owner, 2)
    await install(owner, MAX_CHAIN_FORMAT)  # replaces views that already have the check
    await owner.execute(f"{ROLES}; {ALL_TABLES}")
    for table in POLICIES:
        await owner.execute(f"ALTER TABLE bitnexus.{table} ENABLE ROW LEVEL SECURITY")
    views = await relations(owner, "relkind = 'v'")
    for name in (*views, "entries_page('ada')"):
        with pytest.raises(InsufficientPrivilege, match="would bypass the row-level security"):
            async with owner.transaction():
                await owner.execute(f"SET LOCAL ROLE tenant; SELECT FROM bitnexus.{name}")


@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE bitnexus.decisions DISABLE ROW LEVEL SECURITY",
        "CREATE POLICY whole ON bitnexus.decisions TO staff USING (true)",
        "ALTER ROLE tenant BYPASSRLS",
    ],
)
async def test_an_unrestricted_role_without_authors_reads_the_views(owner, change):
    await install(owner, MAX_CHAIN_FORMAT)
    await owner.execute(
        f"{HISTORY}{ROLES}; GRANT SELECT ON bitnexus.transfers, bitnexus.entry_details TO tenant;"
        f"ALTER TABLE bitnexus.decisions ENABLE ROW LEVEL SECURITY; {change}; SET LOCAL ROLE tenant"
    )
    assert 6 == len(await column(owner, "SELECT memo FROM bitnexus.transfers"))
    page = "SELECT memo FROM bitnexus.entries_page('secret_account_1')"
    assert ["secret_memo_1"] == await column(owner, page)


async def test_the_check_of_row_security_changes_no_scan_or_join(owner):
    async def plans():
        found = {}
        for name in await relations(owner, "relkind = 'v'"):
            lines = await column(owner, f"EXPLAIN (COSTS OFF) TABLE bitnexus.{name}")
            found[name] = re.findall(r"\w+ (?:Scan|Join|Loop)(?: using \w+)?", "\n".join(lines))
        return found

    await install(owner, *RELEASES["0.12"])
    await owner.execute(HISTORY)
    before = await plans()
    await install(owner, 4)
    assert before == await plans()


async def test_the_query_of_the_manual_revokes_the_grants_of_earlier_releases(owner):
    await install(owner, MAX_CHAIN_FORMAT)
    await owner.execute(HISTORY + ROLES)
    derived = (
        "bitnexus.entry_details, bitnexus.open_holds, bitnexus.hold_states, bitnexus.period_locks,"
        " bitnexus.expected_hold_states, bitnexus.account_states, bitnexus.expected_account_states"
    )
    for seed in range(12):
        async with owner.transaction(force_rollback=True):
            statements = await restrict(owner, Random(seed))
            before = await visible_secrets(owner)
            await owner.execute(f"GRANT SELECT ON {derived} TO {('tenant', 'PUBLIC')[seed % 2]}")
            for revoke in await column(owner, AUDIT):
                await owner.execute(revoke)
            assert set() == await visible_secrets(owner) - before, (seed, statements)


ALL_ROWS = "CREATE POLICY whole ON bitnexus.decisions TO staff USING (true)"


@pytest.mark.parametrize(
    ("change", "is_listed"),
    [
        ("ALTER ROLE staff BYPASSRLS", True),
        ("ALTER ROLE staff BYPASSRLS; REVOKE staff FROM tenant", False),
        (ALL_ROWS, False),
        (ALL_ROWS.replace("staff", "PUBLIC"), False),
        (ALL_ROWS.replace("staff", "tenant"), True),
        (ALL_ROWS.replace("TO", "FOR DELETE TO"), True),
        (f"{ALL_ROWS}; CREATE POLICY few ON bitnexus.decisions AS RESTRICTIVE USING (false)", True),
        ("SET ROLE staff; GRANT SELECT ON bitnexus.entry_details TO tenant; RESET ROLE", True),
    ],
)
async def test_the_query_of_the_manual_omits_only_roles_that_see_all_rows(owner, change, is_listed):
    await install(owner, MAX_CHAIN_FORMAT)
    await owner.execute(
        f"{ROLES}; GRANT SELECT ON bitnexus.blocks, bitnexus.decisions, bitnexus.entries,"
        " bitnexus.entry_details TO staff WITH GRANT OPTION;"
        f"ALTER TABLE bitnexus.decisions ENABLE ROW LEVEL SECURITY; {change}"
    )
    statements = await column(owner, AUDIT)
    assert is_listed == bool(statements)
    for revoke in statements:
        await owner.execute(revoke)
    assert [] == await column(owner, AUDIT)
