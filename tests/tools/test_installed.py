"""The ledger's wheel, installed outside the checkout, with pytest's plugin autoloading on.

The environment links to the libraries of this one, so nothing is downloaded.
`./tools/dev check packages` tests the other installers and forms.
"""

import sys
import tomllib
from zipfile import ZipFile

import pytest

from tests.house_rules import ROOT
from tests.programs import require_commit
from tests.tools.environments import new_environment, pip
from tools.packages import CLIENT, LAYERS, run, smoke_test

UNRELATED_SUITE = """
import pytest

@pytest.fixture
def ledger_cluster():
    return "a fixture of the application"

def test_it(ledger_cluster, pytestconfig):
    assert 3 == pytestconfig.getoption("--ledger-nodes")
"""
CLIENT_LIBRARIES = ("aiohappyeyeballs", "msgspec", "nacl", "_cffi")
CLIENT_ALONE = """
import importlib, pkgutil, bitnexus, bitnexus.node.client as client
from bitnexus import *
for module in pkgutil.walk_packages(client.__path__, f"{client.__name__}."):
    importlib.import_module(module.name)
help(bitnexus)
try:
    bitnexus.Node
except ImportError as error:
    print(error)
"""
PYTEST_AFTER_IMPORT = "import bitnexus, pytest; raise SystemExit(pytest.main(['-W', 'error']))"


def build_and_install(programs, project, output):
    """Build from a copy whose links are text files, as in a ZIP archive or on Windows."""
    require_commit("HEAD")
    source = output.with_name("source")
    files = run("git", "ls-files", ":!tests", ":!docs", directory=ROOT).splitlines()
    for name in files:
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        file = ROOT / name
        (source / name).write_bytes(
            bytes(file.readlink()) if file.is_symlink() else file.read_bytes()
        )
    build = f"from setuptools import build_meta; build_meta.build_wheel({str(output)!r})"
    run(sys.executable, "-c", build, directory=source / project)
    pip(programs, "install", "--no-deps", "--no-compile", *output.glob("*.whl"))


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    directory = tmp_path_factory.mktemp("installed")
    programs = new_environment(directory)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CFLAGS", "-fsyntax-only")  # skips the optional library for storage faults
        for name in ("PYTHONPATH", "PYTEST_ADDOPTS", "PYTEST_DISABLE_PLUGIN_AUTOLOAD"):
            patch.delenv(name, raising=False)
        build_and_install(programs, ".", directory / "wheel")
        yield programs


def test_unrelated_pytest_suite_passes_with_warnings_as_errors(programs, tmp_path):
    (tmp_path / "test_it.py").write_text(UNRELATED_SUITE)
    for command in (("-m", "pytest", "-W", "error"), ("-c", PYTEST_AFTER_IMPORT)):
        assert "1 passed" in run(programs / "python", *command, directory=tmp_path)


def test_wheel_has_each_source_file_once_and_no_development_files(programs):
    (wheel,) = programs.parents[1].glob("wheel/*.whl")
    sources = run("git", "ls-files", *LAYERS, "tools/src/*.*", ":!*.md", directory=ROOT).split()
    expected = {
        name.removeprefix("tools/src/") if name.startswith("tools/") else f"bitnexus/{name}"
        for name in sources
    }
    with ZipFile(wheel) as archive:
        code = {name for name in archive.namelist() if ".data/data/share/doc/" not in name}
    assert expected == {name for name in code if ".dist-info/" not in name}


def test_ledger_requires_the_libraries_of_the_client_but_not_the_client():
    ledger, client = (
        tomllib.loads((directory / "pyproject.toml").read_text(encoding="utf-8"))["project"]
        for directory in (ROOT, ROOT / CLIENT)
    )
    assert set(client["dependencies"]) <= set(ledger["dependencies"])
    assert not [each for each in ledger["dependencies"] if client["name"] in each]


def test_light_client_needs_only_its_own_libraries(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    programs = new_environment(tmp_path)
    build_and_install(programs, CLIENT, tmp_path / "wheel")
    for library in tmp_path.glob("environment/lib/python*/site-packages/*"):
        if library.is_symlink() and not library.name.startswith(CLIENT_LIBRARIES):
            library.unlink()
    manual = run(programs / "python", "-c", CLIENT_ALONE, directory=tmp_path)
    assert "class Ledger(" in manual
    assert "class Node(" not in manual
    assert "Node is part of bitnexus-ledger, and only" in manual


@pytest.mark.thorough
def test_ledger_works_alone_and_is_repaired_after_the_client_is_uninstalled(programs, tmp_path):
    assert 1 == smoke_test(programs, tmp_path)
    build_and_install(programs, CLIENT, tmp_path / "wheel")
    pip(programs, "uninstall", "--yes", "bitnexus-ledger-client")
    (wheel,) = programs.parents[1].glob("wheel/*.whl")
    pip(programs, "install", "--force-reinstall", "--no-deps", "--no-compile", wheel)
    assert 2 == smoke_test(programs, tmp_path)
