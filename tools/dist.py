"""Builds the files of a release in `dist/`: `./tools/dev dist`. It publishes nothing.

The library for storage faults uses no Python header, so a wheel serves every Python version.
The wheels are built from the source archive, which proves it complete.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from bitnexus.node import VERSION
from tools import manual
from tools.environment import PRELOADED_SOURCE, ROOT

PROCESSORS: Final = ("x86_64", "aarch64")
GLIBC_MINOR: Final = 17
"""The wheels need at most glibc 2.17."""
PROGRAMS: Final = {
    "x86_64-linux-gnu-gcc": "gcc (Debian)",
    "aarch64-linux-gnu-gcc": "gcc-aarch64-linux-gnu and libc6-dev-arm64-cross (Debian)",
    "npm": "Node.js 26 with npm",
    "helm": "kubernetes-helm (conda-forge)",
}


def main() -> None:
    """Build all files, and replace `dist/` only if every build and check has passed."""
    if sys.argv[1:]:
        sys.exit("usage: ./tools/dev dist")
    if missing := [package for name, package in PROGRAMS.items() if not shutil.which(name)]:
        sys.exit(f"tools/dist: install {', '.join(missing)}")
    if changes := _run(ROOT, "git", "status", "--porcelain"):
        sys.exit(f"tools/dist: commit or remove these changes first:\n{changes}")
    os.environ["SOURCE_DATE_EPOCH"] = _run(ROOT, "git", "log", "-1", "--format=%ct").strip()
    with tempfile.TemporaryDirectory(prefix="bitnexus-dist-") as scratch:
        source, output = manual.copy_tracked_files(Path(scratch, "source")), Path(scratch, "dist")
        print("tools/dist: building the packages", flush=True)
        build_python_packages(source, output)
        typescript = source / "tools/client/typescript"
        _run(typescript, "npm", "install", "--no-audit", "--no-fund", "--ignore-scripts")
        _run(typescript, "npm", "pack", "--pack-destination", output)
        _run(source, "helm", "package", "docs/deploy/chart", "--destination", output)
        shutil.copy(source / "requirements.lock", output)
        print("tools/dist: building the manual", flush=True)
        site = f"bitnexus-manual-{VERSION}"
        manual.build(Path(scratch, site))
        shutil.make_archive(str(output / site), "zip", scratch, site)
        checksums = "".join(
            f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n"
            for file in sorted(output.iterdir())
        )
        (output / "SHA256SUMS").write_text(checksums)
        if (ROOT / "dist").exists():
            shutil.rmtree(ROOT / "dist")
        shutil.move(output, ROOT / "dist")
    print(f"tools/dist: wrote {ROOT / 'dist'}\n{checksums}", end="")


def build_python_packages(source: Path, output: Path) -> None:
    """Build and check both source archives, the client's wheel and a wheel for each processor."""
    # `CC=false` omits the optional library, whose file name would bind one Python version.
    build = ("env", "CC=false", sys.executable, "-m", "build", "--no-isolation", "--outdir", output)
    _run(source, *build, "tools/client")
    _run(source, *build, ".")
    (template,) = output.glob("bitnexus_ledger-*.whl")
    for processor in PROCESSORS:
        _build_wheel(template, processor)
    template.unlink()
    _run(source, sys.executable, "-m", "twine", "check", "--strict", *output.iterdir())


def _build_wheel(template: Path, processor: str) -> None:
    """Write a copy of the wheel that contains the library for storage faults."""
    wheel, output = (sys.executable, "-m", "wheel"), template.parent
    tag = f"py3-none-manylinux_2_{GLIBC_MINOR}_{processor}"
    with tempfile.TemporaryDirectory() as scratch:
        _run(output, *wheel, "unpack", "--dest", scratch, template)
        (tree,) = Path(scratch).iterdir()
        # Python's own flags give every other build of the library `-fwrapv`.
        flags = ("-O2", "-fwrapv", "-fstack-protector-strong", "-fPIC", "-shared")
        files = (PRELOADED_SOURCE, "-o", Path(PRELOADED_SOURCE).with_suffix(".so"))
        _run(tree / "bitnexus", f"{processor}-linux-gnu-gcc", *flags, *files)
        (metadata,) = tree.glob("*.dist-info/WHEEL")
        metadata.write_text(re.sub(r"(?m)^Tag: .*", f"Tag: {tag}", metadata.read_text()))
        _run(output, *wheel, "pack", tree)
    report = _run(output, sys.executable, "-m", "auditwheel", "show", *output.glob(f"*-{tag}.whl"))
    found = re.search(rf'platform\s+tag:\s+"manylinux_2_(\d+)_{processor}"', report)
    if not found or int(found[1]) > GLIBC_MINOR:
        sys.exit(f"tools/dist: the library does not fit the tag {tag}:\n{report}")


def _run(directory: Path, *command: str | Path) -> str:
    """Return a command's output. Exit with that output if the command fails."""
    ended = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if ended.returncode:
        sys.exit(f"tools/dist: {' '.join(map(str, command))} failed:\n{ended.stdout}{ended.stderr}")
    return ended.stdout


if __name__ == "__main__":
    main()
