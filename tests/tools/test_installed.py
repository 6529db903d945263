"""The ledger's wheel, installed outside the checkout, with pytest's plugin autoloading on.

The environment links to the libraries of this one, so nothing is downloaded.
`./tools/dev check packages` tests the other installers and forms.
"""

import importlib.metadata
import os
import sys
import sysconfig
import venv
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.house_rules import ROOT
from tools.packages import CLIENT, run, smoke_test

BUILD = """
import sys
sys.path.insert(0, sys.argv[1])
import build_backend
build_backend.build_wheel(wheel_directory=sys.argv[2], config_settings={}, metadata_directory=None)
"""
UNRELATED_SUITE = """
import pytest

@pytest.fixture
def ledger_cluster():
    return "a fixture of the application"

def test_it(ledger_cluster, pytestconfig):
    assert 3 == pytestconfig.getoption("--ledger-nodes")
"""
PYTEST_AFTER_IMPORT = "import bitnexus, pytest; raise SystemExit(pytest.main(['-W', 'error']))"


def link_libraries(site_packages):
    """Link all libraries except ours. Another pytest plugin would hide the assertion warning."""
    plugins = {each.dist.name for each in importlib.metadata.entry_points(group="pytest11")}
    hidden = tuple(f"{name.replace('-', '_')}-" for name in plugins)
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if not entry.name.startswith((*hidden, "__")) and "bitnexus" not in entry.name:
            (site_packages / entry.name).symlink_to(entry)


def new_environment(directory):
    venv.create(directory / "environment", symlinks=True)
    link_libraries(*directory.glob("environment/lib/python*/site-packages"))
    return directory / "environment" / "bin"


def pip(programs, *arguments):
    run(programs / "python", "-m", "pip", "--quiet", *arguments, directory=programs)


def build_and_install(programs, project, output):
    run(
        sys.executable,
        "-c",
        BUILD,
        ROOT / CLIENT,
        os.path.relpath(output, project),
        directory=project,
    )
    pip(programs, "install", "--no-deps", "--no-compile", *output.glob("*.whl"))


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    directory = tmp_path_factory.mktemp("installed")
    programs = new_environment(directory)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CFLAGS", "-fsyntax-only")  # skips the optional compiled part, which is slow
        for name in ("PYTHONPATH", "PYTEST_ADDOPTS", "PYTEST_DISABLE_PLUGIN_AUTOLOAD"):
            patch.delenv(name, raising=False)
        build_and_install(programs, ROOT, directory / "wheel")
        yield programs


def test_unrelated_pytest_suite_passes_with_warnings_as_errors(programs, tmp_path):
    (tmp_path / "test_it.py").write_text(UNRELATED_SUITE)
    for command in (("-m", "pytest", "-W", "error"), ("-c", PYTEST_AFTER_IMPORT)):
        assert "1 passed" in run(programs / "python", *command, directory=tmp_path)


def test_wheel_holds_one_copy_of_the_client(programs):
    (wheel,) = programs.parents[1].glob("wheel/*.whl")
    with ZipFile(wheel) as archive:
        copies = [name for name in archive.namelist() if name.endswith("client/blocking.py")]
    assert ["bitnexus/node/client/blocking.py"] == copies


def test_light_client_supports_help_and_star_import(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    programs = new_environment(tmp_path)
    build_and_install(programs, ROOT / CLIENT, tmp_path / "wheel")
    program = "import bitnexus; from bitnexus import *; Ledger, ConflictError; help(bitnexus)"
    manual = run(programs / "python", "-c", program, directory=tmp_path)
    assert "class Ledger(" in manual
    assert "class Node(" not in manual


@pytest.mark.cluster
@pytest.mark.thorough
def test_ledger_works_alone_and_is_repaired_after_the_client_is_uninstalled(programs, tmp_path):
    assert 1 == smoke_test(programs, tmp_path)
    build_and_install(programs, ROOT / CLIENT, tmp_path / "wheel")
    pip(programs, "uninstall", "--yes", "bitnexus-ledger-client")
    (wheel,) = programs.parents[1].glob("wheel/*.whl")
    pip(programs, "install", "--force-reinstall", "--no-deps", "--no-compile", wheel)
    assert 2 == smoke_test(programs, tmp_path)
