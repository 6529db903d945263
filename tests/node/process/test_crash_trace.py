"""Only a crash inside a store makes the next start check every page."""

import signal
from contextlib import closing

import pytest

from bitnexus.node.process.crash_trace import TRACE_FILE
from bitnexus.node.recovery.startup_repair.at_start import SUSPECT_FILE
from bitnexus.storage.lmdb.pages import PageFile, Tree
from tests.storage.builders import Author, start_python
from tests.storage.chain_folder import append, open_store

PROGRAM = """
import os, resource, sys
from pathlib import Path
from bitnexus.node.process.crash_trace import record_crashes
from bitnexus.storage.chain.store import ChainStore
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
record_crashes(Path(sys.argv[1]))
exec(sys.argv[2])
"""


def run(data_dir, statement):
    with start_python(PROGRAM, data_dir, statement) as process:
        output = "".join(process.communicate())
    return process.returncode, output


@pytest.mark.parametrize(
    ("statement", "is_suspect"),
    [("ChainStore.open(Path(sys.argv[1], 'chain'), readonly=True)", True), ("os.abort()", False)],
)
def test_the_next_start_reports_a_crash_once(tmp_path, statement, is_suspect):
    """LMDB asserts that a branch page has at least two children."""
    author, path = Author(), tmp_path / "chain"
    with closing(open_store(path, genesis=author.genesis)) as chain:
        append(chain, *author.blocks(30))
    pages = PageFile(path)
    branch = Tree.decode(pages.find(pages.newest_meta().root, (b"headers",))).root
    with (path / "data.mdb").open("r+b") as file:
        file.seek(branch * pages.page_bytes + 12)
        file.write(b"\x12\x00")

    assert run(tmp_path, statement)[0] == -signal.SIGABRT
    assert "last_run_crashed" in run(tmp_path, "pass")[1]
    assert (tmp_path / SUSPECT_FILE).exists() == is_suspect
    assert (tmp_path / TRACE_FILE).read_text() == ""
