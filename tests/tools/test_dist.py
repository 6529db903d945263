"""The wheels of a release, and the workflow that builds them."""

import json
import platform
import re
import tarfile
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.house_rules import ROOT
from tests.programs import require_commit, require_program
from tests.tools.environments import new_environment, pip
from tools import dist
from tools.manual import copy_tracked_files
from tools.packages import LAYERS, run

STORAGE_FAULTS = """
name = "disk"
story = "A sync fails, and then the power."
nodes = 1
duration_s = 3
quiet_s = 1
postgres = false
workload = [{kind = "registers", clients = 1}]
fault = [{kind = "failed-sync", at_s = 1, for_s = 0.2}, {kind = "power-cut", at_s = 2.5, for_s = 0}]
"""


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    require_commit("HEAD")
    for processor in dist.PROCESSORS:
        require_program(f"{processor}-linux-gnu-gcc")
    directory = tmp_path_factory.mktemp("dist")
    source = copy_tracked_files(directory / "source")
    (source / "docs/deploy/ledger").mkdir()
    (source / "docs/deploy/ledger/ca.key").write_text("as make-ledger.sh writes it")
    dist.build_python_packages(source, directory / "dist")
    return directory / "dist"


@pytest.fixture(scope="module")
def programs(built):
    programs = new_environment(built.parent)
    pip(programs, "install", "--no-deps", "--no-compile", *built.glob(f"*{platform.machine()}.whl"))
    return programs


@pytest.mark.parametrize(("processor", "elf_machine"), [("x86_64", 62), ("aarch64", 183)])
def test_each_wheel_has_the_library_for_its_processor(built, processor, elf_machine):
    (wheel,) = built.glob(f"*-py3-none-manylinux_2_17_{processor}.whl")
    with ZipFile(wheel) as archive:
        libraries = [name for name in archive.namelist() if name.endswith(".so")]
        assert ["bitnexus/cluster/chaos/sites/_disk.so"] == libraries
        assert {elf_machine} == {archive.read(library)[18] for library in libraries}


def test_keys_below_docs_are_not_packaged(built):
    with tarfile.open(*built.glob("bitnexus_ledger-*.tar.gz")) as archive:
        assert [] == [name for name in archive.getnames() if name.endswith(".key")]


def test_the_wheel_injects_storage_faults(programs, tmp_path):
    (tmp_path / "disk.toml").write_text(STORAGE_FAULTS)
    command = (programs / "bitnexus", "chaos", "run", "disk.toml", "--json")
    effects = json.loads(run(*command, directory=tmp_path))["verdict"]["effects"]
    assert 1 == effects["failed-sync"]["effect"]["syncs_failed"]
    assert 1 == effects["power-cut"]["effect"]["nodes_killed"]


def test_help_names_a_directory_with_every_page_that_the_source_cites(programs, tmp_path):
    shown = run(programs / "bitnexus", "--help", directory=tmp_path)
    manual = Path(re.search("The manual, .* is in (.+)", shown)[1])
    assert manual.is_relative_to(programs.parent)
    search = ("git", "grep", "-ohE", r"docs/[a-z/-]+\.md", *LAYERS, ":!*.md")
    cited = run(*search, directory=ROOT).split()
    assert "docs/operate/forced-recovery.md" in cited
    assert [] == [page for page in cited if not (manual.parent / page).is_file()]


@pytest.mark.parametrize("name", ["ci.yml", "nightly.yml"])
def test_the_workflow_passes_actionlint(name):
    assert "" == run(require_program("actionlint"), f".github/workflows/{name}", directory=ROOT)
