"""`bitnexus verify --repository` and `--backup-of`: verifies a backup repository as a stream."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from bitnexus.node.api.serializers import time_text
from bitnexus.node.cli.errors import CommandError, ExitCode, cleaning_up
from bitnexus.node.cli.export import chain_in
from bitnexus.node.cli.output import counted
from bitnexus.node.cli.repository import checked_location
from bitnexus.node.cli.verify_result import walk
from bitnexus.node.config import NODE_FILE, load_config
from bitnexus.node.offline.backup import committed_index
from bitnexus.node.offline.repository_source import audit_repository, contents_of
from bitnexus.node.repository.repository import open_repository
from bitnexus.node.repository.writer import newest_block

if TYPE_CHECKING:
    from pathlib import Path

    from bitnexus.node.cli.verify_result import VerifyResult


@cleaning_up()
def verify_repository(
    location: str | None, *, data_dir: Path | None, cluster_id: bytes | None
) -> VerifyResult:
    """Verify every block of a repository. A verification failure is returned, not raised.

    With `data_dir`, the repository must contain that node's chain, and `location` defaults to the
    node's `backup_repository`.
    """
    if location is None:
        assert data_dir is not None, "a location or a data directory is required"
        if (location := load_config(data_dir).backup_repository) is None:
            detail = (
                f"{data_dir / NODE_FILE} has no backup_repository. Set it, or pass --repository"
            )
            raise CommandError(detail, ExitCode.CONFIG)
    repository = open_repository(checked_location(location, option="--repository"))
    listed_id, starts = contents_of(repository)
    if cluster_id not in {None, listed_id}:
        detail = f"{location} belongs to cluster {listed_id.hex()}, not the specified cluster"
        raise CommandError(detail, ExitCode.OTHER_CLUSTER)
    steps = audit_repository(repository, listed_id, starts)
    verdict = walk("repository", location, steps, total=starts[-1] + 1)
    if verdict.finding is not None:
        return verdict
    note = f"ends at {time_text(repository.last_of(starts[-1]).timestamp_us)}"
    if data_dir is not None:
        with chain_in(data_dir) as chain:
            through = committed_index(chain, data_dir)
            last = newest_block(repository, chain, through)  # rejects another cluster or branch
        if last is not None and last.index < through:
            note += f", {counted(through - last.index, 'block')} behind the node"
    elif cluster_id is None:
        note += f"; check the cluster id: {listed_id.hex()}"
    return replace(verdict, note=note)
