"""`bitnexus chaos`: inject faults into a cluster, check the client history and write a report.

The first Ctrl-C stops a run gracefully. The second kills the remaining processes.
"""

import asyncio
import contextlib
import resource
import secrets
import shlex
import sys
from dataclasses import dataclass
from itertools import chain, count
from pathlib import Path
from typing import Annotated, Final, Literal, get_args

import msgspec
import typer
import uvloop
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from bitnexus.cluster.chaos.checks.judge import Verdict, judge
from bitnexus.cluster.chaos.faults import netns
from bitnexus.cluster.chaos.history import HistoryError, HistoryReader, Outcome
from bitnexus.cluster.chaos.journal import Journal
from bitnexus.cluster.chaos.kinds import POSTGRES_FAULTS, PRELOAD_FAULTS, FaultKind
from bitnexus.cluster.chaos.reports.report import write_report
from bitnexus.cluster.chaos.reports.timeline import gather
from bitnexus.cluster.chaos.reports.words import print_verdict
from bitnexus.cluster.chaos.run import Network, Run, RunOptions
from bitnexus.cluster.chaos.scenario import (
    ACCOUNT_KINDS,
    BURST,
    HOLD_BURSTS,
    RECORD_WORKLOADS,
    Mix,
    Scenario,
    ScenarioError,
    Workload,
    WorkloadKind,
    find_scenario,
    fitting,
    library,
    names,
    plan,
)
from bitnexus.cluster.chaos.sites import disk
from bitnexus.cluster.chaos.sites.joined import faults_at
from bitnexus.cluster.cli.group import OneLineGroup
from bitnexus.cluster.cli.node_options import JsonOption, with_options
from bitnexus.cluster.errors import ENDING, CommandError, ExitCode, exit_on
from bitnexus.cluster.files import require_other_file
from bitnexus.cluster.local.postgres import PostgresMissingError, find_programs
from bitnexus.cluster.local.process import catch_signals, raise_file_limit
from bitnexus.cluster.output import print_result, print_table, write_json
from bitnexus.node.client.environment import clear_pins
from bitnexus.node.system.files.staged import names_in
from bitnexus.node.system.standard_streams import discard_closed_output
from bitnexus.storage.paths import exists

REPORT_FILE: Final = "report.html"
_REFRESH_S: Final = 0.25
_LINE_S: Final = 5.0
_CHOSEN_CLIENTS: Final = 4
_SEEDS: Final = 1_000_000_000
_OTHER_DESCRIPTORS: Final = 256
"""The file descriptors needed for peer links, the observer and files, excluding clients."""
EVERYTHING: Final = Scenario(
    name="everything",
    story="All kinds of faults, chosen at random, while clients run all workloads.",
    duration_s=60.0,
    workload=[
        *RECORD_WORKLOADS,
        Workload(kind="hot"),
        Workload(kind="large", rate_per_s=2.0),
        Workload(kind="payments", clients=4),
        HOLD_BURSTS,
    ],
    mix=Mix(gap_s=2.5),
)
"""The default scenario."""
_LATE_S: Final = 1.0
"""The threshold above which the time since the last commit is shown in red."""
_STYLES: Final = {"leader": "bold green", "candidate": "yellow"}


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
        typer.Option(help="Random seed for the faults. (default: from the scenario, or random)"),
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


@chaos_app.command("run")
@with_options()
def run_command(*, options: ChaosOptions) -> None:
    """Start a cluster, inject faults under load, and check that its guarantees held.

    With --join, the cluster keeps running afterwards. If you pass a directory, its processes are
    killed, paused and restarted. If you pass a URL, only leadership is transferred. The network,
    disks and clocks of a joined cluster are not touched.

    The seed fixes the fault schedule, but the timing of real processes differs between runs. Exit
    codes are the same as for `check`, or 130 after Ctrl-C, 129 after SIGHUP and 143 after SIGTERM.
    """
    if options.join is None:
        clear_pins()
    scenario = _scenario(options)
    _raise_limit(scenario)
    network = Network(options.network)
    if network is Network.NETNS:
        netns.enter()
    out = _output_directory(options.out, scenario)
    run_options = RunOptions(
        scenario=scenario,
        out=out,
        again=_replay_command(options, scenario),
        join=options.join,
        network=network,
    )
    with exit_on(HistoryError, code=ExitCode.FAILED):
        breaches, stop_code = uvloop.run(_run(run_options, is_quiet=options.as_json))
        verdict = judge(HistoryReader(out / "history.jsonl"))
        page = write_report(verdict, gather(HistoryReader(out / "history.jsonl")))
        (out / REPORT_FILE).write_text(page, encoding="utf-8")
    _print_result(verdict, breaches, out, as_json=options.as_json)
    raise typer.Exit(stop_code or _exit_code(verdict))


ReportOption = Annotated[
    Path,
    typer.Option("-o", "--output", metavar="FILE", dir_okay=False, help="The HTML file to write."),
]


@chaos_app.command()
def scenarios(*, as_json: JsonOption = False) -> None:
    """List the built-in scenarios, which are based on published incidents and studies.

    Pass a name to `bitnexus chaos run` or `bitnexus simulate --scenario`.
    """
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
    the check is incomplete. It is incomplete if the history is truncated, if a scheduled fault was
    skipped or had no effect, or if no write was acknowledged before the healing.
    """
    verdict = _judge(history)
    if as_json:
        write_json(verdict)
    else:
        print_verdict(verdict)
    raise typer.Exit(_exit_code(verdict))


@chaos_app.command()
def report(history: HistoryArgument, *, output: ReportOption, as_json: JsonOption = False) -> None:
    """Check a history and write the results as a self-contained HTML report.

    An existing file is overwritten, unless it is the history. Exit codes are the same as for
    `check`.
    """
    require_other_file(output, history)
    verdict = _judge(history)
    page = write_report(verdict, gather(HistoryReader(history)))
    try:
        output.write_text(page, encoding="utf-8")
    except OSError as error:
        raise CommandError(f"cannot write {output}: {error.strerror}", ExitCode.FAILED) from error
    document = {"sentence": verdict.sentence, "written": str(output)}
    print_result(document, verdict.sentence, f"wrote {output}", as_json=as_json)
    raise typer.Exit(_exit_code(verdict))


def _judge(history: Path) -> Verdict:
    with exit_on(HistoryError, code=ExitCode.INPUT):
        return judge(HistoryReader(history))


def _exit_code(verdict: Verdict) -> ExitCode:
    if not verdict.is_sound:
        return ExitCode.FAILED
    return ExitCode.OK if verdict.is_complete else ExitCode.INPUT


def _scenario(options: ChaosOptions) -> Scenario:
    """Return the scenario with the command-line overrides applied."""
    if options.join is not None and options.nodes is not None:
        raise CommandError("--nodes cannot be used with --join", ExitCode.USAGE)
    if options.join is not None and options.network != "proxies":
        raise CommandError("--network cannot be used with --join", ExitCode.USAGE)
    overrides = {"nodes": options.nodes, "duration_s": options.seconds, "seed": options.seed}
    given: dict[str, object] = {key: value for key, value in overrides.items() if value is not None}
    if options.scenario is None:
        given.setdefault("seed", secrets.randbelow(_SEEDS))
    if options.workload:
        given["workload"] = list(map(_workload, options.workload))
    name = options.scenario or EVERYTHING.name
    try:
        scenario = EVERYTHING if options.scenario is None else find_scenario(options.scenario)
        return _fitting(msgspec.structs.replace(scenario, **given), options)
    except ScenarioError:
        raise
    except ValueError as error:
        raise CommandError(f"{name}: {error}", ExitCode.USAGE) from error


def _workload(kind: str) -> Workload:
    try:
        return msgspec.convert({"kind": kind, "clients": _CHOSEN_CLIENTS}, Workload)
    except msgspec.ValidationError as error:
        detail = f"--workload must be one of {', '.join(get_args(WorkloadKind))}, not {kind!r}"
        raise CommandError(detail, ExitCode.USAGE) from error


def _fitting(scenario: Scenario, options: ChaosOptions) -> Scenario:
    """Adapt the scenario to --join or --network. Raise ValueError if that is impossible."""
    if options.join is not None:
        is_chosen = options.workload or options.scenario not in {None, *names()}
        for kind in (one.kind for one in scenario.workload if is_chosen):
            if kind in ACCOUNT_KINDS:
                why = "its accounts would stay in the books of a joined cluster"
                raise ValueError(f"workload: {kind} cannot be used with --join, because {why}")
        plain = [one for one in scenario.workloads if one.kind not in ACCOUNT_KINDS]
        scenario = msgspec.structs.replace(scenario, postgres=False, workload=plain)
        where = "to a cluster that this command did not start"
        return fitting(scenario, faults_at(options.join), where)
    if scenario.postgres:
        try:
            find_programs()
        except PostgresMissingError:
            scenario = _without_postgres(scenario, options)
    if disk.LIBRARY is None:
        scenario = _without_preload(scenario)
    if options.network == "netns":
        possible = frozenset(FaultKind) - netns.IMPOSSIBLE
        return fitting(scenario, possible, "with --network netns")
    return scenario


def _without_postgres(scenario: Scenario, options: ChaosOptions) -> Scenario:
    """Omit PostgreSQL and report that on stderr, unless a file or a scheduled fault requires it."""
    cause = "the extra `bitnexus-ledger[postgres]` is not installed"
    is_file = options.scenario not in {None, *names()}
    if is_file or any(fault.kind in POSTGRES_FAULTS for fault in scenario.fault):
        advice = ". Install it, or set postgres = false" if is_file else ""
        raise CommandError(
            f"{scenario.name} needs PostgreSQL, but {cause}{advice}", ExitCode.POSTGRES
        )
    sys.stderr.write(f"The run omits PostgreSQL, its faults and its checks, because {cause}.\n")
    return msgspec.structs.replace(scenario, postgres=False)


def _without_preload(scenario: Scenario) -> Scenario:
    """Omit the faults that need the missing library from the mix, and report them on stderr."""
    omitted = sorted(PRELOAD_FAULTS & {fault.kind for fault in plan(scenario)})
    possible = frozenset(FaultKind) - PRELOAD_FAULTS
    scenario = fitting(scenario, possible, f"because {disk.NO_LIBRARY}")
    if omitted:
        sys.stderr.write(f"The mix omits {' and '.join(omitted)}, because {disk.NO_LIBRARY}.\n")
    return scenario


def _raise_limit(scenario: Scenario) -> None:
    """Increase the open-file limit for the scenario, or fail if the hard limit is too low.

    Each client connection takes three descriptors, counting both sides of its proxy.
    """
    connections = sum(
        each.clients * (BURST if each.kind == "bursts" else scenario.nodes)
        for each in scenario.workloads
    )
    needed = _OTHER_DESCRIPTORS + 3 * connections
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most < needed:
        detail = f"the scenario's clients need {needed} open files, but the hard limit is {most}"
        raise CommandError(f"{detail}. Raise it with `ulimit -Hn`", ExitCode.CONFIG)
    raise_file_limit(needed)


def _output_directory(chosen: Path | None, scenario: Scenario) -> Path:
    """Create the output directory: `chosen`, or the first unused name based on the scenario."""
    name = f"chaos-{scenario.name}-{scenario.seed}"
    candidates = chain([name], (f"{name}-{number}" for number in count(2)))
    out = chosen or next(path for path in map(Path, candidates) if not exists(path))
    try:
        out.mkdir(parents=True, exist_ok=True)
        has_content = bool(names_in(out))
    except OSError as error:
        detail = f"cannot use the output directory {out}: {error.strerror}"
        raise CommandError(detail, ExitCode.FOLDER_UNWRITABLE) from error
    if has_content:
        raise CommandError(f"{out} is not empty: choose another --out", ExitCode.ALREADY_THERE)
    return out


def _replay_command(options: ChaosOptions, scenario: Scenario) -> str:
    words = ["bitnexus", "chaos", "run"]
    if options.scenario is not None:
        words.append(shlex.quote(options.scenario))
    for option, value in (
        ("--nodes", options.nodes),
        ("--seconds", options.seconds),
        ("--seed", scenario.seed if options.scenario is None else options.seed),
        ("--network", None if options.network == "proxies" else options.network),
        ("--join", options.join),
        *(("--workload", kind) for kind in options.workload or ()),
    ):
        if value is not None:
            words += [option, f"{value:g}" if isinstance(value, float) else shlex.quote(str(value))]
    return " ".join(words)


async def _run(options: RunOptions, *, is_quiet: bool) -> tuple[tuple[str, ...], ExitCode | None]:
    """Run the scenario with live progress. Return the violations, and a signal's exit code."""
    run = Run(options)

    def on_signal(number: int) -> None:
        if number > 1:
            run.kill_now()
        run.asked_to_stop.set()
        discard_closed_output()

    received = catch_signals(on_signal)
    watching = asyncio.create_task(_watch(run, is_quiet=is_quiet), name="show the run")
    try:
        breaches = await run.execute()
        return breaches, ENDING.get(received[0], ExitCode.INTERRUPTED) if received else None
    finally:
        if received:
            discard_closed_output()
        watching.cancel()
        # The display fails if the terminal closes before SIGHUP is handled.
        with contextlib.suppress(asyncio.CancelledError, OSError):
            await watching


async def _watch(run: Run, *, is_quiet: bool) -> None:
    console = Console(file=sys.stderr, highlight=False)
    if is_quiet:
        return
    console.print(f"running: {run.options.again}", markup=False, soft_wrap=True)
    if not console.is_terminal:
        while True:
            console.print(_status_line(run), soft_wrap=True)
            await asyncio.sleep(_LINE_S)
    with Live(render_progress(run), console=console, auto_refresh=False) as live:
        while True:
            live.update(render_progress(run), refresh=True)
            await asyncio.sleep(_REFRESH_S)


def _print_result(verdict: Verdict, breaches: tuple[str, ...], out: Path, *, as_json: bool) -> None:
    if as_json:
        write_json({"verdict": verdict, "breaches": breaches, "out": str(out)})
        return
    print_verdict(verdict)
    console = Console(highlight=False, soft_wrap=True)
    console.print(f"history: {out / 'history.jsonl'}", markup=False)
    console.print(f"report:  {out / REPORT_FILE}", markup=False)
    console.print(f"replay:  {verdict.header.command}", markup=False)


def render_progress(run: Run) -> RenderableType:
    journal = run.journal
    title = Text.assemble((run.options.scenario.name, "bold"), f"  {run.stage}")
    if journal is None:
        return title
    total = run.options.scenario.duration_s + run.options.scenario.quiet_s
    bar = ProgressBar(total=total, completed=min(total, journal.now_us / 1_000_000), width=60)
    end = Text()  # ends the progress bar's line, which rich leaves open
    return Group(title, bar, end, _nodes(run), _faults(run), _numbers(journal), *_news(journal))


def _status_line(run: Run) -> str:
    journal = run.journal
    if journal is None:
        return f"{run.stage}"
    active = "" if run.nemesis is None else ", ".join(_active(run))
    return (
        f"{journal.now_us / 1_000_000:6.1f} s  {run.stage}, operations {journal.operations:,}, "
        f"faults {journal.faults.total()}{f'; active: {active}' if active else ''}"
    )


def _nodes(run: Run) -> Table:
    table = Table("node", "role", "term", "commit", "state", box=None, padding=(0, 2))
    latest = {} if run.observer is None else run.observer.latest
    for name in run.site.names:
        seen = latest.get(name)
        if run.site.is_down(name):
            state = Text("down (injected fault)", style="red")
        elif seen is None:
            state = Text("no response", style="yellow")
        else:
            state = Text("up", style="green")
        cells = (
            ("", "", "") if seen is None else (seen.role, str(seen.term), f"{seen.commit_index:,}")
        )
        table.add_row(name, Text(cells[0], style=_STYLES.get(cells[0], "")), *cells[1:], state)
    return table


def _faults(run: Run) -> Text:
    active = list(_active(run))
    return Text.assemble(
        "active faults  ", (", ".join(active) or "none", "red" if active else "green")
    )


def _active(run: Run) -> list[str]:
    return [] if run.nemesis is None else [str(one.kind) for one in run.nemesis.active.values()]


def _numbers(journal: Journal) -> Text:
    counts = journal.outcomes
    last_us = journal.last_commit_us
    since_s = (journal.now_us - (last_us or 0)) / 1_000_000
    return Text.assemble(
        f"operations  {counts[Outcome.OK]:,} ok, {counts[Outcome.REFUSED]:,} refused, "
        f"{counts[Outcome.UNKNOWN]:,} unknown    faults {journal.faults.total()}"
        f" ({journal.skipped.total()} skipped)    last commit ",
        (f"{since_s:.1f} s ago", "red" if since_s > _LATE_S else "green"),
    )


def _news(journal: Journal) -> list[Text]:
    return [
        Text(f"  {time_us / 1_000_000:6.1f} s  {text}", style="dim")
        for time_us, text in journal.news
    ]
