"""Builds a copy of the TypeScript client, and runs programs with it."""

import asyncio
import os
import shutil
from functools import cache
from pathlib import Path

import pytest

from tests.house_rules import ROOT
from tests.programs import require_npm_packages

PACKAGE = Path("tools/client/typescript")


async def run(*command, cwd, **variables):
    process = await asyncio.create_subprocess_exec(
        *command,
        cwd=cwd,
        limit=1 << 20,
        env=os.environ | variables,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output = ""
    try:
        async for line in process.stdout:
            print(line.decode(), end="")  # noqa: T201 - pytest shows it, also after a timeout
            output += line.decode()
        await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
    assert 0 == process.returncode, output
    return output


def copy_package(target):
    ignored = shutil.ignore_patterns("node_modules", "dist", "*.tgz")
    return shutil.copytree(ROOT / PACKAGE, target, ignore=ignored)


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    """A copy of the package, with the client and its tests compiled."""
    return build_once(tmp_path_factory.getbasetemp() / "typescript")


@cache
def build_once(directory):
    modules = require_npm_packages("typescript", "@types/node", "standardwebhooks")
    package = copy_package(directory / "package")
    (package / "node_modules").symlink_to(modules)
    for project in (".", "test"):
        asyncio.run(run(modules / ".bin/tsc", "--strict", "--project", project, cwd=package))
    return package


def thorough(*values):
    return pytest.param(*values, marks=pytest.mark.thorough)
