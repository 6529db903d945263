"""Fixtures for a real PostgreSQL, a chain to copy into it, and a chain on disk."""

from tests.postgres_fixture import chain, database, postgres, store
from tests.storage.chain_folder import author, opened, path, stored

__all__ = ["author", "chain", "database", "opened", "path", "postgres", "store", "stored"]
