"""A read-only role keeps its access when the copy adds partitions, and gains no other access."""

import asyncio
import subprocess
from contextlib import nullcontext

import pytest
from psycopg.errors import InsufficientPrivilege

from bitnexus.cluster.local.postgres import find_programs
from bitnexus.storage.postgres.checkpoint import prepare
from tests.storage.postgres.copies import as_node, as_reader, execute, like_0_10

pytestmark = pytest.mark.postgres

ALL_TABLES = "ALL TABLES IN SCHEMA bitnexus"
NEXT_PARTITION = "SELECT bitnexus.make_partitions(max(end_index)) FROM bitnexus.partitions"
REVOKE = "REVOKE SELECT ON bitnexus.decisions FROM viewer"
REFUSE_GRANTS = """
    CREATE FUNCTION public.refuse() RETURNS event_trigger LANGUAGE plpgsql
        AS $$ BEGIN RAISE 'grants need approval'; END $$;
    CREATE EVENT TRIGGER refuse ON ddl_command_start WHEN TAG IN ('GRANT')
        EXECUTE FUNCTION public.refuse()
"""
READABLE = """
    SELECT relname::text FROM pg_class
    WHERE relnamespace = 'bitnexus'::regnamespace AND relkind = 'r' AND relispartition
        AND has_table_privilege('viewer', oid, 'SELECT')
    ORDER BY 1
"""


def install(database, chain_format=4):
    asyncio.run(prepare(database, role=None, chain_format=chain_format))


def dump(dsn):
    command = [find_programs() / "pg_dump", "--schema=bitnexus", dsn]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)


def readable_partitions(database):
    return [name for (name,) in execute(database, READABLE)]


def test_role_from_0_10_dumps_the_partitions_from_before_and_after_the_revision(database):
    with like_0_10():
        install(database)
    with as_reader(database, ALL_TABLES) as viewer:
        execute(database, NEXT_PARTITION)
        assert "permission denied" in dump(viewer).stderr
        install(database)
        assert "" == dump(viewer).stderr
        execute(database, NEXT_PARTITION)
        done = dump(viewer)
        assert "" == done.stderr
        assert 3 == done.stdout.count("COPY bitnexus.decisions_")


@pytest.mark.asyncio
async def test_role_dumps_a_partition_that_an_append_only_node_adds(database):
    await prepare(database, role=None, chain_format=4)
    async with as_node(database) as node:
        with as_reader(database, ALL_TABLES) as viewer:
            execute(node, "SELECT bitnexus.make_partitions(4096)")
            assert "COPY bitnexus.entries_4096" in dump(viewer).stdout


def test_role_dumps_the_tables_that_a_migration_adds(database):
    install(database, chain_format=1)
    with as_reader(database, ALL_TABLES) as viewer:
        execute(database, NEXT_PARTITION)
        assert "COPY bitnexus.blocks_4096" in dump(viewer).stdout
        install(database)
        assert "COPY bitnexus.entries_4096" in dump(viewer).stdout


@pytest.mark.parametrize("release", [like_0_10, nullcontext])
@pytest.mark.parametrize(
    "restriction",
    [
        REVOKE,
        REVOKE + "; GRANT SELECT (id, memo) ON bitnexus.decisions TO viewer",
        "ALTER TABLE bitnexus.decisions ENABLE ROW LEVEL SECURITY",
    ],
    ids=["revoked", "columns", "policies"],
)
def test_role_that_cannot_read_authors_gets_no_partition_of_decisions(
    database, release, restriction
):
    with release():
        install(database)
    with as_reader(database, ALL_TABLES):
        execute(database, "REVOKE SELECT ON bitnexus.decisions_0 FROM viewer")
        execute(database, restriction)
        execute(database, NEXT_PARTITION)
        install(database)
        readable = readable_partitions(database)
        assert "entries_4096" in readable
        assert [] == [name for name in readable if name.startswith("decisions")]


def test_role_with_only_the_parent_tables_gets_no_partition(database):
    install(database)
    with as_reader(database, "bitnexus.blocks, bitnexus.decisions, bitnexus.entries"):
        execute(database, NEXT_PARTITION)
        assert [] == readable_partitions(database)


def test_revoke_by_a_role_with_grant_option_removes_all_access_that_it_passed_on(database):
    with like_0_10():
        install(database)
    with as_reader(database, "bitnexus.partitions") as viewer:
        execute(database, "CREATE ROLE lead; GRANT USAGE ON SCHEMA bitnexus TO lead")
        try:
            execute(database, f"GRANT SELECT ON {ALL_TABLES} TO lead WITH GRANT OPTION")
            execute(database, f"SET ROLE lead; GRANT SELECT ON {ALL_TABLES} TO viewer")
            install(database)
            execute(database, NEXT_PARTITION)
            execute(database, f"SET ROLE lead; REVOKE ALL ON {ALL_TABLES} FROM viewer")
            assert [] == readable_partitions(database)
            with pytest.raises(InsufficientPrivilege):
                execute(viewer, "TABLE bitnexus.entry_details")
        finally:
            execute(database, "DROP OWNED BY lead; DROP ROLE lead")


def test_refused_grant_does_not_stop_the_copy_and_is_repeated_with_the_next_partition(database):
    install(database)
    with as_reader(database, ALL_TABLES):
        execute(database, REFUSE_GRANTS)
        try:
            execute(database, NEXT_PARTITION)
        finally:
            execute(database, "DROP FUNCTION public.refuse CASCADE")
        assert "entries_4096" not in readable_partitions(database)
        execute(database, NEXT_PARTITION)
        assert "entries_4096" in readable_partitions(database)
