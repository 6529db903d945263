"""Build backend for both distributions: arranges their files, then delegates to setuptools.

The top-level directories of the repository are installed inside the package `bitnexus`.
`bitnexus-ledger` contains all files. `bitnexus-ledger-client` is a subset: the modules that the
client imports, found by following its imports. The backend copies the files to a temporary
directory in their installed layout. It follows symbolic links by name, because some archives turn
them into text files. An sdist is that directory, and needs only setuptools.

An editable installation adds `tools/src` to the path, whose symbolic links point to the top-level
directories. PEP 517 and PEP 660 define the names of the hooks and of their parameters.
"""

from __future__ import annotations

import ast
import contextlib
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

if sys.version_info < (3, 11):  # noqa: UP036 - pip runs this file on any Python
    sys.exit(f"BitNexus Ledger needs Python 3.11 or later, and this is {sys.version.split()[0]}")

from setuptools import build_meta

if TYPE_CHECKING:
    from collections.abc import Iterator

    Settings = dict[str, str | list[str]] | None

ROOT = Path(__file__).resolve().parents[2]
CLIENT = ROOT / "tools" / "client"
SOURCE = ROOT / "tools" / "src"
PACKAGE = "bitnexus"
LAYERS = ("consensus", "storage", "node", "cluster")
ENTRIES = ("bitnexus", "bitnexus.old_names", "bitnexus.node.client.blocking")
"""The client distribution contains these modules and everything they import."""
LEFT_OUT = shutil.ignore_patterns("__pycache__", "*.md", "results", "*.so")


def build_wheel(
    wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None
) -> str:
    """Build a wheel. Its metadata is generated again, with the same result."""
    del metadata_directory
    with laid_out(wheel_directory) as output:
        return str(build_meta.build_wheel(output, config_settings))


def build_sdist(sdist_directory: str, config_settings: Settings = None) -> str:
    with laid_out(sdist_directory) as output:
        return str(build_meta.build_sdist(output, config_settings))


def prepare_metadata_for_build_wheel(
    metadata_directory: str, config_settings: Settings = None
) -> str:
    with laid_out(metadata_directory) as output:
        return str(build_meta.prepare_metadata_for_build_wheel(output, config_settings))


def build_editable(
    wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None
) -> str:
    """Build a wheel that points to the files of the checkout."""
    make_links()
    return str(build_meta.build_editable(wheel_directory, config_settings, metadata_directory))


def prepare_metadata_for_build_editable(
    metadata_directory: str, config_settings: Settings = None
) -> str:
    make_links()
    return str(build_meta.prepare_metadata_for_build_editable(metadata_directory, config_settings))


def make_links() -> None:
    """Restore the symbolic links if unpacking an archive turned them into regular files."""
    links = {SOURCE / PACKAGE / layer: f"../../../{layer}" for layer in LAYERS}
    for link, target in {**links, CLIENT / "src": "../src"}.items():
        if not link.is_dir():
            link.unlink(missing_ok=True)
            link.symlink_to(target)


@contextlib.contextmanager
def laid_out(output: str) -> Iterator[str]:
    """Change to a temporary directory with one distribution's files in their installed layout.

    Yields `output` as an absolute path.
    """
    project = Path.cwd()
    is_client = project.resolve() == CLIENT
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        source = directory / ("src" if is_client else SOURCE.relative_to(ROOT))
        copy_package(source)
        if is_client:
            keep_only_client(source)
        for each in (project / "README.md", ROOT / "LICENSE"):
            shutil.copy(each, directory)
        settings = (project / "pyproject.toml").read_text(encoding="utf-8")
        (directory / "pyproject.toml").write_text(with_setuptools(settings), encoding="utf-8")
        os.chdir(directory)
        try:
            yield str(project / output)
        finally:
            os.chdir(project)


def copy_package(target: Path) -> None:
    links = shutil.ignore_patterns(*LAYERS)
    for entry in SOURCE.iterdir():
        if entry.is_dir():
            ignored = links if entry.name == PACKAGE else LEFT_OUT
            shutil.copytree(entry, target / entry.name, ignore=ignored)
    shutil.rmtree(target / PACKAGE / "__pycache__", ignore_errors=True)
    for layer in LAYERS:
        shutil.copytree(ROOT / layer, target / PACKAGE / layer, ignore=LEFT_OUT)


def keep_only_client(source: Path) -> None:
    """Remove every file that is not part of the client."""
    for path in {path for path in source.rglob("*") if path.is_file()} - client_files(source):
        path.unlink()
    for directory in sorted((path for path in source.rglob("*") if path.is_dir()), reverse=True):
        with contextlib.suppress(OSError):  # not empty
            directory.rmdir()


def client_files(source: Path) -> set[Path]:
    """Return the client's files: its modules, their old names, and its files of 0.2.0."""
    found = {source / PACKAGE / "py.typed"}
    waiting = list(ENTRIES)
    while waiting:
        module = waiting.pop()
        path = file_of(source, module)
        if path is None or path in found:
            continue
        found.add(path)
        waiting += [module.rpartition(".")[0], *imported(ast.parse(path.read_text("utf-8")))]
    found |= {path for path in source.glob("node/*.py") if led_to(source, path) in found}
    released = (CLIENT / "files-0.2.0.txt").read_text(encoding="utf-8").splitlines()
    return found | {source / name for name in released if (source / name).is_file()}


def led_to(source: Path, old: Path) -> Path | None:
    named = re.search(r'lead\(__name__, "([\w.]+)"\)', old.read_text("utf-8"))
    return file_of(source, named[1]) if named else None


def file_of(source: Path, module: str) -> Path | None:
    """Return the source file of a module, or None if it is not part of this project."""
    if not module:
        return None
    path = source.joinpath(*module.split("."))
    return next(
        (each for each in (path / "__init__.py", path.with_suffix(".py")) if each.is_file()), None
    )


def imported(node: ast.AST) -> Iterator[str]:
    """Yield every imported name that may be a module, except under `if TYPE_CHECKING`."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Import):
            yield from (alias.name for alias in child.names)
        elif isinstance(child, ast.ImportFrom) and child.module is not None:
            yield child.module
            yield from (f"{child.module}.{alias.name}" for alias in child.names)
        elif isinstance(child, ast.If) and "TYPE_CHECKING" in ast.unparse(child.test):
            for each in child.orelse:
                yield from imported(each)
        else:
            yield from imported(child)


def with_setuptools(settings: str) -> str:
    """Return a pyproject.toml that uses plain setuptools instead of this backend."""
    plain = 'build-backend = "setuptools.build_meta"\n'
    return re.sub(r"(?m)^build-backend = .*\n(^backend-path = .*\n)?", plain, settings)
