"""Commands for the PostgreSQL copy: its progress in `status`, and `checkpoint prepare`."""

import asyncio

import psycopg
import pytest
from msgspec.structs import replace
from psycopg.conninfo import make_conninfo

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.transaction import MAX_CHAIN_FORMAT
from bitnexus.node.protocol.outcomes import CheckpointStatus
from bitnexus.node.runtime.node import Node
from bitnexus.storage.postgres.schema import SCHEMA_OF_FORMAT, SCHEMA_VERSION
from tests.node.archive_stage import NEW_NODE
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.node.real_nodes import cluster_folders
from tests.storage.postgres.copies import execute
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("status", "words"),
    [
        (CheckpointStatus(9, 0, 120, None), "in sync 127.0.0.1:8001 NOSPACE"),
        (CheckpointStatus(4, 5, 0, "NOSPACE"), "5 behind 127.0.0.1:8001 NOSPACE"),
        (CheckpointStatus(4, 5, 0, "away"), "5 behind 127.0.0.1:8001 NOSPACE; PostgreSQL: away"),
    ],
)
def test_status_shows_how_far_postgres_is(status, words):
    """The row shows the lag and its cause, without repeating an alarm."""
    node = FakeNode()
    node.alarms, node.checkpoint = ("NOSPACE",), status
    with serving(node) as (url,):
        row = run("status", "--node", url).stdout.splitlines()[2]
        (document,) = run("status", "--node", url, "--json").document["nodes"]
    assert words == " ".join(row.split()[6:])
    assert {
        "index": status.index,
        "lag_blocks": status.lag_blocks,
        "rows_per_second": status.rows_per_second,
        "last_error": status.last_error,
    } == document["checkpoint"]


@pytest.mark.postgres
def test_prepare_makes_the_tables_and_may_be_run_again(database):
    """The command reports the schema and the role. A role that cannot be restricted is an error."""
    result = run("checkpoint", "prepare", "--postgres", database, "--json")
    assert {"version": SCHEMA_VERSION, "role": None} == result.document
    with psycopg.connect(database) as connection:
        assert (0,) == connection.execute("SELECT count(*) FROM bitnexus.blocks").fetchone()
    again = run("checkpoint", "prepare", "--postgres", database)
    assert f"the tables are at schema version {SCHEMA_VERSION}" in again.stdout + again.stderr
    refused = run("checkpoint", "prepare", "--postgres", database, "--role", "postgres")
    assert ExitCode.POSTGRES == refused.code
    assert refused.error.startswith("PostgreSQL: the role 'postgres' owns the tables")


@pytest.mark.postgres
def test_prepare_keeps_the_format_of_existing_tables(database):
    run("checkpoint", "prepare", "--postgres", database, "--chain-format", "1")
    result = run("checkpoint", "prepare", "--postgres", database, "--json")
    assert SCHEMA_OF_FORMAT[1] == result.document["version"]


@pytest.mark.postgres
def test_prepare_without_a_format_lets_an_append_only_role_copy_a_new_chain(tmp_path, database):
    (config,) = cluster_folders(tmp_path, 1, initial_chain_format=MAX_CHAIN_FORMAT)
    dsn = make_conninfo(database, user="appender")

    async def copy_an_account():
        async with Node(replace(config, postgres_dsn=dsn)) as node:
            await node.open_account("ada", currency="EUR")
            index = node.applied_index
            await until(
                lambda: (
                    node.status().checkpoint.last_error
                    or node.metrics["checkpointed_index"] >= index
                )
            )
            assert node.status().checkpoint.last_error is None

    execute(database, "CREATE ROLE appender LOGIN")
    try:
        run("checkpoint", "prepare", "--postgres", database, "--role", "appender")
        asyncio.run(copy_an_account())
    finally:
        execute(database, "DROP OWNED BY appender; DROP ROLE appender")


@pytest.mark.parametrize(
    "dsn", ["host=h password=it's Q7Z9", "postgresql://u:Q7Z9%@h/d", "postgresql://u:a@Q7Z9/b@h/d"]
)
@pytest.mark.parametrize("command", ["prepare", "restore", "up"])
def test_a_connection_string_that_cannot_be_read_is_not_quoted(tmp_path, command, dsn):
    """No command prints the string or creates anything."""
    data = ("--data-dir", tmp_path / "data")
    arguments = {
        "prepare": ("checkpoint", "prepare"),
        "restore": ("checkpoint", "restore", *data, *NEW_NODE),
        "up": ("up", *data),
    }[command]
    result = run(*arguments, "--postgres", dsn)
    assert (ExitCode.USAGE if command == "up" else ExitCode.POSTGRES) == result.code
    assert "the PostgreSQL connection string cannot be read: " in result.error
    assert "Q7Z" not in result.error
    assert not (tmp_path / "data").exists()


def test_prepare_reports_an_unreachable_postgres():
    result = run("checkpoint", "prepare", "--postgres", "host=/nowhere")
    assert ExitCode.POSTGRES == result.code
    assert result.error.startswith("PostgreSQL: ")
