"""`bitnexus simulate`: run seeds, print a summary and report failures.

Results go to stdout, progress to stderr. The first failing walk and the first failing simulation
are minimized at once, and their traces are written to text files.
"""

import secrets
import shlex
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from bitnexus.cluster.chaos.scenario import find_scenario
from bitnexus.cluster.cli.node_options import JsonOption, with_options
from bitnexus.cluster.errors import CommandError, ExitCode, cleaning_up
from bitnexus.cluster.output import (
    counted,
    print_fields,
    print_line,
    print_note,
    print_table,
    progress_bar,
    write_json,
)
from bitnexus.cluster.simulation.campaign import (
    DECIMALS,
    KEY_STATES,
    Summary,
    injected_kinds,
    run_campaign,
    shrink,
)
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, PROFILES, Scenario, SimulatedFault
from bitnexus.cluster.simulation.plans import from_file, from_seed
from bitnexus.cluster.simulation.walks.search import FailedWalk, shrink_walk
from bitnexus.cluster.simulation.world import Result, simulate

SECONDS_PER_MINUTE = 60
NO_FAULTS = "none"
DEFAULT_SEEDS = 100
_FIRST_SEEDS = 1_000_000_000
_SHOWN_LINES = 20
"""The number of lines from the end of a walk's trace that the report shows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulateOptions:
    seeds: Annotated[
        str | None,
        typer.Option(
            metavar="FIRST:END",
            help="A range of seeds (END is exclusive), or a single seed. "
            f"(default: {DEFAULT_SEEDS} seeds from a random start)",
        ),
    ] = None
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
        Literal["calm", "chaos", "disk", "network", "membership", "restores", "stalls", "swarm"]
        | None,
        typer.Option(
            help="The set of random faults to inject. With swarm, each seed selects a subset of "
            "the faults. (default: swarm or restores by seed, or calm with --scenario)"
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

    @property
    def has_walks(self) -> bool:
        """True if no option sets up the simulation. The walks could not honour such an option."""
        settings = (self.scenario, self.nodes, self.minutes, self.profile, self.clients)
        return not any((*settings, self.workload, self.without, self.only))


@with_options()
def simulate_command(*, options: SimulateOptions) -> None:
    """Simulate clusters in virtual time with seeded faults, checking invariants after each event.

    Each seed chooses the settings that no option specifies, and most seeds choose a small run. If
    no option specifies a setting or a fault, each seed first runs random walks of the Raft core.
    The same seed produces the same run. If a run violates an invariant, the command minimizes the
    first failing run at once, writes its trace and prints a replay command. It then runs the other
    seeds, and exits with code 1. KIND is a fault name as shown in the summary. A scenario sets the
    nodes, clients, duration and fault schedule. --profile can add random faults to it. If a
    scheduled fault is skipped or has no effect, the run is incomplete and the command exits with
    code 22. An interrupted command prints no summary, and exits with code 130 after Ctrl-C, 129
    after SIGHUP or 143 after SIGTERM.
    """
    with cleaning_up():
        raise typer.Exit(run_simulate(options))


def run_simulate(options: SimulateOptions) -> ExitCode:
    """Run the simulations. Return FAILED after a violation, or INPUT if a run is incomplete."""
    seeds = _seeds(options)
    first_run = _run_of(options, seeds.start)
    if options.seeds is None and options.replay is None:
        print_note(f"drew new seeds. Repeat them with --seeds {_format_seeds(seeds)}")
    _note_ignored_options(options, first_run.profile)
    reports = _Reports(options)
    count = seeds.stop - seeds.start
    with progress_bar("simulating", total=count) as move:
        summary = run_campaign(
            _jobs(options, seeds),
            workers=1 if count == 1 else options.workers,
            on_run=partial(_report_run, move, reports),
        )
    if options.replay is not None:
        reports.add_replay(simulate(first_run, readable=True))
    if options.as_json:
        write_json(_document(seeds, summary, reports))
    else:
        _print_summary(seeds, summary)
        _print_incomplete(summary)
        _print_failures(summary.failed, reports)
        if not summary.failed and not summary.incomplete:
            print_line(f"Check passed: {counted(count, 'seed')}, no violations.")
    if summary.failed:
        return ExitCode.FAILED
    return ExitCode.INPUT if summary.incomplete else ExitCode.OK


def _seeds(options: SimulateOptions) -> range:
    if options.replay is not None:
        return range(options.replay, options.replay + 1)
    if options.seeds is not None:
        return parse_seeds(options.seeds)
    first = secrets.randbelow(_FIRST_SEEDS)
    return range(first, first + DEFAULT_SEEDS)


def _note_ignored_options(options: SimulateOptions, profile: str) -> None:
    if options.replay is not None and options.seeds is not None:
        print_note(f"--seeds is ignored, because --replay runs only seed {options.replay}")
    if options.only is not None:
        excluded = _all_but(options.only)
        selected = [kind for kind in SimulatedFault if kind not in excluded]
        if missing := [kind for kind in selected if kind not in PROFILES[profile]]:
            print_note(f"--only names faults that the profile {profile} lacks: {_join(missing)}")


def _jobs(options: SimulateOptions, seeds: range) -> Iterator[Scenario | int]:
    """Alternate walks and simulations, so that a campaign that is stopped early has run both."""
    for seed in seeds:
        if options.has_walks:
            yield seed
        yield _run_of(options, seed)


@dataclass(slots=True)
class _Reports:
    """The first failing walk and the first failing simulation, minimized, and the trace files."""

    options: SimulateOptions
    shrunk: Result | None = None
    shrunk_walk: FailedWalk | None = None
    traces: list[Path] = field(default_factory=list)
    lines: list[str] = field(default_factory=list)

    def minimize(self, failed: Result | FailedWalk) -> None:
        """Minimize and report the first failure of its kind. A replayed simulation stays whole."""
        directory = self.options.trace_dir
        known = len(self.lines)
        if isinstance(failed, FailedWalk):
            if self.shrunk_walk is None:
                self.shrunk_walk = shrink_walk(failed)
                trace = _write_walk_trace(directory, self.shrunk_walk)
                self.add(trace, *_describe_shrunk_walk(self.shrunk_walk))
        elif self.shrunk is None and self.options.replay is None:
            self.shrunk = simulate(shrink(failed).scenario, readable=True)
            self.add(_write_trace(directory, self.shrunk), *_describe_shrunk(self.shrunk))
        for line in self.lines[known:]:
            print_note(line)

    def add_replay(self, result: Result) -> None:
        """Write a replayed simulation's trace, and label it if it follows the trace of a walk."""
        if self.shrunk_walk is not None:
            outcome = "passed" if result.violation is None else "failed too"
            self.lines.append(f"the simulation of seed {result.scenario.seed} {outcome}")
        self.add(_write_trace(self.options.trace_dir, result))

    def add(self, trace: Path, *description: str) -> None:
        self.traces.append(trace)
        self.lines += [*description, f"trace: {trace}"]


def _report_run(
    move: Callable[[int], None], reports: _Reports, done: int, result: Result | FailedWalk
) -> None:
    """Advance the progress bar. Report a violation at once, because a campaign can be long."""
    move(done)
    if result.violation is not None:
        print_note(f"found a violation. Replay it with: {_command(result)}")
        print_note(_headline(result))
        reports.minimize(result)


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


def parse_seeds(text: str) -> range:
    """Parse `0:1000` as the seeds 0 to 999, and `7` as a single seed. Raises CommandError."""
    first, colon, end = text.partition(":")
    try:
        seeds = range(int(first), int(end) if colon else int(first) + 1)
    except ValueError:
        raise CommandError(
            f"--seeds must be FIRST:END or a single number, not {text!r}", ExitCode.USAGE
        ) from None
    if not seeds:
        raise CommandError(
            f"--seeds {text!r} is empty. END is exclusive, so it must exceed FIRST", ExitCode.USAGE
        )
    return seeds


def _write_trace(directory: Path, result: Result) -> Path:
    """Write a trace file with one line per event: time in ms, each node's state, description."""
    scenario = result.scenario
    what = Path(scenario.source).stem or scenario.profile
    name = f"simulation-{what}-{scenario.nodes}-{scenario.seed}.trace"
    size = f"{counted(scenario.nodes, 'node')}, {counted(scenario.clients, 'client')}"
    size += f", {scenario.seconds} s"
    what = f"{scenario.source}, and {scenario.profile}" if scenario.source else scenario.profile
    head = [
        f"seed {scenario.seed}, {size} of {what}, random faults: {_join(injected_kinds(result))}",
        f"trace hash {result.trace_hash}; {result.violation or 'no violation'}",
        f"conditions: {scenario.conditions.describe()}",
        "columns: ms, then for each node its role, term and last/saved/commit/applied index",
    ]
    return _write_lines(directory / name, [*head, *result.trace])


def _write_walk_trace(directory: Path, walk: FailedWalk) -> Path:
    head = [
        f"seed {walk.seed}, minimized walk {walk.number}, random faults: {_join(walk.faults)}",
        f"trace hash {walk.trace_hash}; {walk.violation}",
        "columns: ms, then the event. Blocks are shown as index/term, and ✗ marks a lost message",
    ]
    return _write_lines(directory / f"simulation-walk-{walk.seed}.trace", [*head, *walk.trace])


def _write_lines(path: Path, lines: list[str]) -> Path:
    try:
        path.write_text("\n".join([*lines, ""]), encoding="utf-8")
    except OSError as error:
        raise CommandError(f"cannot write {path}: {error.strerror}", ExitCode.FAILED) from error
    return path


def _print_summary(seeds: range, summary: Summary) -> None:
    print_fields(
        [
            ("seeds", _format_seeds(seeds)),
            ("walks", str(summary.walks)),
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


def _print_failures(failed: Iterable[Result | FailedWalk], reports: _Reports) -> None:
    for result in failed:
        print_line(_headline(result))
        print_line(f"  replay: {_command(result)}")
    for line in reports.lines:
        print_line(line)


def _headline(failed: Result | FailedWalk) -> str:
    if isinstance(failed, FailedWalk):
        return f"seed {failed.seed}, walk {failed.number}: {failed.violation}"
    return f"seed {failed.scenario.seed}: {failed.violation}"


def _describe_shrunk(shrunk: Result) -> list[str]:
    return [
        f"minimized, {_headline(shrunk)}",
        f"  random faults that remain: {_join(injected_kinds(shrunk))}",
        f"  conditions: {shrunk.scenario.conditions.describe()}",
        f"  replay: {_command(shrunk)}",
    ]


def _describe_shrunk_walk(shrunk: FailedWalk) -> list[str]:
    return [
        f"minimized, {_headline(shrunk)}",
        f"  random faults that remain: {_join(shrunk.faults)}",
        f"  replay: {_command(shrunk)}",
        *shrunk.trace[-_SHOWN_LINES:],
    ]


def _join(kinds: Iterable[SimulatedFault], separator: str = ", ") -> str:
    return separator.join(kinds) or NO_FAULTS


def _format_seeds(seeds: range) -> str:
    return f"{seeds.start}:{seeds.stop}"


def _command(failed: Result | FailedWalk) -> str:
    if isinstance(failed, FailedWalk):
        return f"bitnexus simulate --replay {failed.seed}"
    scenario = failed.scenario
    words = ["bitnexus", "simulate", "--replay", str(scenario.seed)]
    if scenario.source:
        words += ["--scenario", scenario.source]
    words += ["--nodes", str(scenario.nodes), "--profile", scenario.profile]
    words += ["--clients", str(scenario.clients), "--workload", scenario.workload]
    words += ["--minutes", repr(scenario.seconds / SECONDS_PER_MINUTE)]
    if len(scenario.without) > 1:
        words += ["--only", _join(scenario.fault_kinds(), ",")]
    elif scenario.without:
        words += ["--without", *scenario.without]
    return shlex.join(words)


def _document(seeds: range, summary: Summary, reports: _Reports) -> dict[str, object]:
    shrunk = None
    if reports.shrunk is not None:
        shrunk = _violation(reports.shrunk) | {"faults": injected_kinds(reports.shrunk)}
    return {
        "seeds": _format_seeds(seeds),
        "walks": summary.walks,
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
        "shrunk": shrunk,
        "traces": [str(trace) for trace in reports.traces],
    }


def _violation(result: Result | FailedWalk) -> dict[str, object]:
    origin: dict[str, object]
    if isinstance(result, FailedWalk):
        origin = {"seed": result.seed, "walk": result.number, "faults": result.faults}
    else:
        scenario = result.scenario
        origin = {"seed": scenario.seed, "walk": None, "faults": scenario.fault_kinds()}
    return origin | {
        "violation": result.violation,
        "at_s": result.violation_us / MICROS_PER_SECOND,
        "trace_hash": result.trace_hash,
        "replay": _command(result),
    }
