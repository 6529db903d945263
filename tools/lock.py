"""Writes the lock files from the requirements in pyproject.toml: `./tools/dev lock [--upgrade]`.

It needs `uv` on PATH, to resolve for all platforms at once. A lock file contains names, versions,
markers and hashes but no index URL, so it works with any package index.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
OLDEST_PYTHON: Final = "3.15"
RUNTIME: Final = "requirements.lock"

RECIPES: Final[dict[str, tuple[str, ...]]] = {
    RUNTIME: ("pyproject.toml", "--group", "build"),
    "tools/requirements-postgres.lock": ("--group", "postgres", "--constraints", RUNTIME),
    "tools/requirements-test.lock": ("--group", "test", "--constraints", RUNTIME),
    "tools/requirements-control.lock": ("--group", "control", "--no-deps"),
}
"""The inputs of each lock file. The runtime lock constrains the PostgreSQL and test locks."""


def lock_command(uv: str, *, lock: str, cache: Path, upgrade: bool) -> list[str]:
    """Return the command that writes one lock file. Locked versions change only with `upgrade`."""
    command = [uv, "pip", "compile", *RECIPES[lock], "--quiet", "--universal", "--generate-hashes"]
    command += ["--python-version", OLDEST_PYTHON, "--custom-compile-command", "./tools/dev lock"]
    command += ["--no-emit-index-url", "--no-emit-find-links", "--no-emit-build-options"]
    command += ["--cache-dir", str(cache), "--output-file", lock]
    return command + ["--upgrade"] * upgrade


def main() -> None:
    """Write all lock files. Exit with a message if `uv` is missing or resolution fails."""
    uv = shutil.which("uv")
    if uv is None:
        sys.exit("tools/dev: lock needs `uv` on PATH (it resolves for every platform at once)")
    upgrade = "--upgrade" in sys.argv[1:]
    with tempfile.TemporaryDirectory() as cache:
        for lock in RECIPES:
            command = lock_command(uv, lock=lock, cache=Path(cache), upgrade=upgrade)
            if subprocess.run(command, cwd=ROOT, check=False).returncode:
                sys.exit(f"tools/dev: {lock} was not written; see the error above")
            print(f"{lock} is up to date")


if __name__ == "__main__":
    main()
