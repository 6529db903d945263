"""`bitnexus chaos`: inject faults into a cluster, check the client history and write a report.

`cluster.chaos` is imported lazily to keep startup fast.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.group import OneLineGroup
from bitnexus.node.cli.node_options import JsonOption, with_options

if TYPE_CHECKING:
    from bitnexus.cluster.chaos.judge import Verdict

chaos_app = typer.Typer(
    cls=OneLineGroup,
    no_args_is_help=True,
    help="Inject faults into a cluster and check the results that its clients received.",
)

HistoryArgument = Annotated[
    Path,
    typer.Argument(
        metavar="HISTORY", dir_okay=False, help="A history file written by `chaos run`."
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class ChaosOptions:
    scenario: Annotated[
        str | None,
        typer.Argument(
            metavar="[SCENARIO]",
            help="A TOML file, or a name from `chaos scenarios`. (default: a mix of all faults)",
        ),
    ] = None
    nodes: Annotated[
        int | None,
        typer.Option(min=1, max=9, help="Number of nodes. (default: from the scenario, or 3)"),
    ] = None
    seconds: Annotated[
        float | None,
        typer.Option(
            min=1,
            metavar="S",
            help="How long to inject faults. (default: from the scenario, or 60)",
        ),
    ] = None
    seed: Annotated[
        int | None,
        typer.Option(help="Random seed for the faults. (default: from the scenario)"),
    ] = None
    workload: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KIND",
            help="Run four clients of this workload, such as `accounts`. Repeatable. "
            "(default: the scenario's workloads)",
        ),
    ] = None
    network: Annotated[
        Literal["proxies", "netns"],
        typer.Option(
            metavar="KIND",
            help="How to inject network faults: `proxies`, or `netns` for network namespaces and "
            "nftables. `netns` requires root and does not support delays.",
        ),
    ] = "proxies"
    join: Annotated[
        str | None,
        typer.Option(
            metavar="WHERE",
            help="Test a running cluster: the data directory of `bitnexus up`, or a node's URL. "
            "(default: start a new cluster)",
        ),
    ] = None
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            file_okay=False,
            help="New or empty directory for the history, report and node data. "
            "(default: chaos-NAME-SEED, numbered if that exists)",
        ),
    ] = None
    as_json: JsonOption = False


@chaos_app.command()
@with_options()
def run(*, options: ChaosOptions) -> None:
    """Start a cluster, inject faults under load, and check that its guarantees held.

    With --join, the cluster keeps running afterwards. If you pass a directory, its processes are
    killed, paused and restarted. If you pass a URL, only leadership is transferred. The network,
    disks and clocks of a joined cluster are not touched.

    The seed fixes the fault schedule, but the timing of real processes differs between runs. Exit
    codes are the same as for `check`, or 130 after Ctrl-C.
    """
    from bitnexus.cluster.cli.chaos_run import run_chaos

    code, verdict = run_chaos(options)
    raise typer.Exit(code if verdict is None else max(code, _exit_code(verdict)))


ReportOption = Annotated[
    Path,
    typer.Option("-o", "--output", metavar="FILE", dir_okay=False, help="The HTML file to write."),
]


@chaos_app.command()
def scenarios(*, as_json: JsonOption = False) -> None:
    """List the built-in scenarios, which are based on published incidents and studies.

    Pass a name to `bitnexus chaos run` or `bitnexus simulate --scenario`.
    """
    from bitnexus.cluster.chaos.scenario import library
    from bitnexus.node.cli.output import print_table, write_json

    found = library()
    if as_json:
        fields = ("name", "story", "source", "nodes", "duration_s")
        write_json([{key: getattr(one, key) for key in fields} for one in found])
    else:
        print_table(("name", "story"), [(one.name, one.story) for one in found])


@chaos_app.command()
def check(history: HistoryArgument, *, as_json: JsonOption = False) -> None:
    """Check a history for consistency, and show a minimal counterexample for each violation.

    Exit codes: 0 if all checks pass, 1 if there is a violation, 22 if the file is not a history or
    is truncated and could not be checked completely.
    """
    from bitnexus.cluster.chaos.words import print_verdict
    from bitnexus.node.cli.output import write_json

    verdict = _judge(history)
    if as_json:
        write_json(verdict)
    else:
        print_verdict(verdict)
    raise typer.Exit(_exit_code(verdict))


@chaos_app.command()
def report(history: HistoryArgument, *, output: ReportOption, as_json: JsonOption = False) -> None:
    """Check a history and write the results as a self-contained HTML report.

    An existing file is overwritten. Exit codes are the same as for `check`.
    """
    from bitnexus.cluster.chaos.history import HistoryReader
    from bitnexus.cluster.chaos.report import write_report
    from bitnexus.cluster.chaos.timeline import gather
    from bitnexus.node.cli.output import print_line, write_json

    verdict = _judge(history)
    page = write_report(verdict, gather(HistoryReader(history)))
    try:
        output.write_text(page, encoding="utf-8")
    except OSError as error:
        raise CommandError(f"cannot write {output}: {error.strerror}", ExitCode.FAILED) from error
    if as_json:
        write_json({"sentence": verdict.sentence, "written": str(output)})
    else:
        print_line(verdict.sentence)
        print_line(f"wrote {output}")
    raise typer.Exit(_exit_code(verdict))


def _judge(history: Path) -> Verdict:
    from bitnexus.cluster.chaos.history import HistoryError, HistoryReader
    from bitnexus.cluster.chaos.judge import judge

    try:
        return judge(HistoryReader(history))
    except HistoryError as error:
        raise CommandError(str(error), ExitCode.INPUT) from error


def _exit_code(verdict: Verdict) -> ExitCode:
    if not verdict.is_sound:
        return ExitCode.FAILED
    return ExitCode.OK if verdict.is_complete else ExitCode.INPUT
