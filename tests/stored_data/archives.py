"""The archives in `tests/vectors/releases/`, each with the files that one release wrote.

| Directory | Contents |
|---|---|
| `ledger/` | A node whose chain began in format 1 and was switched to the release's newest format |
| `takeover/` | A standby that took over, before and after its first payment (from 0.6.0) |
| `local/` | The directory of `bitnexus up` |
| `secured/` | The directory of `bitnexus cluster new`, which never ran (from 0.2.0) |

All keys and tokens in the archives protect nothing else. `record.py` adds an archive.
"""

import os
import subprocess
import tarfile
from pathlib import Path

import psycopg
from psycopg.conninfo import make_conninfo

from bitnexus.cluster.local.postgres import find_programs

ARCHIVES = Path(__file__).parents[1] / "vectors" / "releases"
SUFFIX = ".tar.xz"


def version_key(version):
    return tuple(map(int, version.split(".")))


def releases(since="0.1.0"):
    """Return the versions that have an archive, oldest first."""
    found = [file.name.removesuffix(SUFFIX) for file in ARCHIVES.glob(f"*{SUFFIX}")]
    wanted = [version for version in found if version_key(version) >= version_key(since)]
    return sorted(wanted, key=version_key)


def pack(directory, version):
    """Write the archive of a release, without the owners and times of its files."""

    def anonymous(member):
        member.uid = member.gid = member.mtime = 0
        member.uname = member.gname = ""
        return member

    file = ARCHIVES / f"{version}{SUFFIX}"
    with tarfile.open(file, "w:xz", preset=9) as archive:
        for part in sorted(directory.iterdir()):
            archive.add(part, part.name, filter=anonymous)
    return file


def unpack(version, directory):
    with tarfile.open(ARCHIVES / f"{version}{SUFFIX}") as archive:
        archive.extractall(directory, filter="tar")
    for file in directory.rglob("*"):
        os.utime(file)


def create_database(server):
    """Create an empty database, and return its DSN."""
    name = f"ledger_{os.urandom(6).hex()}"
    with psycopg.connect(server, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return make_conninfo(server, dbname=name)


def dump_database(dsn, file):
    command = [find_programs() / "pg_dump", "--no-owner", "--file", file, "--dbname", dsn]
    subprocess.run(command, check=True)


def load_database(server, file):
    """Load a dump into a new database, and return its DSN."""
    dsn = create_database(server)
    options = ["--no-psqlrc", "--quiet", "--single-transaction", "--set", "ON_ERROR_STOP=1"]
    command = [find_programs() / "psql", *options, "--file", file, "--dbname", dsn]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return dsn
