"""Applies the house rules to every file: structure, purity, size and lock files.

Each rule is also tested with a planted violation. The dependency checks need the environment that
`./tools/dev test` creates.
"""

import importlib.metadata
import re
import sys
import tomllib
from collections.abc import Callable
from functools import cache

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from bitnexus.node import VERSION
from tests import house_rules
from tests.house_rules import ROOT, Source, files_under, ignored

TOP_LEVEL = frozenset(
    ".ci .git .gitattributes .github .gitignore ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md "
    "LICENSE README.md SECURITY.md cluster consensus docs node pyproject.toml requirements.lock "
    "storage tests tools".split()
)
"""The allowed entries of the root. Add a new entry here or to .gitignore."""

LOCKS = {
    "requirements.lock": ("dependencies", "build"),
    "tools/requirements-postgres.lock": ("postgres",),
    "tools/requirements-test.lock": ("test",),
    "tools/requirements-control.lock": ("control",),
}
"""Each lock file, and the requirement lists of pyproject.toml that it covers."""

CLIENT = "tools/client/pyproject.toml"

PLUGIN = "cluster/chaos/pytest_plugin.py"
"""The one file outside the tests that imports pytest."""

TEXT_SUFFIXES = frozenset({".py", ".md", ".sql", ".toml", ".js", ".css", ".html", ""})
RULES: list[Callable[[Source], list[str]]] = [
    house_rules.import_direction,
    house_rules.import_order,
    house_rules.old_names,
    house_rules.pure_core,
    house_rules.opening_docstring,
    house_rules.lengths,
    house_rules.broad_catches,
    house_rules.silent_path_checks,
    house_rules.own_connection_policy,
    house_rules.bare_suppressions,
    house_rules.spelled_alarm_codes,
    house_rules.writes_to_node,
]


def expect_none(breaches: list[str]) -> None:
    """Fail with the violations, one per line."""
    if breaches:
        pytest.fail("\n".join([f"{len(breaches)} in all", *breaches]), pytrace=False)


@cache
def sources() -> tuple[Source, ...]:
    """Every Python file of the project, the launcher included."""
    return tuple(
        Source(path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8"))
        for path in files_under(ROOT)
        if path.suffix == ".py" or path == ROOT / "tools" / "dev"
    )


@cache
def requirements(group: str) -> tuple[Requirement, ...]:
    """One list of requirements: the dependencies, the client's, an extra, or a group."""
    project, client = (
        tomllib.loads((ROOT / name).read_text()) for name in ("pyproject.toml", CLIENT)
    )
    lists = {
        "client": client["project"]["dependencies"],
        "dependencies": project["project"]["dependencies"],
        **project["project"]["optional-dependencies"],
        **project["dependency-groups"],
    }
    return tuple(Requirement(each) for each in lists[group])


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_every_file_keeps_the_rule(rule: Callable[[Source], list[str]]) -> None:
    expect_none([breach for source in sources() for breach in rule(source)])


def test_new_tests_import_no_other_test_file():
    planted = Source("tests/a.py", "from tests.node import test_a\nfrom tests.conftest import c")
    breaches = [
        source.at(each.line, "move what it imports from a test or a conftest to a support module")
        for source in (planted, *sources())
        for each in house_rules.imports_of(source, source.nodes)
        if re.match(r"tests\b.*\.(test_|conftest)", f"{each.module}.{each.name}")
    ]
    assert 2 == sum(one.startswith(planted.path) for one in breaches)
    expect_none(breaches[2:])


def test_no_circle_of_imports() -> None:
    expect_none(house_rules.import_circles(sources()))


def test_nothing_is_left_unfinished() -> None:
    """No file contains a marker for unfinished work."""
    texts = [path for path in files_under(ROOT) if path.suffix in TEXT_SUFFIXES]
    expect_none(
        [
            breach
            for path in texts
            for breach in house_rules.unfinished_work(
                path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8")
            )
        ]
    )


def test_root_has_only_expected_entries() -> None:
    """Every entry in the root is part of the project or is ignored."""
    unexpected = {entry.name for entry in ROOT.iterdir() if not ignored(entry.name)} - TOP_LEVEL
    expect_none([f"{name}: neither in TOP_LEVEL nor in .gitignore" for name in sorted(unexpected)])


@pytest.mark.parametrize("lock", LOCKS)
def test_a_lock_holds_versions_and_hashes_alone(lock: str) -> None:
    """Users choose their own index, so none is recorded. Every entry has a hash."""
    expect_none(house_rules.lock_breaches(lock, (ROOT / lock).read_text()))


@pytest.mark.parametrize("lock", LOCKS)
def test_lock_satisfies_pyproject(lock: str) -> None:
    """Every requirement is locked at an allowed version. If not, run `./tools/dev lock`."""
    pinned = dict(re.findall(r"(?m)^([A-Za-z0-9._-]+)==([^ ;]+)", (ROOT / lock).read_text()))
    expect_none(
        [
            f"{lock}: {wanted} is locked as {pinned.get(canonicalize_name(wanted.name))}"
            for group in LOCKS[lock]
            for wanted in requirements(group)
            if not wanted.specifier.contains(pinned.get(canonicalize_name(wanted.name), "0"))
        ]
    )


def test_the_version_is_the_same_everywhere() -> None:
    """Both distributions have the version that the program reports."""
    ledger, client = (
        tomllib.loads((ROOT / name).read_text())["project"] for name in ("pyproject.toml", CLIENT)
    )
    assert VERSION == ledger["version"] == client["version"]


def test_every_imported_library_is_a_requirement() -> None:
    """No file imports a library that is installed only as a transitive dependency."""
    known = importlib.metadata.packages_distributions()
    declared = {canonicalize_name(each.name) for each in requirements("dependencies")}
    for_tests = declared | {
        canonicalize_name(each.name)
        for group in ("test", "control", "build")
        for each in requirements(group)
    }
    breaches = []
    for source in sources():
        allowed = for_tests if source.layer in {"tests", "tools", "docs"} else declared
        if source.path == PLUGIN:  # only pytest loads this file
            allowed = declared | {canonicalize_name(each.name) for each in requirements("pytest")}
        if source.path == "node/client/tracing.py":  # only if the application has imported it
            allowed = declared | {"opentelemetry-api"}
        for each in house_rules.imports_of(source, source.nodes):
            top = each.module.split(".")[0]
            if top in sys.stdlib_module_names or top in {house_rules.PACKAGE, "tools", "tests"}:
                continue
            if source.layer == "docs" and (ROOT / source.path).with_stem(top).exists():
                continue  # an example imports another example
            if source.layer == "docs" and (ROOT / source.path).with_name(top).is_dir():
                continue  # an example's test imports the package next to it
            if source.layer == "docs" and f"/{top}/" in source.path and top not in known:
                continue  # an example imports its own package
            if not allowed.intersection(map(canonicalize_name, known.get(top, []))):
                breaches.append(source.at(each.line, f"{top} is not among the requirements"))
    expect_none(breaches)


PLANTED = [
    ("node/api/routes.py", "halt(f'CORRUPT: {error}')", "use AlarmCode.CORRUPT"),
    ("tools/a.py", "text.startswith('COPY')", "use AlarmCode.COPY"),
    (
        "node/api/routes.py",
        "import bitnexus.cluster.local.supervisor",
        "node/ may not import bitnexus.cluster.local.supervisor",
    ),
    ("storage/a.py", "def f():\n    from bitnexus.node import config", "import bitnexus.node"),
    ("cluster/a.py", "from tools.check import x", "cluster/ may not import tools.check"),
    ("consensus/a/b.py", "from ..storage import x", None),
    ("node/api/routes.py", "import tests.house_rules", "node/ may not import tests.house_rules"),
    ("storage/a.py", "from bitnexus import node", "storage/ may not import bitnexus"),
    (
        "node/api/routes.py",
        "from bitnexus.storage import chain\nfrom bitnexus import consensus",
        None,
    ),
    ("node/api/routes.py", "from node.client import x", "node.client is bitnexus.node.client"),
    ("node/api/routes.py", "from bitnexus.node.books import queries", None),
    (
        "node/api/routes.py",
        "from bitnexus.node.api.http import server",
        "may not import node.api.http",
    ),
    ("node/config.py", "def f():\n from bitnexus.node import keys", "may not import node.keys"),
    ("node/new/a.py", "", "add new to IMPORT_ORDER"),
    ("cluster/chaos/run.py", "import bitnexus.cluster.cli.app", "may not import cluster.cli"),
    ("cluster/chaos/a.py", "x = 1", "add a to IMPORT_ORDER"),
    (
        "cluster/chaos/checks/a.py",
        "from bitnexus.cluster.chaos.faults import nemesis",
        "may not import cluster.chaos.faults",
    ),
    (
        "node/api/access/a.py",
        "from bitnexus.node.api.handlers import context",
        "may not import node.api.handlers",
    ),
    ("cluster/cli/audits/a.py", "from ..start import up", "may not import cluster.cli.start"),
    ("consensus/a.py", "import time", "consensus/ may not import time"),
    ("consensus/a.py", "from os import path", "consensus/ may not import os"),
    ("consensus/a.py", "lazy import asyncio", "may not import asyncio"),
    ("consensus/a.py", "import random\nx = random.random()", "unseeded randomness: random.random"),
    ("consensus/a.py", "def f(random):\n    return random.getrandbits(9)", None),
    ("consensus/a.py", "from random import choice", "unseeded randomness: random.choice"),
    ("consensus/a.py", "from random import Random\nx = Random()", "Random() without a seed"),
    ("consensus/a.py", "from random import Random\nx = Random(7)", None),
    ("consensus/a.py", "import datetime\nx = datetime.datetime.now()", "datetime.datetime.now()"),
    ("consensus/a.py", "x = datetime.now(UTC)", "may not call datetime.now()"),
    ("consensus/a.py", "x = hash(y)", "may not call hash()"),
    ("consensus/a.py", "x = block.hash", None),
    ("consensus/a.py", "async def f(): pass", "may not be async"),
    ("node/api/routes.py", "import time\nx = open(y)", None),
    ("node/api/routes.py", "try: f()\nexcept Exception: pass", "catches Exception"),
    ("tests/a.py", "try: f()\nexcept (OSError, BaseException): pass", "BaseException"),
    ("node/api/routes.py", "try: f()\nexcept BaseException:\n    g()\n    raise", None),
    (
        "node/api/routes.py",
        "try: f()\nexcept Exception as e:\n    raise E from e",
        "catches Exception",
    ),
    ("node/testing/threads.py", "try: f()\nexcept Exception: pass", "catches Exception"),
    (
        "node/api/routes.py",
        "try: f()\nexcept Exception: self._outcome = error",
        "catches Exception",
    ),
    ("tests/a.py", "try: f()\nexcept: pass", "catches everything"),
    ("node/api/routes.py", "with contextlib.suppress(Exception): f()", "catches Exception"),
    ("node/api/routes.py", "try: f()\nexcept ExceptionGroup: pass", None),
    ("node/api/routes.py", "x = 1  # noqa: E501", "no reason beside `# noqa: E501`"),
    ("node/api/routes.py", "x = 1  # noqa", "no reason beside `# noqa`"),
    ("node/api/routes.py", "x = 1  # type: ignore[arg-type]", "no reason beside"),
    ("node/api/routes.py", "x = 1  # type: ignore[arg-type]  # its stub forgets bytes", None),
    ("node/api/routes.py", "x = 1  # noqa: S603, S607 - our own program", None),
    ("node/api/routes.py", "def f():\n" + "    x = 1\n" * 60, "f has 61 lines; at most 60"),
    ("node/api/routes.py", "def f():\n" + "    x = 1\n" * 59, None),
    ("tests/a.py", "def f():\n" + "    x = 1\n" * 60, None),
    ("node/api/routes.py", "x = file.exists()", "Path.exists hides errors"),
    ("node/api/routes.py", "x = exists(file)", None),
    ("cluster/relay/endpoint.py", "x = ssl.create_default_context()", "builds a TLS context"),
    ("cluster/relay/endpoint.py", "x = SSLContext(ssl.PROTOCOL_TLS_CLIENT)", "builds a TLS"),
    ("cluster/relay/endpoint.py", "x = httpx.AsyncClient(timeout=1)", "builds a TLS context"),
    ("cluster/relay/endpoint.py", "x = open_connection(host, ssl=True)", "builds a TLS context"),
    ("cluster/relay/endpoint.py", "x = httpx.AsyncClient(verify=public_context())", None),
    ("node/api/routes.py", "x = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)", None),
    ("node/api/routes.py", "x = asyncio.open_connection(host, port)", "opens a connection"),
    ("node/api/http/a.py", "self._node.access_digest = b''", "writes to the Node"),
    ("node/api/http/a.py", "node.arriving += 1", "writes to the Node"),
    ("node/api/http/a.py", "x, api.node.token_state.damage = 1, 2", "writes to the Node"),
    ("node/api/http/a.py", "del node.token_state.chain.live[x]", "writes to the Node"),
    ("node/process/run.py", "setattr(node, 'follows_copy', True)", "writes to the Node"),
    ("node/api/http/a.py", "self._node = node\nseen[node.name] = node.failed", None),
]


@pytest.mark.parametrize(("path", "code", "expected"), PLANTED)
def test_a_planted_breach_is_seen(path: str, code: str, expected: str | None) -> None:
    """Each rule reports what it forbids, and nothing else."""
    source = Source(path, f'"""About."""\n{code}\n')
    breaches = [breach for rule in RULES for breach in rule(source)]

    if expected is None:
        assert [] == breaches
    else:
        assert any(expected in breach for breach in breaches), breaches


def test_a_missing_docstring_is_seen() -> None:
    """An empty `__init__.py` also needs a docstring."""
    assert house_rules.opening_docstring(Source("node/__init__.py", "")) != []


@pytest.mark.parametrize("guard", ["", "lazy "], ids=["eager", "lazy"])
def test_a_planted_circle_is_seen(guard: str) -> None:
    """The whole cycle is reported, even if a lazy import closes it."""
    first = Source("node/a.py", "from bitnexus.node import b")
    assert [] == house_rules.import_circles([first, Source("node/b.py", "import bitnexus.node")])

    second = Source("node/b.py", f"{guard}import bitnexus.node.a")
    (breach,) = house_rules.import_circles([first, second])
    assert "node.a" in breach
    assert "node.b" in breach


def test_a_planted_mark_is_seen() -> None:
    mark = "TO" + "DO"

    assert [f"a.md:2: left unfinished: {mark}: more"] == house_rules.unfinished_work(
        "a.md", f"fine\n{mark}: more\n"
    )


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("a==1 \\\n    --hash=sha256:00", []),
        ("a==1 ; sys_platform == 'linux' \\\n    --hash=sha256:00\n    # via b", []),
        ("a==1", ["not pinned"]),
        ("a>=1 \\\n    --hash=sha256:00", ["not pinned"]),
        ("--index-url x\na==1 \\\n    --hash=sha256:00", ["an address", "not pinned"]),
        ("a @ file://x \\\n    --hash=sha256:00", ["an address", "not pinned"]),
    ],
)
def test_a_planted_address_in_a_lock_is_seen(line: str, expected: list[str]) -> None:
    """A lock with an address, or with an entry that is not pinned by a hash, is refused."""
    breaches = house_rules.lock_breaches("x.lock", f"# written by a tool\n{line}\n")

    assert len(expected) == len(breaches), breaches
    assert all(words in breach for words, breach in zip(expected, breaches, strict=True))
