"""`bitnexus bench`: run benchmarks, and show and compare their results.

Results go to stdout, progress to stderr.
"""

import asyncio
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.bench.figures import (
    COPY_WORKLOADS,
    BenchError,
    Result,
    Workload,
    read_result,
    write_result,
)
from bitnexus.cluster.bench.plan import Plan, make_plan
from bitnexus.cluster.bench.ratios import compare
from bitnexus.cluster.bench.report import (
    comparison_rows,
    print_comparison,
    print_result,
    write_pictures,
)
from bitnexus.cluster.bench.run import measure
from bitnexus.cluster.cli.group import OneLineGroup
from bitnexus.cluster.cli.node_options import JsonOption
from bitnexus.cluster.errors import CommandError, ExitCode, cleaning_up, exit_on
from bitnexus.cluster.local.process import raise_file_limit
from bitnexus.cluster.output import write_json
from bitnexus.node.client.environment import clear_pins

bench_app = typer.Typer(cls=OneLineGroup, invoke_without_command=True)

SecondsOption = Annotated[
    float | None,
    typer.Option(min=1, max=3600, metavar="S", help="Duration of each round. (default: 5)"),
]
RoundsOption = Annotated[
    int | None,
    typer.Option(
        min=1, max=99, metavar="N", help="Number of rounds. The median is reported. (default: 3)"
    ),
]
OnlyOption = Annotated[
    list[Workload] | None,
    typer.Option(
        metavar="NAME",
        help="Run only this workload, named as in the results table. Repeatable.",
    ),
]
QuickOption = Annotated[
    bool,
    typer.Option("--quick", help="Run one short, small round as a smoke test."),
]
OutputOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", dir_okay=False, help="Save the results to this JSON file."),
]
PicturesOption = Annotated[
    Path | None,
    typer.Option(metavar="DIR", file_okay=False, help="Write SVG charts to this directory."),
]
_report = partial(typer.echo, err=True)


@bench_app.callback(invoke_without_command=True)
@cleaning_up()
def bench(
    context: typer.Context,
    *,
    seconds: SecondsOption = None,
    rounds: RoundsOption = None,
    only: OnlyOption = None,
    quick: QuickOption = False,
    output: OutputOption = None,
    pictures: PicturesOption = None,
    as_json: JsonOption = False,
) -> None:
    """Benchmark the ledger on this machine.

    Starts its own clusters in a temporary directory. Set TMPDIR to choose the disk. Takes about ten
    minutes and reports any workload that it skips. Absolute results vary between runs and machines.
    Save them with --output and compare them with `bitnexus bench compare`.
    """
    if context.invoked_subcommand is not None:
        return
    if unsupported := COPY_WORKLOADS.intersection(only or ()):
        raise CommandError(
            f"the workload '{min(unsupported)}' needs a PostgreSQL server. Run it with "
            "`python -m tools.bench` in a clone of the repository",
            ExitCode.USAGE,
        )
    plan = make_plan(seconds=seconds, rounds=rounds, only=only, quick=quick)
    _finish(_measure(plan), output=output, pictures=pictures, as_json=as_json)


@bench_app.command()
def show(
    file: Annotated[Path, typer.Argument(metavar="RESULT", help="A file saved with --output.")],
    *,
    pictures: PicturesOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show saved results of `bitnexus bench`."""
    with exit_on(BenchError, code=ExitCode.INPUT):
        result = read_result(file)
    _finish(result, output=None, pictures=pictures, as_json=as_json)


@bench_app.command("compare")
def compare_command(
    before: Annotated[
        Path, typer.Argument(metavar="BEFORE", help="Baseline results, saved with --output.")
    ],
    after: Annotated[
        Path, typer.Argument(metavar="AFTER", help="Results to compare with the baseline.")
    ],
    *,
    as_json: JsonOption = False,
) -> None:
    """Compare two result files and show the factor by which each measurement changed."""
    with exit_on(BenchError, code=ExitCode.INPUT):
        results = read_result(before), read_result(after)
    if as_json:
        write_json(comparison_rows(compare(*results)))
    else:
        print_comparison(*results)


def _measure(plan: Plan) -> Result:
    clear_pins()
    raise_file_limit()  # nodes inherit the limit, which caps their client connections
    return asyncio.run(measure(plan, report=_report))


def _finish(result: Result, *, output: Path | None, pictures: Path | None, as_json: bool) -> None:
    """Print the results, then write the JSON file and the charts if requested."""
    if as_json:
        write_json(result)
    else:
        print_result(result)
    with exit_on(BenchError, code=ExitCode.FAILED):
        if output is not None:
            write_result(result, output)
        drawn = [] if pictures is None else write_pictures(result, pictures)
    for path in drawn:
        _report(f"wrote {path}")
