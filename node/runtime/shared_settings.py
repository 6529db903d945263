"""Selects the settings that should be equal on all members, in a form that contains no secret."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bitnexus.node.config import NodeConfig
    from bitnexus.node.protocol.outcomes import Settings


def shared_settings(config: NodeConfig) -> Settings:
    """Return the backup, PostgreSQL and witness settings that are in use, by node.toml key."""
    settings: Settings = {}
    if config.backup_repository is not None:
        settings["backup_repository"] = config.backup_repository
        settings["backup_interval_s"] = config.backup_interval_s
    if config.postgres_dsn is not None:
        settings["postgres_dsn"] = without_secrets(config.postgres_dsn)
    if config.witnesses:
        settings["witnesses"] = sorted(config.witnesses)
        settings["witness_interval_s"] = config.witness_interval_s
        if config.witness_key_file is not None:
            settings["witness_key_file"] = config.witness_key_file.name
    return settings


def without_secrets(dsn: str) -> str:
    """Return a connection string without its passwords, or a placeholder if it is invalid."""
    from bitnexus.storage.postgres import connection  # noqa: PLC0415 - psycopg is slow to import

    try:
        return connection.without_passwords(dsn)
    except connection.ConnectionStringError:
        return "(invalid)"
