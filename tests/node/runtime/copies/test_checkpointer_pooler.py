"""The checkpointer behind PgBouncer, which gives each transaction a different session.

The tests are skipped if `pgbouncer` is not installed.
"""

import os
import socket
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from bitnexus.node.runtime.copies import checkpointer as module
from tests.node.runtime.checkpointers import (
    all_of,
    compared,
    make_checkpointer,
    running,
    take_over_from_frozen_writer,
)
from tests.programs import require_program
from tests.support.waiting import until

SETTINGS = """
[databases]
* = host=/proc/self/cwd port={port} user=postgres
[pgbouncer]
pool_mode = {mode}
listen_addr =
listen_port = 6432
unix_socket_dir = {folder}
auth_type = any
server_round_robin = 1
default_pool_size = 5
"""

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.asyncio,
]


def is_listening(path):
    """Try to connect, because a socket's file exists before its server listens."""
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(path) == 0


@contextmanager
def pooled(database, mode):
    """Start a pooler on its own socket in front of the database, and yield its DSN."""
    server = conninfo_to_dict(database)
    cluster = Path(str(server["host"]))
    owner = cluster.stat()  # only its owner may use the socket, and pgbouncer refuses root
    identity = {"user": owner.st_uid, "group": owner.st_gid, "extra_groups": []}
    with tempfile.TemporaryDirectory(prefix="bitnexus-pooler-", dir="/tmp") as folder:
        settings = Path(folder) / "pgbouncer.ini"
        settings.write_text(SETTINGS.format(port=server["port"], mode=mode, folder=folder))
        if os.geteuid() == 0:
            os.chown(folder, owner.st_uid, owner.st_gid)
        process = subprocess.Popen(
            [require_program("pgbouncer"), "--quiet", str(settings)],
            cwd=cluster,
            stderr=subprocess.DEVNULL,
            **(identity if os.geteuid() == 0 else {}),
        )
        try:
            dsn = make_conninfo(host=folder, port=6432, dbname="postgres", user="anybody")
            while not is_listening(f"{folder}/.s.PGSQL.6432"):
                assert process.poll() is None, "pgbouncer has ended"
            yield dsn
        finally:
            process.kill()
            process.wait()


async def test_nodes_copy_through_a_transaction_pooler(database, chain, monkeypatch):
    """No lock, setting or prepared statement may depend on the session."""
    monkeypatch.setattr(module, "BATCH_ROWS", 50)
    chain.grow(blocks=40, transactions=10)
    with pooled(database, "transaction") as dsn:
        nodes = [make_checkpointer(dsn, chain) for _ in range(3)]
        async with running(*nodes):
            for _ in range(10):
                await chain.commit(blocks=10, transactions=10)
                await until(lambda: all(node.lag == 0 for node in nodes))
        assert all_of(chain) == await compared(dsn, chain)
        with psycopg.connect(dsn, prepare_threshold=None) as connection:
            changed = (
                "SELECT count(*) FROM pg_settings WHERE name = 'lock_timeout' AND setting <> '0'"
            )
            assert (0,) == connection.execute(changed).fetchone()
    assert all_of(chain).transactions == sum(node.rows for node in nodes)
    assert [0, 0, 0] == [node.errors for node in nodes]


async def test_frozen_writer_is_replaced_through_a_pooler(database, chain, monkeypatch):
    with pooled(database, "transaction") as dsn:
        await take_over_from_frozen_writer(dsn, chain, monkeypatch, psycopg.AsyncCopy, "write")


async def test_a_statement_pooler_is_refused_with_its_remedy(database, chain):
    """Such a pooler forbids transactions, which exactly-once copying needs."""
    with pooled(database, "statement") as dsn:
        checkpointer = make_checkpointer(dsn, chain)
        async with running(checkpointer):
            await until(lambda: checkpointer.errors > 0)
    assert "Set `pool_mode = transaction`" in checkpointer.alarm.text
