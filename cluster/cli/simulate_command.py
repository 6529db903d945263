"""`bitnexus simulate`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import typer

from bitnexus.cluster.cli.options import SimulateOptions
from bitnexus.cluster.cli.simulate import run_simulate
from bitnexus.node.cli.node_options import with_options

if TYPE_CHECKING:
    pass


@with_options()
def simulate_command(*, options: SimulateOptions) -> None:
    """Simulate clusters in virtual time with seeded faults, checking invariants after each event.

    The same seed produces the same run. If a run violates an invariant, the command minimizes the
    first failing run, writes its trace, prints a replay command and exits with code 1. KIND is a
    fault name as shown in the summary. A scenario sets the nodes, clients, duration and fault
    schedule. --profile can add random faults to it.
    """
    raise typer.Exit(run_simulate(options))
