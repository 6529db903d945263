"""`bitnexus checkpoint restore` rebuilds a data directory exactly from PostgreSQL's rows."""

import asyncio
import signal
from hashlib import sha256
from uuid import UUID

import msgspec
import psycopg
import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.block import decode_transaction, encode_transaction
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.config import load_config
from bitnexus.node.keys.identity import is_unused
from bitnexus.storage.postgres.checkpoint import _copy_blocks, _copy_transactions
from tests.node.archive_stage import NEW_NODE, bytes_of, chain_of, interrupt
from tests.node.cli_stage import run
from tests.storage.membership_chain import MembershipChain
from tests.storage.postgres.copies import copy_blocks

pytestmark = pytest.mark.postgres

BLOCKS = 60
BAD = 30
PAYLOADS = (
    {"b": [1, -1, 2**63, None, True], "a": 1e300},
    "Grüße\n",
    -(2**63),
    0.1,
    {},
    [],
)
"""Payloads that do not round-trip through JSON, so the restore must use the stored bytes."""


@pytest.fixture(scope="module")
def member_chain():
    """A chain with membership changes, empty blocks and payloads of all kinds."""
    member_chain = MembershipChain(3)
    for number in range(1, BLOCKS - 1):
        raws = [
            encode_transaction(
                transaction_id=member_chain.random.randbytes(16),
                user_id=f"Zoë {number}",
                kind="note",
                payload=payload,
            )
            for payload in PAYLOADS[: number % (len(PAYLOADS) + 1)]
        ]
        member_chain.seal(raws, by=number % 3 + 1, term=1 + number // 20)
    member_chain.change(ChangeKind.REMOVE, 3, term=9)
    member_chain.change(ChangeKind.ADD, 4, term=9)
    return member_chain


@pytest.fixture
def filled(database, member_chain):
    """The DSN of a database with checkpoints of the chain."""
    asyncio.run(copy_blocks(database, member_chain.blocks))
    return database


def restore(folder, dsn, *options):
    arguments = ("--postgres", dsn, "--data-dir", folder, *NEW_NODE)
    return run("checkpoint", "restore", *arguments, *options)


def test_chain_is_restored_byte_for_byte(tmp_path, filled, member_chain):
    """A new node can run on the directory, and the database matches it."""
    result = restore(tmp_path / "n7", filled, "--json")
    assert (0, "", BLOCKS, member_chain.tip.hash.hex()) == (
        result.code,
        result.stderr,
        result.document["through"],
        result.document["hash"],
    )
    assert bytes_of(member_chain.blocks) == chain_of(tmp_path / "n7")
    assert is_unused(load_config(tmp_path / "n7").identity_file)
    assert 0 == run("verify", "--data-dir", tmp_path / "n7", "--postgres", filled).code


def test_blocks_up_to_the_cursor_are_restored(tmp_path, filled, member_chain):
    """Rows beyond the cursor were never checkpointed, and are left alone."""
    with psycopg.connect(filled, autocommit=True) as connection:
        connection.execute(
            "UPDATE bitnexus.checkpoint SET index = %s, hash = %s",
            (BLOCKS - 5, member_chain.blocks[BLOCKS - 5].hash),
        )
    assert 0 == restore(tmp_path / "n7", filled).code
    assert bytes_of(member_chain.blocks[: BLOCKS - 4]) == chain_of(tmp_path / "n7")


CHANGES = {
    "transaction": "UPDATE bitnexus.transactions SET raw = set_byte(raw, 40, 1 # get_byte(raw, 40))"
    " WHERE block_index = 30 AND position = 1",
    "transaction gone": "DELETE FROM bitnexus.transactions WHERE block_index = 30 AND position = 0",
    "transactions swapped": "UPDATE bitnexus.transactions SET position = position + 100"
    " WHERE block_index = 30 AND position = 0",
    "transaction planted": "INSERT INTO bitnexus.transactions SELECT gen_random_uuid(), 30, 99,"
    " user_id, kind, payload, raw FROM bitnexus.transactions WHERE block_index = 31 LIMIT 1",
    "block gone": "DELETE FROM bitnexus.blocks WHERE index = 30",
    "block and its transactions gone": "WITH gone AS (DELETE FROM bitnexus.transactions"
    " WHERE block_index = 30) DELETE FROM bitnexus.blocks WHERE index = 30",
    "hash": "UPDATE bitnexus.blocks SET hash = set_byte(hash, 0, 1 # get_byte(hash, 0))"
    " WHERE index = 30",
    "signature": "UPDATE bitnexus.blocks SET signature ="
    " set_byte(signature, 0, 1 # get_byte(signature, 0)) WHERE index = 30",
    "short signature": "UPDATE bitnexus.blocks SET signature = 'x' WHERE index = 30",
    "term": "UPDATE bitnexus.blocks SET term = term + 1 WHERE index = 30",
    "negative term": "UPDATE bitnexus.blocks SET term = -1 WHERE index = 30",
    "nonce": "UPDATE bitnexus.blocks SET nonce = 18446744073709551616 WHERE index = 30",
    "time": "UPDATE bitnexus.blocks SET timestamp_us = timestamp_us + 1 WHERE index = 30",
    "sealer": "UPDATE bitnexus.blocks SET sealer = set_byte(sealer, 0, 1 # get_byte(sealer, 0))"
    " WHERE index = 30",
    "history": "UPDATE bitnexus.blocks SET history_root ="
    " set_byte(history_root, 0, 1 # get_byte(history_root, 0)) WHERE index = 30",
}
"""Changes to the rows of block 30."""


def test_a_changed_row_is_refused_with_its_block(tmp_path, filled, member_chain):
    """No directory is created, whichever column was changed."""
    named = {}
    for name, statement in CHANGES.items():
        execute(filled, statement)
        result = restore(tmp_path / "n7", filled)
        named[name] = (result.code, result.error.split(": ")[:2])
        asyncio.run(repair(filled, member_chain.blocks[BAD]))
    expected = (ExitCode.VERIFY_FAILED, ["PostgreSQL failed verification", f"block {BAD}"])
    assert dict.fromkeys(CHANGES, expected) == named
    assert [] == list(tmp_path.iterdir())


def test_a_changed_column_is_named_and_the_recorded_one_restored(tmp_path, filled, member_chain):
    """The restore uses the row's exact bytes, and names the row so that SQL can find it."""
    changes = {"payload": "'{\"a\": 1}'", "user_id": "'mallory'", "kind": "'gift'"}
    names = []
    for position, (column, value) in enumerate(changes.items()):
        set_column = f"UPDATE bitnexus.transactions SET {column} = {value}"  # noqa: S608 - constants
        execute(filled, f"{set_column} WHERE block_index = 34 AND position = {position}")
        found = decode_transaction(member_chain.blocks[34].transactions[position])
        names.append(f"block 34, transaction {position} (id {UUID(bytes=found.id)}): ")
    result = restore(tmp_path / "n7", filled)
    assert [
        f"warning: PostgreSQL: {name}changed in column {column}; restored from the original bytes"
        for name, column in zip(names, changes, strict=True)
    ] == result.stderr.splitlines()
    assert (0, bytes_of(member_chain.blocks)) == (result.code, chain_of(tmp_path / "n7"))
    execute(filled, "UPDATE bitnexus.transactions SET kind = 'gift'")
    lines = restore(tmp_path / "n8", filled).stderr.splitlines()
    assert 11 == len(lines)
    assert "further rows changed" in lines[-1]


def test_a_row_that_keeps_the_chain_from_being_restored_is_named(tmp_path, filled):
    """Its exact bytes were changed, so its other columns identify the row."""
    execute(filled, CHANGES["transaction"])
    result = restore(tmp_path / "n7", filled)
    assert ExitCode.VERIFY_FAILED == result.code
    assert "; column payload of transaction 1 (id " in result.error
    assert " does not match its raw bytes" in result.error


def execute(dsn, statement, *values):
    """Change rows directly, bypassing the checkpointer."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        assert connection.execute(statement.encode(), values or None).rowcount > 0


async def repair(dsn, block):
    """Restore the rows of a block."""
    async with (
        await psycopg.AsyncConnection.connect(dsn) as connection,
        connection.cursor() as cursor,
    ):
        await cursor.execute("DELETE FROM bitnexus.blocks WHERE index = %s", (block.index,))
        await cursor.execute(
            "DELETE FROM bitnexus.transactions WHERE block_index = %s", (block.index,)
        )
        await _copy_blocks(cursor, [block])
        await _copy_transactions(cursor, [block])


def test_forged_block_with_a_recomputed_hash_lacks_the_signature(tmp_path, filled, member_chain):
    header = msgspec.structs.replace(member_chain.blocks[BAD].header, nonce=1)
    forged = sha256(msgspec.msgpack.encode(header)).digest()
    execute(filled, "UPDATE bitnexus.blocks SET nonce = 1, hash = %s WHERE index = 30", forged)
    result = restore(tmp_path / "n7", filled)
    assert (ExitCode.VERIFY_FAILED, True) == (result.code, "block 30: signature: " in result.error)


def test_the_last_block_must_be_the_one_that_the_cursor_names(tmp_path, filled):
    """Otherwise a tail that was deleted with all its rows would go unnoticed."""
    execute(filled, "UPDATE bitnexus.checkpoint SET index = index - 1")
    result = restore(tmp_path / "n7", filled)
    assert (ExitCode.VERIFY_FAILED, True) == (result.code, f"block {BLOCKS - 1}: " in result.error)
    execute(filled, "UPDATE bitnexus.checkpoint SET index = index + 2")
    result = restore(tmp_path / "n7", filled)
    assert f"PostgreSQL failed verification: block {BLOCKS + 1}: is missing" == result.error


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_interrupted_restore_leaves_no_directory(tmp_path, filled, member_chain, number):
    """A second run completes the restore."""
    arguments = ("--postgres", filled, "--data-dir", tmp_path / "n7", *NEW_NODE)
    code = interrupt(number, "checkpoint", "restore", *arguments)
    assert code == (ExitCode.INTERRUPTED if number is signal.SIGINT else -signal.SIGKILL)
    assert not (tmp_path / "n7").exists()
    assert 0 == restore(tmp_path / "n7", filled).code
    assert bytes_of(member_chain.blocks) == chain_of(tmp_path / "n7")
    assert ExitCode.ALREADY_THERE == restore(tmp_path / "n7", filled).code
    assert ["n7"] == [entry.name for entry in tmp_path.iterdir()]


def test_database_without_checkpoints_is_reported(tmp_path, database):
    """The error for an unreachable database does not reveal the password."""
    result = restore(tmp_path / "n7", database)
    assert (ExitCode.POSTGRES, "PostgreSQL: the database contains no checkpoints") == (
        result.code,
        result.error,
    )
    result = restore(tmp_path / "n7", f"host={tmp_path} user=u password=secret dbname=d")
    assert (ExitCode.POSTGRES, False) == (result.code, "secret" in result.error)
    assert [] == list(tmp_path.iterdir())


def test_unexpected_cluster_is_refused(tmp_path, filled):
    """The rows of any cluster are self-consistent."""
    result = restore(tmp_path / "n7", filled, "--cluster-id", "ab" * 32)
    assert (ExitCode.OTHER_CLUSTER, False) == (result.code, (tmp_path / "n7").exists())
