"""`bitnexus simulate`: run seeds, print a summary and report failures.

Results go to stdout, progress to stderr. The first failing run is minimized at once, and its trace
is written to a text file.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from bitnexus.cluster.chaos.scenario import find_scenario
from bitnexus.cluster.cli.node_options import JsonOption, with_options
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.output import (
    counted,
    print_fields,
    print_line,
    print_note,
    print_table,
    progress_bar,
    write_json,
)
from bitnexus.cluster.simulation.campaign import DECIMALS, KEY_STATES, Summary, run_campaign, shrink
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, Scenario, SimulatedFault
from bitnexus.cluster.simulation.plans import from_file, from_seed
from bitnexus.cluster.simulation.world import Result, simulate

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

SECONDS_PER_MINUTE = 60
NO_FAULTS = "none"


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulateOptions:
    seeds: Annotated[
        str,
        typer.Option(
            metavar="FIRST:END", help="A range of seeds (END is exclusive), or a single seed."
        ),
    ] = "0:100"
    replay: Annotated[
        int | None,
        typer.Option(metavar="SEED", help="Run one seed again and write its trace to a file."),
    ] = None
    scenario: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|FILE",
            help="Inject the scheduled faults of a `bitnexus chaos` scenario. "
            "(default: random faults from the seed)",
        ),
    ] = None
    nodes: Annotated[
        int | None,
        typer.Option(
            "--nodes",
            min=3,
            max=9,
            help="Number of simulated nodes. (default: from the scenario or the seed)",
        ),
    ] = None
    minutes: Annotated[
        float | None,
        typer.Option(
            min=0.001,
            max=600,
            help="Simulated minutes of faults per seed. (default: from the scenario or the seed)",
        ),
    ] = None
    profile: Annotated[
        Literal["calm", "chaos", "disk", "network", "membership", "stalls", "swarm"] | None,
        typer.Option(
            help="The set of random faults to inject. With swarm, each seed selects a subset of "
            "all faults. (default: swarm, or calm with --scenario)"
        ),
    ] = None
    clients: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=100,
            help="Number of concurrent clients. (default: from the scenario or the seed)",
        ),
    ] = None
    workload: Annotated[
        Literal["mixed", "records", "accounts", "payments"] | None,
        typer.Option(
            help="Send only plain records, mostly account operations of format 2, those and the "
            "payment rules, or a mix of all with bursts of expiring holds. "
            "(default: from the scenario or the seed)"
        ),
    ] = None
    without: Annotated[
        list[SimulatedFault] | None,
        typer.Option(metavar="KIND", help="Exclude this kind of fault. Repeatable."),
    ] = None
    only: Annotated[
        str | None,
        typer.Option(
            metavar="KIND,...",
            help="Exclude every other kind of random fault, or all kinds with `none`.",
        ),
    ] = None
    workers: Annotated[
        int | None, typer.Option(min=1, help="Number of worker processes. (default: one per core)")
    ] = None
    trace_dir: Annotated[
        Path, typer.Option(file_okay=False, exists=True, help="Directory for trace files.")
    ] = Path()
    as_json: JsonOption = False


@with_options()
def simulate_command(*, options: SimulateOptions) -> None:
    """Simulate clusters in virtual time with seeded faults, checking invariants after each event.

    Each seed chooses the settings that no option specifies, and most seeds choose a small run.
    The same seed produces the same run. If a run violates an invariant, the command minimizes the
    first failing run at once, writes its trace and prints a replay command. It then runs the other
    seeds, and exits with code 1. KIND is a fault name as shown in the summary. A scenario sets the
    nodes, clients, duration and fault schedule. --profile can add random faults to it. If a
    scheduled fault is skipped or has no effect, the run is incomplete and the command exits with
    code 22.
    """
    raise typer.Exit(run_simulate(options))


def run_simulate(options: SimulateOptions) -> ExitCode:
    """Run the simulations. Return FAILED after a violation, or INPUT if a run is incomplete."""
    seeds = [options.replay] if options.replay is not None else parse_seeds(options.seeds)
    scenarios = [_run_of(options, seed) for seed in seeds]
    first = _FirstFailure(options)
    with progress_bar("simulating", total=len(seeds)) as move:
        summary = run_campaign(
            scenarios, workers=options.workers, on_run=partial(_report_run, move, first)
        )
    shrunk, trace = first.shrunk, first.trace
    if options.replay is not None:
        trace = _write_trace(options.trace_dir, simulate(scenarios[0], readable=True))
    if options.as_json:
        write_json(_document(summary, shrunk, trace))
    else:
        _print_summary(summary)
        _print_incomplete(summary)
        _print_failures(summary.failed, shrunk, trace)
    if summary.failed:
        return ExitCode.FAILED
    return ExitCode.INPUT if summary.incomplete else ExitCode.OK


@dataclass(slots=True)
class _FirstFailure:
    """The minimized first failure of a campaign, and its trace file."""

    options: SimulateOptions
    shrunk: Result | None = None
    trace: Path | None = None

    def minimize(self, failed: Result) -> None:
        """Minimize and report a failure, unless it is a replay or not the first failure."""
        if self.shrunk is None and self.options.replay is None:
            self.shrunk = simulate(shrink(failed).scenario, readable=True)
            self.trace = _write_trace(self.options.trace_dir, self.shrunk)
            for line in (*_describe_shrunk(self.shrunk), f"trace: {self.trace}"):
                print_note(line)


def _report_run(
    move: Callable[[int], None], first: _FirstFailure, done: int, result: Result
) -> None:
    """Advance the progress bar. Report a violation at once, because a campaign can be long."""
    move(done)
    if result.violation is not None:
        print_note(f"found a violation. Replay it with: {_command(result.scenario)}")
        first.minimize(result)


def _run_of(options: SimulateOptions, seed: int) -> Scenario:
    begin = from_seed(seed)
    if options.scenario is not None:
        begin = from_file(find_scenario(options.scenario), seed=seed, source=options.scenario)
    given: dict[str, Any] = {
        "nodes": options.nodes,
        # Round like a minimized run does, so that its printed --minutes reproduces it exactly.
        "seconds": options.minutes and round(options.minutes * SECONDS_PER_MINUTE, DECIMALS),
        "profile": options.profile,
        "clients": options.clients,
        "workload": options.workload,
    }
    given = {key: value for key, value in given.items() if value is not None}
    return replace(begin, without=(*(options.without or ()), *_all_but(options.only)), **given)


def _all_but(only: str | None) -> list[SimulatedFault]:
    """Return the kinds of fault that --only excludes. Raises CommandError."""
    if only is None:
        return []
    names = [] if only == NO_FAULTS else [name.strip() for name in only.split(",")]
    for name in names:
        if name not in list(SimulatedFault):
            kinds = ", ".join(SimulatedFault)
            raise CommandError(
                f"--only names the unknown fault {name!r}. The kinds are: {kinds}", ExitCode.USAGE
            )
    return [kind for kind in SimulatedFault if kind not in names]


def parse_seeds(text: str) -> list[int]:
    """Parse `0:1000` as the seeds 0 to 999, and `7` as a single seed. Raises CommandError."""
    first, colon, end = text.partition(":")
    try:
        seeds = list(range(int(first), int(end))) if colon else [int(first)]
    except ValueError:
        seeds = []
    if not seeds:
        raise CommandError(
            f"--seeds must be FIRST:END or a single number, not {text!r}", ExitCode.USAGE
        )
    return seeds


def _write_trace(directory: Path, result: Result) -> Path:
    """Write a trace file with one line per event: time in ms, each node's state, description."""
    scenario = result.scenario
    what = Path(scenario.source).stem or scenario.profile
    name = f"simulation-{what}-{scenario.nodes}-{scenario.seed}.trace"
    path = directory / name
    size = f"{counted(scenario.nodes, 'node')}, {counted(scenario.clients, 'client')}"
    size += f", {scenario.seconds} s"
    what = f"{scenario.source}, and {scenario.profile}" if scenario.source else scenario.profile
    head = [
        f"seed {scenario.seed}, {size} of {what}, random faults: {_faults(scenario)}",
        f"trace hash {result.trace_hash}; {result.violation or 'no violation'}",
        "columns: ms, then for each node its role, term and last/saved/commit/applied index",
    ]
    try:
        path.write_text("\n".join([*head, *result.trace, ""]), encoding="utf-8")
    except OSError as error:
        raise CommandError(f"cannot write {path}: {error.strerror}", ExitCode.FAILED) from error
    return path


def _print_summary(summary: Summary) -> None:
    print_fields(
        [
            ("runs", str(summary.runs)),
            ("simulated", f"{summary.simulated_s:,.0f} s"),
            ("speed", f"{summary.speed:,.0f} simulated seconds per CPU second"),
            ("events", f"{summary.events:,}"),
            ("blocks", f"{summary.blocks:,}"),
            ("operations", f"{summary.operations:,}"),
            ("violations", str(len(summary.failed))),
        ]
    )
    others = {name: count for name, count in summary.coverage.items() if name not in KEY_STATES}
    for title, counts in (("fault", summary.faults), ("reached", others)):
        if counts:
            print_line("")
            rows = [(name, f"{count:,}") for name, count in sorted(counts.items())]
            print_table((title, "times"), rows, right="times")
    print_line("")
    states = [
        (name, f"{summary.coverage[name]:,}", f"{summary.runs_reaching[name]:,}")
        for name in KEY_STATES
    ]
    print_table(("key state", "times", "runs"), states, right="times runs")


def _print_incomplete(summary: Summary) -> None:
    if summary.incomplete:
        seed = min(summary.incomplete)
        print_line("")
        print_line(
            f"Check incomplete: in {len(summary.incomplete):,} of {counted(summary.runs, 'run')}, "
            "a scheduled fault was skipped or had no effect."
        )
        for fault in summary.incomplete[seed]:
            print_line(f"seed {seed}: {fault}")


def _print_failures(failed: Iterable[Result], shrunk: Result | None, trace: Path | None) -> None:
    for result in failed:
        print_line(f"seed {result.scenario.seed}: {result.violation}")
        print_line(f"  replay: {_command(result.scenario)}")
    if shrunk is not None:
        for line in _describe_shrunk(shrunk):
            print_line(line)
    if trace is not None:
        print_line(f"trace: {trace}")


def _describe_shrunk(shrunk: Result) -> list[str]:
    return [
        f"minimized, seed {shrunk.scenario.seed}: {shrunk.violation}",
        f"  random faults that remain: {_faults(shrunk.scenario)}",
        f"  replay: {_command(shrunk.scenario)}",
    ]


def _faults(scenario: Scenario, separator: str = ", ") -> str:
    return separator.join(scenario.fault_kinds()) or NO_FAULTS


def _command(scenario: Scenario) -> str:
    words = ["bitnexus", "simulate", "--replay", str(scenario.seed)]
    if scenario.source:
        words += ["--scenario", scenario.source]
    words += ["--nodes", str(scenario.nodes), "--profile", scenario.profile]
    words += ["--clients", str(scenario.clients), "--workload", scenario.workload]
    words += ["--minutes", repr(scenario.seconds / SECONDS_PER_MINUTE)]
    if len(scenario.without) > 1:
        words += ["--only", _faults(scenario, ",")]
    elif scenario.without:
        words += ["--without", *scenario.without]
    return shlex.join(words)


def _document(summary: Summary, shrunk: Result | None, trace: Path | None) -> dict[str, object]:
    return {
        "runs": summary.runs,
        "simulated_s": round(summary.simulated_s, 3),
        "simulated_s_per_core_s": round(summary.speed, 1),
        "events": summary.events,
        "blocks": summary.blocks,
        "operations": summary.operations,
        "faults": dict(sorted(summary.faults.items())),
        "coverage": dict(sorted(summary.coverage.items())),
        "violations": [_violation(result) for result in summary.failed],
        "incomplete": [
            {"seed": seed, "faults": faults} for seed, faults in sorted(summary.incomplete.items())
        ],
        "shrunk": None if shrunk is None else _violation(shrunk),
        "traces": [] if trace is None else [str(trace)],
    }


def _violation(result: Result) -> dict[str, object]:
    return {
        "seed": result.scenario.seed,
        "violation": result.violation,
        "at_s": result.violation_us / MICROS_PER_SECOND,
        "trace_hash": result.trace_hash,
        "faults": result.scenario.fault_kinds(),
        "replay": _command(result.scenario),
    }
