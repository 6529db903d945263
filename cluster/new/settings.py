"""Derives the shared settings of a new node from the running members."""

from pathlib import Path
from typing import Any, Final

import msgspec

from bitnexus.node.config import NODE_FILE, NodeConfig, read_toml
from bitnexus.node.protocol.outcomes import MemberState
from bitnexus.node.protocol.shapes import Cluster
from bitnexus.node.runtime.membership.shared_settings import COMPARED, INHERITED, without_secrets
from bitnexus.storage.paths import in_subdirectories

INDIRECT_PREFIXES: Final = ("env:", "file:/")
"""Prefixes of connection strings that are resolved on the nodes and contain no password."""
_COPIED: Final = ("backup_repository", "backup_interval_s", "witnesses", "witness_interval_s")
_AUDIT: Final = "audit_all_writes"


def inherited_settings(
    status: Cluster, given: dict[str, Any], directory: Path | None = None
) -> tuple[dict[str, Any], list[str]]:
    """Return `given` with the inherited settings, and warnings about the other shared settings.

    Each setting comes from the leader, or from another member if the leader does not report it.
    If no member reports settings to this token, they come from the cluster `directory`.
    """
    members = sorted(
        status.members, key=lambda one: (one.name == status.leader, one.state != MemberState.SILENT)
    )
    reported = [one.settings for one in members if one.settings is not None]
    running = {key: value for one in reported for key, value in one.items()}
    files = [] if directory is None else in_subdirectories(directory, NODE_FILE)
    is_complete = bool(reported)
    local = [read_toml(file) for file in files if not is_complete or "postgres_dsn" in running]
    if is_complete:  # the leader may be the one node that lacks the setting
        running[_AUDIT] = any(one.get(_AUDIT) == "true" for one in reported)
    elif local:
        running |= local[0]
        running[_AUDIT] = any(one.get(_AUDIT) for one in local)
    settings = {key: running[key] for key in _COPIED if key in running} | _changed(running)
    if (dsn := _complete_dsn(running.get("postgres_dsn"), local)) is not None:
        settings["postgres_dsn"] = dsn
    settings |= given
    warnings = [f"lacks the cluster's {one}. Set it" for one in _lacking(status, running, settings)]
    if not is_complete:
        warnings.append(
            f"may lack shared settings such as {_AUDIT}, because members "
            "report them only to a token with the right to administer. Check them"
        )
    return settings, warnings


def _changed(running: dict[str, Any]) -> dict[str, Any]:
    """Return the `INHERITED` settings that differ from their defaults."""
    defaults: dict[str, object] = {
        one.name: [] if one.default == () else one.default
        for one in msgspec.structs.fields(NodeConfig)
    }
    return {
        key: running[key] for key in INHERITED if key in running and running[key] != defaults[key]
    }


def _complete_dsn(running: str | None, local: list[dict[str, object]]) -> str | None:
    """Return the complete form of a connection string that members report without a password."""
    if running is None or running.startswith(INDIRECT_PREFIXES):
        return running
    known = (str(one["postgres_dsn"]) for one in local if "postgres_dsn" in one)
    return next((dsn for dsn in known if running in {dsn, without_secrets(dsn)}), None)


def _lacking(status: Cluster, running: dict[str, Any], settings: dict[str, Any]) -> list[str]:
    """Describe each setting that the cluster uses and `settings` lacks."""
    reasons = {}
    if status.backup is not None:
        reasons["backup_repository"] = "so backups stop while it is the leader"
    if "postgres_dsn" in running or status.checkpoint is not None:
        reasons["postgres_dsn"] = "which may contain a password"
    if "witness_key_file" in running:
        reasons["witness_key_file"] = "which names a secret key"
    reasons |= {key: "which an operator must confirm" for key in COMPARED if running.get(key)}
    return [f"{key}, {reason}" for key, reason in reasons.items() if key not in settings]
