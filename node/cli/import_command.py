"""`bitnexus import`: records a bank statement or a list of transfers."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from bitnexus.node.cli.import_transfers import import_transfers
from bitnexus.node.cli.node_options import with_options
from bitnexus.node.cli.submit_options import TransfersRequest
from bitnexus.node.cli.write_options import SigningOptions


@with_options(timeout=30.0)
def import_command(
    file: Annotated[
        Path, typer.Argument(help="A CSV, TSV, CAMT.053, MT940 or OFX file, or a workbook.")
    ],
    *,
    request: TransfersRequest,
    nodes: SigningOptions,
) -> None:
    """Import a list of transfers, or the bank statement of an account, oldest row first.

    If a row is invalid, nothing is recorded. Recorded rows are skipped, so the same command resumes
    an interrupted import. --json prints one object per row.
    """
    import_transfers(nodes, file, request)
