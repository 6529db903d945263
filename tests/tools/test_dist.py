"""The wheels of a release, and the workflow that builds them."""

import platform
import re
import tarfile
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.house_rules import ROOT
from tests.programs import require_program
from tests.tools.environments import new_environment, pip
from tools import dist
from tools.manual import copy_tracked_files
from tools.packages import LAYERS, pay_with_c_library, run


@pytest.fixture(scope="module")
def built(tmp_path_factory):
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
def test_each_wheel_has_one_library_for_its_processor(built, processor, elf_machine):
    (wheel,) = built.glob(f"*-py3-none-manylinux_2_17_{processor}.whl")
    with ZipFile(wheel) as archive:
        libraries = [name for name in archive.namelist() if name.endswith(".so")]
        assert ["bitnexus/consensus/_compiled.so"] == libraries
        assert elf_machine == archive.read(libraries[0])[18]


def test_keys_below_docs_are_not_packaged(built):
    with tarfile.open(*built.glob("bitnexus_ledger-*.tar.gz")) as archive:
        assert [] == [name for name in archive.getnames() if name.endswith(".key")]


@pytest.mark.cluster
def test_the_wheel_pays_with_its_c_library(programs, tmp_path):
    assert "posted with the C library" in pay_with_c_library(programs, tmp_path)


def test_help_names_a_directory_with_every_page_that_the_source_cites(programs, tmp_path):
    shown = run(programs / "bitnexus", "--help", directory=tmp_path)
    manual = Path(re.search("The manual, .* is in (.+)", shown)[1])
    assert manual.is_relative_to(programs.parent)
    search = ("git", "grep", "-ohE", r"docs/[a-z/-]+\.md", *LAYERS, ":!*.md")
    cited = run(*search, directory=ROOT).split()
    assert "docs/forced-recovery.md" in cited
    assert [] == [page for page in cited if not (manual.parent / page).is_file()]


def test_the_workflow_passes_actionlint():
    assert "" == run(require_program("actionlint"), ".github/workflows/ci.yml", directory=ROOT)
