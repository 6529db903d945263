"""Measures the share of mechanical bugs that the default `bitnexus simulate` finds.

A mutant forces a condition to true or false, moves the boundary of a comparison, or omits an
assignment. Its name contains no line number, so a seed draws the same mutants from every release
that has their source. A first pass records in which runs each mutant would change a value. Only
those runs are repeated with the mutant, because every other run would be identical.
"""

# ruff: noqa: ANN401 - a mutant can change any node and any value

import argparse
import ast
import builtins
import operator
import os
import resource
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from importlib.machinery import SourceFileLoader
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parent.parent
MUTATED: Final = ("consensus", "node/member")
CHECKER: Final = Path("consensus/invariants.py")
"""Like an assertion, this module checks the protocol and is no part of it."""
BOUNDARIES: Final = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
ORDERS: Final = {"Lt": operator.lt, "LtE": operator.le, "Gt": operator.gt, "GtE": operator.ge}
HANG_S: Final = 30
"""The CPU time after which a run counts as an endless loop, which a user would notice."""
MEMORY_BYTES: Final = 2 << 30


@dataclass(frozen=True, slots=True)
class Mutant:
    path: Path
    line: int
    name: str
    position: int
    """The position of the mutated node in `ast.walk` of its module."""
    change: str


class Run(NamedTuple):
    seed: int
    is_walk: bool


class Hang(BaseException):
    """A run has used up `HANG_S`."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the outcome of each mutant of the sample, and then the totals."""
    parser = argparse.ArgumentParser(prog="python -m tools.mutation", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="shuffles the mutants")
    parser.add_argument("--mutants", type=_range, default="0:200", metavar="FIRST:END")
    parser.add_argument("--seeds", type=_range, default="0:30", metavar="FIRST:END")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="measure another release")
    parser.add_argument("--workers", type=int)
    options = parser.parse_args(arguments)
    drawn = shuffled(ROOT, options.seed)[options.mutants.start : options.mutants.stop]
    known = {mutant.name: mutant for mutant in shuffled(options.checkout, options.seed)}
    sample = [known[mutant.name] for mutant in drawn if mutant.name in known]
    totals: Counter[str] = Counter()
    for mutant, outcome, detail in measure(
        options.checkout, sample, options.seeds, options.workers
    ):
        totals[outcome] += 1
        print(outcome, f"{mutant.path}:{mutant.line}", mutant.name, detail, sep="\t", flush=True)
    print(", ".join(f"{count} {outcome}" for outcome, count in sorted(totals.items())))
    cpu_s = resource.getrusage(resource.RUSAGE_CHILDREN).ru_utime
    print(f"found {totals['found']} of {len(sample)} mutants in {cpu_s:.0f} CPU seconds")


def shuffled(checkout: Path, seed: int) -> list[Mutant]:
    """Return all mutants of a checkout, in an order that depends only on the seed and the names."""
    files = [file for directory in MUTATED for file in (checkout / directory).rglob("*.py")]
    paths = {file.relative_to(checkout) for file in files} - {CHECKER}
    mutants = [found for path in paths for found in mutants_of(path, (checkout / path).read_text())]
    return sorted(mutants, key=lambda mutant: blake2b(f"{seed}/{mutant.name}".encode()).digest())


def mutants_of(path: Path, source: str) -> Iterator[Mutant]:
    tree = ast.parse(source)
    positions = {node: position for position, node in enumerate(ast.walk(tree))}
    names: Counter[str] = Counter()
    for function, node, change in _changes(tree, ""):
        name = f"{path.stem}.{function}: `{ast.unparse(node)}` {change}"
        names[name] += 1
        name += f" ({names[name]})" if names[name] > 1 else ""
        yield Mutant(path, node.lineno, name, positions[node], change)


def measure(
    checkout: Path, sample: Sequence[Mutant], seeds: range, workers: int | None
) -> Iterator[tuple[Mutant, str, str]]:
    """Yield each mutant with its outcome (`found`, `survived` or `unreached`) and a detail."""
    with TemporaryDirectory() as copy, ThreadPoolExecutor(workers or os.cpu_count()) as pool:
        package = Path(copy) / "bitnexus"
        # Without the C library of 0.13.0, every rule runs in Python and can be mutated.
        ignored = shutil.ignore_patterns("*.so", "__pycache__")
        shutil.copytree(checkout / "tools/src/bitnexus", package, ignore=ignored)
        reaching = _in_process(_find_reaching_runs, package, sample, seeds)
        jobs = [
            pool.submit(_try_mutant, package, mutant, runs) if runs else None
            for mutant, runs in zip(sample, reaching, strict=True)
        ]
        for mutant, job in zip(sample, jobs, strict=True):
            yield mutant, *(job.result() if job else ("unreached", ""))


def rewrite(source: str, mutants: dict[int, Mutant], *, is_probe: bool) -> ast.Module:
    """Apply the mutants. A probe instead reports a mutant's number if it would change a value."""
    tree = ast.parse(source)
    nodes = list(ast.walk(tree))

    class Rewriter(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            own = [entry for entry in mutants.items() if nodes[entry[1].position] is node]
            node = self.generic_visit(node)
            for number, mutant in sorted(own, key=lambda entry: entry[1].change != "off by one"):
                node = _probed(node, mutant, number) if is_probe else _mutated(node, mutant)
            return node

    Rewriter().visit(tree)
    return ast.fix_missing_locations(tree)


def _changes(node: ast.AST, function: str) -> Iterator[tuple[str, ast.expr | ast.stmt, str]]:
    """Yield the function, the node and the change of each mutant inside a function's body."""
    if isinstance(node, ast.Assert | ast.Raise):
        return
    if isinstance(node, ast.FunctionDef):
        function = node.name
    if function:
        yield from ((function, target, change) for target, change in _own_changes(node, function))
    for child in ast.iter_child_nodes(node):
        yield from _changes(child, function)


def _own_changes(node: ast.AST, function: str) -> list[tuple[ast.expr | ast.stmt, str]]:
    match node:
        case ast.If(test=test) | ast.IfExp(test=test):
            return [(test, "always true"), (test, "always false")]
        case ast.comprehension(ifs=tests):
            return [(test, "always true") for test in tests]
        case ast.BoolOp(op=kind, values=values):
            change = "always true" if isinstance(kind, ast.And) else "always false"
            return [(value, change) for value in values]
        case ast.Compare(ops=[kind]) if type(kind) in BOUNDARIES:
            return [(node, "off by one")]
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]) | ast.AugAssign():
            return [] if function == "__init__" else [(node, "omitted")]
    return []


def _mutated(node: Any, mutant: Mutant) -> ast.AST:
    """Return the changed node. It still evaluates the original expression for its side effects."""
    if mutant.change == "omitted":
        return ast.Expr(node.value)
    if mutant.change == "off by one":
        return ast.Compare(node.left, [BOUNDARIES[type(node.ops[0])]()], node.comparators)
    forced = ast.Constant(mutant.change == "always true")
    return ast.Subscript(ast.Tuple([node, forced]), ast.Constant(1))


def _probed(node: Any, mutant: Mutant, number: int) -> ast.AST:
    def call(change: str, *values: ast.expr) -> ast.Call:
        return ast.Call(ast.Name("_probe"), [ast.Constant(number), ast.Constant(change), *values])

    if mutant.change == "omitted":
        node.value = call(mutant.change, node.value)
        return node  # type: ignore[no-any-return]  # an assignment
    if mutant.change == "off by one":
        return call(type(node.ops[0]).__name__, node.left, *node.comparators)
    return call(mutant.change, node)


def _probe(reached: set[int], number: int, change: str, value: Any, other: Any = None) -> Any:
    """Return the original value, and record the number if the mutant would have another value."""
    if change in ORDERS:
        differs = value == other
        value = ORDERS[change](value, other)
    else:
        differs = change == "omitted" or bool(value) != (change == "always true")
    if differs:
        reached.add(number)
    return value


def _in_process[T](function: Callable[..., T], *arguments: object) -> T:
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:
        return pool.submit(function, *arguments).result()


def _try_mutant(package: Path, mutant: Mutant, runs: Sequence[Run]) -> tuple[str, str]:
    """Run a mutant in its own process, because a mutant can crash the interpreter."""
    try:
        return _in_process(_run_mutant, package, mutant, runs)
    except BrokenExecutor:
        return "found", "the process died"


def _find_reaching_runs(package: Path, sample: Sequence[Mutant], seeds: range) -> list[list[Run]]:
    """Return the runs that each mutant would change. Fail if the unchanged code has a violation."""
    reached: set[int] = set()
    vars(builtins)["_probe"] = partial(_probe, reached)
    violation_of = _import_simulator(package, sample, is_probe=True)
    at_import = set(reached)
    reaching: list[list[Run]] = [[] for _ in sample]
    for run in (Run(seed, is_walk) for seed in seeds for is_walk in (False, True)):
        reached.clear()
        if violation := violation_of(run):
            raise SystemExit(f"seed {run.seed} fails without a mutant: {violation}")
        for number in reached | at_import:
            reaching[number].append(run)
    return reaching


def _run_mutant(package: Path, mutant: Mutant, runs: Sequence[Run]) -> tuple[str, str]:
    def hang(*_: object) -> None:
        raise Hang

    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
    signal.signal(signal.SIGPROF, hang)
    run = runs[0]
    try:
        violation_of = _import_simulator(package, [mutant], is_probe=False)
        for run in runs:
            signal.setitimer(signal.ITIMER_PROF, HANG_S)
            if violation := violation_of(run):
                return "found", f"seed {run.seed}: {violation[:100]!r}"
    except (Exception, Hang) as error:  # noqa: BLE001 - any exception ends the command
        return "found", f"seed {run.seed}: {type(error).__name__}"
    return "survived", f"{len(runs)} runs, {time.process_time():.0f} s"


def _import_simulator(
    package: Path, mutants: Sequence[Mutant], *, is_probe: bool
) -> Callable[[Run], str | None]:
    """Import the copy with these mutants. Return a function that returns a run's violation."""
    get_code = SourceFileLoader.get_code

    def get_mutated_code(loader: SourceFileLoader, name: str) -> Any:
        path = Path(loader.path)
        own = {n: mutant for n, mutant in enumerate(mutants) if package / mutant.path == path}
        if not own:
            return get_code(loader, name)
        return compile(rewrite(path.read_text(), own, is_probe=is_probe), path, "exec")

    SourceFileLoader.get_code = get_mutated_code  # type: ignore[assignment,method-assign]  # only in this worker
    sys.dont_write_bytecode = False
    sys.path.insert(0, str(package.parent))
    from bitnexus.cluster.simulation import plans, world  # noqa: PLC0415 - from the copy
    from bitnexus.cluster.simulation.walks import search  # noqa: PLC0415 - from the copy

    assert Path(world.__file__).is_relative_to(package)

    def violation_of(run: Run) -> str | None:
        if run.is_walk:
            failed = search.run_walks(run.seed).failed
            return None if failed is None else failed.violation
        return world.simulate(plans.from_seed(run.seed)).violation

    return violation_of


def _range(text: str) -> range:
    first, end = text.split(":")
    return range(int(first), int(end))


if __name__ == "__main__":
    main()
