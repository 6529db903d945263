"""The options that name a backup repository or a point in it."""

from __future__ import annotations

import os
import re
from datetime import datetime
from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.cli.group import check_path
from bitnexus.node.config import split_bucket
from bitnexus.node.process.errors import CommandError, ExitCode

LOCATION = "PATH|s3://BUCKET/PREFIX"
FromBackupOption = Annotated[
    str | None,
    typer.Option(
        metavar=LOCATION, help="Verify this backup or repository, and start from its blocks."
    ),
]
VerifiedRepositoryOption = Annotated[
    str | None,
    typer.Option(metavar=LOCATION, help="Verify a backup repository, without making a copy."),
]
BackupOfOption = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        help="Verify the backup_repository of this data directory, and compare it with the chain.",
    ),
]
UntilOption = Annotated[
    str | None,
    typer.Option(
        metavar="BLOCK|TIME",
        help="Restore a repository only up to this block index or this time, inclusive. A time "
        "needs an offset, as in 2026-03-01T12:00:00Z.",
    ),
]


def checked_location(location: str, *, option: str) -> str:
    """Return a repository's location. Raises CommandError unless it is a path or an S3 URL."""
    try:
        if split_bucket(location) is not None:
            return location
    except ValueError as error:
        raise CommandError(f"{option}: {error}", ExitCode.USAGE) from error
    check_path(location, option, may_be_remote=False)
    return os.path.expanduser(location)  # noqa: PTH111 - Path raises for an unknown `~name`


def parse_until(text: str | None) -> int | datetime | None:
    """Parse `--until` as a block index or a time with an offset. Raises CommandError."""
    if text is None:
        return None
    if re.fullmatch(r"[0-9]{1,18}", text):
        return int(text)
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        detail = "is neither a block index nor a time with an offset, such as 2026-03-01T12:00:00Z"
        raise CommandError(f"--until: {text!r} {detail}", ExitCode.USAGE)
    return moment
