"""Tests a variant of the C library: `python -m tools.c_library sanitized | absent [TESTS...]`.

The tests run in a temporary virtual environment with a copy of the package. Every process that they
start therefore uses the variant, and concurrent suites keep the checkout's library.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path
from typing import Final

from tools.check import OPTIONS, ROOT, files_in_memory
from tools.environment import sealed

EQUIVALENCE_TESTS: Final = (
    "tests/consensus/accounts/test_format_4.py",
    "tests/consensus/accounts/test_table.py",
    "tests/consensus/test_merkle.py",
    "tests/consensus/test_plain.py",
    "tests/storage/dates/test_date_changes.py",
    "tests/storage/index/test_index_records.py",
    "tests/storage/index/test_row_offsets.py",
)
FALLBACK_TESTS: Final = (
    "tests/cluster/test_c_library_real.py",
    "tests/cluster/test_first_payments_real.py",
    "tests/cluster/test_rolling_restart.py",
    "tests/cluster/test_restore_real.py",
    "tests/consensus",
    "--ignore-glob=*/test_raft_*.py",
    "tests/node/api/test_api_rights.py",
    "tests/node/member/test_replica_accounts.py",
    "tests/cluster/offline/test_audit.py",
    "tests/cluster/offline/test_bulk_restore.py",
    "tests/cluster/offline/test_payment_chains.py",
    "tests/node/runtime/copies/test_bulk_copy.py",
    "tests/stored_data/test_releases.py",
    "tests/storage/index/test_index.py",
    "tests/storage/index/test_index_records.py",
    "tests/node/index/test_indexer.py",
    "tests/storage/index/test_row_offsets.py",
    "tests/e2e",
)
TESTS: Final = {"sanitized": EQUIVALENCE_TESTS, "absent": FALLBACK_TESTS}
SOURCES: Final = ("consensus/_hashing.c", "node/books/_account_responses.c")
SANITIZE: Final = ("-O1", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
ASSERT_LIBRARY: Final = """\
import sys
from bitnexus.consensus.compiled import LIBRARY
assert str(LIBRARY and LIBRARY._name) == sys.argv[1], f"loaded {LIBRARY}, expected {sys.argv[1]}"
"""


def asan_runtime() -> Path | None:
    """Return the shared runtime of AddressSanitizer, if the compiler has it."""
    command = ("cc", "-print-file-name=libasan.so")
    path = Path(subprocess.check_output(command, text=True).strip())
    return path if path.is_absolute() else None


def copy_environment(directory: Path) -> Path:
    """Create an environment with this environment's libraries. Return its copy of the package."""
    venv.create(directory, symlinks=True)
    (packages,) = directory.glob("lib/python*/site-packages")
    left_out = shutil.ignore_patterns("*.so")
    shutil.copytree(ROOT / "tools" / "src", packages, ignore=left_out, dirs_exist_ok=True)
    (packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    script = directory / "bin" / "bitnexus"
    script.write_text(
        f"#!{directory}/bin/python\nfrom bitnexus.cluster.cli.main import main\n"
        "if __name__ == '__main__':\n    main()\n"
    )
    script.chmod(0o755)
    return packages / "bitnexus"


def run_tests(variant: str, tests: list[str], directory: Path) -> int:
    """Build the variant, assert that Python loads no other library, and run pytest."""
    package = copy_environment(directory)
    python = directory / "bin" / "python"
    variables = sealed(os.environ) | {"PATH": f"{python.parent}{os.pathsep}{os.environ['PATH']}"}
    library = None
    if variant == "sanitized":
        library = package / "consensus" / "_compiled.so"
        build = ("cc", *SANITIZE, "-shared", "-fPIC", *SOURCES, "-o", library)
        subprocess.run(build, cwd=package, check=True)
        variables |= {
            "LD_PRELOAD": str(asan_runtime()),
            "ASAN_OPTIONS": "detect_leaks=0:malloc_context_size=0",
            "PYTHONMALLOC": "malloc",  # Python's own allocator hides overflows of small buffers
        }
        # A sanitizer exits at once, so a report in a captured descriptor would be lost.
        tests = ["--capture=sys", "--timeout=1200", *tests]
    subprocess.run([python, "-c", ASSERT_LIBRARY, str(library)], env=variables, check=True)
    return subprocess.call([python, "-m", "pytest", *OPTIONS, *tests], cwd=ROOT, env=variables)


def main() -> None:
    variant, *tests = sys.argv[1:] or [""]
    if variant not in TESTS:
        sys.exit(f"tools/c_library: expected `sanitized` or `absent`, not `{variant}`")
    with tempfile.TemporaryDirectory(prefix="bitnexus-c-") as directory, files_in_memory():
        Path(directory).chmod(0o755)  # some tests start programs as another user
        sys.exit(run_tests(variant, tests or list(TESTS[variant]), Path(directory)))


if __name__ == "__main__":
    main()
