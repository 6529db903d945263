"""The benchmark of costs: its coverage of the product, its verdict, and a real run."""

import re
from fnmatch import fnmatchcase
from urllib.parse import urljoin, urlsplit

import pytest

from bitnexus import Ledger, LedgerClient
from bitnexus.node.api.routes import ROUTES
from tools.bench import costs, costs_kinds
from tools.bench.aging_node import LEDGER_PATH
from tools.bench.costs import Cost, compare
from tools.bench.costs_jobs import EXEMPT, SECTIONS
from tools.check import ROOT
from tools.public_api import all_commands

JOBS = [job.name for section in SECTIONS for job in section.jobs]
PATTERNS = [pattern for patterns in EXEMPT.values() for pattern in patterns]


def features():
    routes = [f"{route.method} {route.path}" for route in ROUTES]
    methods = [f"Ledger.{name}" for name in {*dir(Ledger), *dir(LedgerClient)} if name[0] != "_"]
    leaves = [path for path, command in all_commands() if not hasattr(command, "list_commands")]
    return [*routes, *methods, *(" ".join(["bitnexus", *path]) for path in leaves)]


def has_job(feature):
    pattern = re.sub(r"\\{\w+\\}", "[^/ ]+", re.escape(feature))
    return any(re.match(f"{pattern}( |$)", with_whole_path(name)) for name in JOBS)


def with_whole_path(name):
    if not re.match(r"(GET|POST|PATCH|DELETE) ", name):
        return name
    method, target, *_ = name.split()
    return f"{method} {urlsplit(urljoin(LEDGER_PATH, target)).path}"


def test_every_route_method_and_command_has_a_job_or_an_exemption():
    """Add a missing feature to tools/bench/costs_jobs.py."""
    untimed = [feature for feature in features() if not has_job(feature)]
    assert [] == [name for name in untimed if not any(fnmatchcase(name, p) for p in PATTERNS)]
    assert [] == [p for p in PATTERNS if not any(fnmatchcase(name, p) for name in untimed)]


def test_no_job_hides_the_result_of_another_job():
    names = [
        (job.name, size.label) for part in SECTIONS for job in part.jobs for size in part.sizes
    ]
    assert len(names) == len(set(names))


def test_every_query_of_the_manual_has_a_job():
    text = "".join((ROOT / "docs" / file).read_text() for file in costs_kinds.QUERY_FILES)
    queries = re.findall(r"(?ms)^(?:SELECT|WITH) .*?;$", text)
    assert len(queries) == len([name for name in JOBS if name.startswith("SQL ")])


def cost(rows, cpu_s, requests=0, list_size=None):
    return Cost(rows, cpu_s, 0.002, requests, list_size)


@pytest.mark.parametrize(
    ("small", "large", "finding"),
    [
        (cost(500, 0.05, 5, 900), cost(5_000, 0.85, 50, 9_000), None),
        (cost(500, 0.05), cost(5_000, 5), "the cost per row grows 10.0 times"),
        (cost(1, 0.002), cost(1, 0.02), "the cost per row grows 10.0 times"),
        (cost(1, 0.0003), cost(1, 0.002), None),
        (cost(500, 1, 500), cost(5_000, 10, 5_000), "4,500 more rows need 4,500 more requests"),
        (cost(5, 1, 0, 2), cost(50, 1, 0, 2), "the job is wrong: its result grows 1.0 times"),
        (cost(1, 1), "status 503", "failed: status 503"),
    ],
    ids=["linear", "quadratic", "history", "noise", "request per row", "empty list", "error"],
)
def test_verdict(small, large, finding):
    _, findings = compare({"job": small}, {"job": large})
    assert (0 if finding is None else 1) == len(findings)
    assert all(text.startswith(f"job: {finding}") for text in findings)


def test_the_worst_growth_comes_first():
    small = dict.fromkeys("abc", cost(10, 1))
    lines, _ = compare(small, {"a": cost(100, 5), "b": cost(100, 120), "c": cost(100, 20)})
    assert ["12.0x", "2.0x", "0.5x"] == [line.split()[0] for line in lines[1:]]


@pytest.mark.thorough
def test_every_job_succeeds():
    (measured,) = costs.measure_all(costs.Shape.draw(0), [40], ["*"])
    assert len(JOBS) <= len(measured)
    assert {} == {name: error for name, error in measured.items() if isinstance(error, str)}
