"""Classes every setting as shared or local, and reports the shared settings without secrets."""

from typing import Final

from bitnexus.node.config import NodeConfig
from bitnexus.node.protocol.outcomes import Settings
lazy from bitnexus.storage.postgres import connection

COPY_SETTINGS: Final = {
    "backup": ("backup_repository", "backup_interval_s"),
    "PostgreSQL": ("postgres_dsn",),
    "witness": ("witnesses", "witness_interval_s", "witness_key_file"),
}
"""The shared settings of each kind of copy. They are reported only while that copy is in use."""
INHERITED: Final = (
    *("audit_all_writes", "allowed_hosts", "cors_origins", "clock_grace_s", "queue_wait_ms"),
    *("heartbeat_ms", "election_timeout_min_ms", "election_timeout_max_ms"),
)
"""The other shared settings that a new node inherits."""
COMPARED: Final = ("trusted_proxies", "ignored_recoveries")
"""Shared settings that grant trust, so a new node does not take them from another member."""
LOCAL: Final = (
    *("data_dir", "name", "genesis_file", "identity_file", "read_replica"),
    *("http_host", "http_port", "peer_bind"),
    *("access_file", "tls_certificate", "tls_key", "insecure_http"),
    *("max_chain_format", "initial_chain_format", "initial_recovery_key"),
    *("queue_transactions", "queue_bytes", "event_streams", "index_filter_bytes"),
    *("map_bytes", "max_map_bytes", "reserve_bytes", "scrub_mb_per_s", "scrub_pause_s"),
)
"""Settings that depend on a node's machine or role."""


def shared_settings(config: NodeConfig) -> Settings:
    """Return the shared settings by node.toml key.

    `INHERITED` and `COMPARED` include their defaults, so a missing key indicates an older version.
    """
    settings: Settings = {}
    for key in (*INHERITED, *COMPARED):
        value = getattr(config, key)
        if isinstance(value, bool):  # version 0.13.0 drops a whole report that has a boolean
            value = str(value).lower()
        settings[key] = sorted(value) if isinstance(value, tuple) else value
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
    try:
        return connection.without_passwords(dsn)
    except connection.ConnectionStringError:
        return "(invalid)"
