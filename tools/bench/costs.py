"""Times each route, command and client method at two sizes, and fails if a cost outgrows its job.

Usage: `python -m tools.bench.costs [--seed N] [--rows N] [--only PATTERN...]`.
"""

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, chdir
from fnmatch import fnmatchcase
from itertools import product
from typing import Final, NamedTuple

from bitnexus import LedgerClientError
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.output import print_line, print_lines
from tools.bench.costs_jobs import ACCOUNTS, SECTIONS, Section, Size
from tools.bench.costs_kinds import Job
from tools.bench.costs_site import FEW, FEW_ROWS, MANY, Shape, Tenant, running_site
from tools.public_api import all_commands

FACTOR: Final = 10
MAX_GROWTH: Final = 2.5
"""The limit on the growth of the cost per row. Equal work varies by up to 1.7 times."""
MIN_ROWS_PER_REQUEST: Final = 20
_ROW: Final = "{:>7}{:>11}{:>11}{:>9}{:>10}  {}"


class Cost(NamedTuple):
    """One job on one ledger. `cpu_s` covers the client, all nodes and PostgreSQL."""

    rows: int
    cpu_s: float
    noise_s: float
    """The CPU time that background work can add to the measurement."""
    requests: int
    list_size: int | None
    """The size of the result, if it must be proportional to `rows`."""

    @property
    def row_us(self) -> float:
        return 1e6 * self.cpu_s / self.rows


type Costs = dict[str, Cost | str]
"""The cost of each job, or its error."""


def main(arguments: Sequence[str]) -> int:
    """Print the costs, worst first, and then the findings. Return 1 if there is a finding."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, default=0, help="determines the shape of the data")
    parser.add_argument("--rows", type=int, default=300, help="the smaller of the two sizes")
    parser.add_argument("--only", nargs="+", default=["*"], metavar="PATTERN", help="job names")
    options = parser.parse_args(arguments)
    if options.rows < FEW_ROWS:
        parser.error(f"--rows must be at least {FEW_ROWS}")
    for pattern in options.only:
        if not any(_matches(job, [pattern]) for section in SECTIONS for job in section.jobs):
            parser.error(f"no job matches {pattern!r}. tools/bench/costs_jobs.py lists the jobs")
    shape = Shape.draw(options.seed)
    print_line(str(shape))
    list(all_commands())  # imports the commands, so that no job pays for that
    small, large = measure_all(shape, [options.rows, FACTOR * options.rows], options.only)
    lines, findings = compare(small, large)
    print_lines([*lines, "", *(findings or ["No cost grows faster than its job."])])
    return int(bool(findings))


def compare(small: Costs, large: Costs) -> tuple[list[str], list[str]]:
    """Return the table and the findings."""
    rows, findings = [], []
    for name, after in large.items():
        before = small[name]
        if isinstance(before, str) or isinstance(after, str):
            findings.append(f"{name}: failed: {before if isinstance(before, str) else after}")
            continue
        findings += [f"{name}: {text}" for text in _faults(before, after)]
        growth = after.row_us / before.row_us
        costs = f"{before.row_us:,.0f}", f"{after.row_us:,.0f}", f"{after.rows:,}"
        rows.append((growth, _ROW.format(f"{growth:.1f}x", *costs, after.requests or "", name)))
    header = _ROW.format("growth", "µs per row", "when large", "rows", "requests", "job")
    return [header, *(line for _, line in sorted(rows, reverse=True))], findings


def _faults(small: Cost, large: Cost) -> Iterator[str]:
    scale = large.rows / small.rows
    if large.cpu_s > MAX_GROWTH * scale * small.cpu_s + large.noise_s:
        yield f"the cost per row grows {large.row_us / small.row_us:.1f} times"
    more_rows, more_requests = large.rows - small.rows, large.requests - small.requests
    if more_requests > 10 + more_rows / MIN_ROWS_PER_REQUEST:
        yield f"{more_rows:,} more rows need {more_requests:,} more requests"
    if small.list_size and large.list_size:
        ratio = large.list_size / small.list_size
        if not scale / 2 < ratio < scale * 2:
            yield f"the job is wrong: its result grows {ratio:.1f} times instead of {scale:.0f}"


def measure_all(shape: Shape, sizes: Sequence[int], patterns: Sequence[str]) -> list[Costs]:
    """Run the setup and the selected jobs on one new ledger for each size.

    The ledgers take turns with each job, because the machine's speed drifts.
    """
    costs: list[Costs] = [{} for _ in sizes]
    with ExitStack() as stack:
        sites = [stack.enter_context(running_site(shape, rows)) for rows in sizes]
        for site, name, job in product(sites, (FEW, MANY), ACCOUNTS):
            job.prepare(Tenant(site, name, 1))()
        for site in sites:
            site.calibrate()
        for section in SECTIONS:
            jobs = [job for job in section.jobs if section.is_setup or _matches(job, patterns)]
            for size in section.sizes if jobs else ():
                print_line(f"Running {section.title} [{size.label}]")
                tenants = [Tenant(site, size.tenant, size.rows(site)) for site in sites]
                for job, (tenant, own) in product(jobs, zip(tenants, costs, strict=True)):
                    try:
                        with chdir(tenant.site.home):
                            own[f"{job.name} [{size.label}]"] = _measure(section, size, job, tenant)
                    except (BenchError, LedgerClientError) as error:
                        if section.is_setup:
                            raise
                        own[f"{job.name} [{size.label}]"] = str(error)
                for site in sites if section.writes else ():
                    site.wait_until_idle()
    return costs


def _matches(job: Job, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(job.name, pattern) for pattern in patterns)


def _measure(section: Section, size: Size, job: Job, tenant: Tenant) -> Cost:
    """Return the fastest run of a job. A large write includes its indexing and its copy."""
    site, times_s = tenant.site, []
    runs = 1 if size.grows or (section.writes and tenant.rows > 1) else 3
    requests = -site.requests() if size.grows else 0
    result = None
    for _ in range(runs):
        run = job.prepare(tenant)
        others_s, own_s = site.cpu_s(), time.process_time()
        result = run()
        own_s = time.process_time() - own_s
        if waits := section.writes and size.grows:
            site.wait_for_copies()
        used_s = own_s + site.cpu_s() - others_s
        # The wait's cost varies, so at least half of the measured time counts.
        times_s.append(max(used_s - site.wait_s, used_s / 2) if waits else used_s)
    return Cost(
        rows=tenant.rows,
        cpu_s=min(times_s),
        noise_s=0.002 if runs > 1 else 0.1,
        requests=requests + site.requests() if size.grows else 0,
        list_size=len(repr(result)) if section.lists else None,
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
