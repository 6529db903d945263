"""Divides the tests into suites for `./tools/dev test --all`, and lists the two smaller tiers.

`tests/conftest.py` gives each test the marker of its suite, so every test is in exactly one suite.
"""

from pathlib import Path, PurePosixPath
from typing import Final

REALTIME: Final = "realtime"
"""Tests that depend on timeouts, and therefore need normal priority."""
BACKGROUND: Final = "background"
"""Tests whose results are the same on a slow machine."""
COVERED: Final = "covered"
"""Tests that measure the coverage of `consensus/`."""
BROWSER: Final = "browser"
"""Tests that keep one cluster running until their process ends."""

SEARCHES: Final = (
    "tests/consensus/accounts/test_format_2.py",
    *(f"tests/consensus/test_raft_{name}.py" for name in ("disks", "idle", "saving", "topologies")),
)
"""Randomized tests of `consensus/` that add no coverage and run three times slower under it."""
SUITES: Final = {
    "tests": REALTIME,
    # The fault generator gives each attempt of these clients only 0.4 s.
    "tests/tools/test_elixir_client.py": REALTIME,
    "tests/tools/test_typescript_client.py": REALTIME,
    "tests/cluster/simulation": BACKGROUND,
    **dict.fromkeys(SEARCHES, BACKGROUND),
    "tests/tools": BACKGROUND,
    "tests/storage": BACKGROUND,
    "tests/node/recovery/disk_faults": BACKGROUND,
    "tests/control/test_raftos_simulated.py": BACKGROUND,
    "tests/test_house.py": BACKGROUND,
    "tests/cluster/bench": BACKGROUND,
    "tests/cluster/offline": BACKGROUND,
    "tests/cluster/cli": BACKGROUND,
    "tests/cluster/bookkeeping": BACKGROUND,
    "tests/cluster/checker": BACKGROUND,
    "tests/node/member": BACKGROUND,
    "tests/node/protocol": BACKGROUND,
    "tests/consensus": COVERED,
    "tests/node/member/test_replica_accounts.py": COVERED,  # needs whole replicas
    "tests/browser": BROWSER,
}
"""The suite of each path. A suite runs its paths in this order, so the longest files come first."""

VIEW_TWINS: Final = (
    "tests/storage/postgres/test_entries_page.py",
    "tests/storage/postgres/test_view_twins.py",
)
"""Compare the functions of `node/books/account_views.py` with their twins in SQL."""
OTHER_TWINS: Final = (
    "tests/cluster/offline/test_copies_of_authors.py::test_postgres_returns_each_author",
    "tests/storage/postgres/test_search_sql.py::test_id_to_uuid_equals_the_python_function",
)
"""The remaining comparisons of twins that the default tests do not reach through a directory."""
_STORAGE: Final = Path(__file__).resolve().parents[1] / "tests/storage"
_BOTH_TIERS: Final = (
    "tests/cluster/test_failover_real.py",
    "tests/stored_data/test_releases.py::test_a_node_without_its_index_repeats_every_response",
    "tests/test_house.py",
    *(f"tests/docs/test_{name}.py" for name in ("formats", "links", "reference")),
    *(f"tests/node/api/test_api_{name}.py" for name in ("accounts", "operations", "proofs")),
    *(f"tests/node/client/test_client_{name}.py" for name in ("payments", "retries")),
    "tests/node/api/test_read_sweep.py",
    *VIEW_TWINS,
)
QUICK_TIER: Final = (
    *_BOTH_TIERS,
    "tests/node/member/test_replica.py",
    "tests/node/testing/test_memory_ledger.py",
    *(f"tests/consensus/accounts/test_{name}.py" for name in ("blocks", "payment_rules", "rules")),
    *(f"tests/consensus/test_raft_{name}.py" for name in ("election", "paper", "replication")),
    *(f"tests/consensus/test_{name}.py" for name in ("block", "membership", "merkle", "vectors")),
    "tests/storage/chain/test_chain_contract.py",
    "tests/storage/index/test_index.py",
)
"""These must take under two minutes on two cores, with only the README's prerequisites."""
DEFAULT_TIER: Final = (
    "tests/cluster/test_first_payments_real.py",
    "tests/cluster/chaos/test_chaos_run.py::test_short_mixed_run_breaks_no_rule",
    "tests/cluster/simulation/test_idle.py",
    *_BOTH_TIERS,
    *OTHER_TWINS,
    *(f"tests/storage/postgres/test_checkpoint{name}.py" for name in ("", "_accounts", "_views")),
    *(f"tests/node/api/test_api_{name}.py" for name in ("authors", "tokens")),
    "tests/node/member",
    "tests/node/testing",
    "tests/consensus",
    *(f"--ignore={path}" for path in SEARCHES),
    # With `tests/storage` and `--ignore`, pytest would also drop the listed tests of PostgreSQL.
    *(
        f"tests/storage/{path.name}"
        for path in sorted(_STORAGE.iterdir())
        if path.name != "postgres" and (path.match("test_*.py") or any(path.glob("test_*.py")))
    ),
)
"""These must take under five minutes on two cores, with only the README's prerequisites."""


def suite_of(file: str) -> str:
    """Return the suite of a test file, which is that of its longest listed path."""
    path = PurePosixPath(file)
    listed = (SUITES[str(place)] for place in (path, *path.parents) if str(place) in SUITES)
    return next(listed, REALTIME)


def selection(suite: str) -> tuple[str, ...]:
    """Return the arguments with which pytest runs a suite, and collects few other tests."""
    own = [path for path, marker in SUITES.items() if marker == suite]
    ignored = [
        f"--ignore={path}"
        for path in SUITES
        if not any(PurePosixPath(kept).is_relative_to(path) for kept in own)
    ]
    return ("-m", suite, *own, *ignored)
