"""`bitnexus export` writes the committed chain as JSON lines, identically after interruptions."""

import json
import signal
from dataclasses import replace

import msgspec
import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.offline.audit import rebuild_block
from bitnexus.consensus.block import decode_transaction
from bitnexus.node.proofs.make import ProofBuilder
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.shapes import BlockDetail
from tests.node.archive_stage import (
    BLOCKS,
    bytes_of,
    interrupt,
    make_folder,
    stopped_half_way,
)
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.storage.builders import make_key, make_transaction, start_python
from tests.storage.membership_chain import MembershipChain

COMMITTED = BLOCKS - 2
PAGE_BYTES = 4096
ON_A_FULL_DISK = f"""
import resource, sys
from bitnexus.cluster.cli.app import app

resource.setrlimit(resource.RLIMIT_FSIZE, ({PAGE_BYTES}, {PAGE_BYTES}))
app(args=sys.argv[1:])
"""
WHAT = pytest.mark.parametrize("what", ["blocks", "transactions"])


@pytest.fixture(scope="module")
def member_chain():
    """Blocks of three transactions, with every tenth block empty. They exceed a file's buffer."""
    member_chain = MembershipChain(3)
    for number in range(1, BLOCKS + 1):
        count = 3 if number % 10 else 0
        member_chain.seal(
            [make_transaction(member_chain.random, memo="Grüße\n" * 200) for _ in range(count)]
        )
    return member_chain


@pytest.fixture
def folder(tmp_path, member_chain):
    """A member's data directory, whose last two blocks are not known to be committed."""
    return make_folder(tmp_path / "n2", member_chain.blocks, committed=COMMITTED)


def export(folder, output, what, *options):
    return run("export", "--data-dir", folder, "--output", output, "--what", what, *options)


def test_every_committed_block_can_be_rebuilt_from_its_line(tmp_path, folder, member_chain):
    result = export(folder, tmp_path / "lines", "blocks", "--json")
    assert (0, COMMITTED, COMMITTED + 1) == (
        result.code,
        result.document["through"],
        result.document["lines"],
    )
    lines = (tmp_path / "lines").read_bytes().splitlines()
    own = sum(b'"user_id":"cluster"' in line for line in lines)
    assert own == result.document["cluster_records"] > 0
    details = [msgspec.json.decode(line, type=BlockDetail) for line in lines]
    assert bytes_of(member_chain.blocks[:-2]) == bytes_of([rebuild_block(one) for one in details])


def test_transactions_are_exported_in_chain_order(tmp_path, folder, member_chain):
    """Each line has its position, and the uncommitted tail is omitted."""
    assert 0 == export(folder, tmp_path / "lines", "transactions").code
    lines = [json.loads(line) for line in (tmp_path / "lines").read_text().split("\n")[:-1]]
    assert [
        (block.index, position, uuid_text(decode_transaction(raw).id))
        for block in member_chain.blocks[:-2]
        for position, raw in enumerate(block.transactions)
    ] == [(line["index"], line["position"], line["id"]) for line in lines]


@WHAT
def test_export_from_a_running_node_equals_the_export_of_its_directory(
    tmp_path, folder, member_chain, what
):
    """This also holds if the export resumes in the middle of a line."""
    assert 0 == export(folder, tmp_path / "whole", what).code
    whole = (tmp_path / "whole").read_bytes()
    node = FakeNode()
    node.blocks = member_chain.blocks[: COMMITTED + 1]
    node.proving = ProofBuilder(
        node.applied_blocks,
        cluster_id=member_chain.genesis.hash,
        signing_key=make_key(2),
    )
    told = tmp_path / "told"
    told.write_bytes(whole[: len(whole) // 3])
    with serving(node) as (url,):
        result = run("export", "--node", url, "--output", told, "--what", what, "--resume")
        assert (0, whole) == (result.code, told.read_bytes())
        again = run("export", "--node", url, "--output", told, "--what", what)
        assert ExitCode.ALREADY_THERE == again.code
    gone = run("export", "--node", url, "--output", tmp_path / "none", "--timeout", "0.2")
    assert (ExitCode.UNREACHABLE, False) == (gone.code, (tmp_path / "none").exists())


def test_export_fails_if_no_leader_confirms_the_node(tmp_path, member_chain):
    node = FakeNode()
    node.blocks, node.leader = member_chain.blocks[:3], None
    with serving(node) as (url,):
        result = run("export", "--node", url, "--output", tmp_path / "lines", "--timeout", "0.3")
    assert (ExitCode.UNREACHABLE, True) == (result.code, "cannot confirm" in result.error)
    assert [] == list(tmp_path.iterdir())


@pytest.mark.parametrize("lie", ["hash", "transactions"])
def test_block_that_a_node_serves_wrongly_is_not_written(tmp_path, member_chain, lie):
    """The re-encoded block must match the reported hash and the header's root."""
    node = FakeNode()
    lies = {"hash": bytes(32), "transactions": (make_transaction(member_chain.random),) * 3}
    node.blocks = [*member_chain.blocks[:3], replace(member_chain.blocks[3], **{lie: lies[lie]})]
    with serving(node) as (url,):
        result = run("export", "--node", url, "--output", tmp_path / "lines")
    assert (ExitCode.REFUSED, True) == (result.code, "block 3" in result.error)


def test_exactly_one_of_directory_and_node_is_required(tmp_path, folder):
    both = ("--data-dir", folder, "--node", "http://127.0.0.1:1")
    for options in ((), both):
        result = run("export", "--output", tmp_path / "lines", *options)
        assert ExitCode.USAGE == result.code


@WHAT
def test_export_resumes_after_the_last_complete_line(tmp_path, folder, what):
    """The file may be truncated at any byte."""
    assert 0 == export(folder, tmp_path / "whole", what).code
    whole = (tmp_path / "whole").read_bytes()
    torn = tmp_path / "torn"
    for size in (0, 1, *range(700, len(whole), len(whole) // 10), len(whole) - 1, len(whole)):
        torn.write_bytes(whole[:size])
        result = export(folder, torn, what, "--resume", "--json")
        assert (0, whole) == (result.code, torn.read_bytes())
        assert whole.count(b"\n") - whole[:size].count(b"\n") == result.document["lines"]


@WHAT
def test_a_page_that_a_power_cut_lost_is_written_again(tmp_path, folder, what):
    """The lost page reads as NUL bytes, although later pages are intact."""
    assert 0 == export(folder, tmp_path / "whole", what).code
    whole = (tmp_path / "whole").read_bytes()
    cut = bytearray(whole[: 4 * PAGE_BYTES])
    cut[PAGE_BYTES : 2 * PAGE_BYTES] = bytes(PAGE_BYTES)
    (tmp_path / "cut").write_bytes(cut)
    assert 0 == export(folder, tmp_path / "cut", what, "--resume").code
    assert whole == (tmp_path / "cut").read_bytes()


@WHAT
def test_first_page_lost_in_a_power_cut_is_reported(tmp_path, folder, what):
    """The file cannot be identified as this export, so the operator must remove it."""
    assert 0 == export(folder, tmp_path / "cut", what).code
    cut = bytes(PAGE_BYTES) + (tmp_path / "cut").read_bytes()[PAGE_BYTES:]
    (tmp_path / "cut").write_bytes(cut)
    result = export(folder, tmp_path / "cut", what, "--resume")
    assert (ExitCode.REFUSED, cut) == (result.code, (tmp_path / "cut").read_bytes())
    assert "delete the file and export again" in result.error


@pytest.mark.parametrize(
    ("what", "number"),
    [
        ("blocks", signal.SIGKILL),
        ("transactions", signal.SIGKILL),
        pytest.param("transactions", signal.SIGINT, marks=pytest.mark.thorough),
        ("transactions", signal.SIGTERM),
    ],
)
def test_an_interrupted_run_is_resumed(tmp_path, folder, what, number):
    """The killed process leaves a prefix of the complete export."""
    assert 0 == export(folder, tmp_path / "whole", what).code
    whole = (tmp_path / "whole").read_bytes()
    part = tmp_path / "part"
    arguments = ("export", "--data-dir", folder, "--output", part, "--what", what)
    code = interrupt(number, *arguments)
    assert code == (-number if number is signal.SIGKILL else 128 + number)
    left = part.read_bytes()
    assert (True, True) == (whole.startswith(left), 0 < len(left) < len(whole))
    assert ExitCode.ALREADY_THERE == export(folder, part, what).code
    assert left == part.read_bytes()
    assert 0 == export(folder, part, what, "--resume").code
    assert whole == part.read_bytes()


def test_export_to_a_full_disk_names_the_path(tmp_path, folder):
    """The chain and the export are often on different disks, and the export can be resumed."""
    output = tmp_path / "lines"
    arguments = ("export", "--data-dir", str(folder), "--output", str(output))
    with start_python(ON_A_FULL_DISK, *arguments) as process:
        _, error = process.communicate()
    assert (
        ExitCode.FOLDER_UNWRITABLE,
        f"error: {output}: File too large; use --resume to continue\n",
    ) == (
        process.returncode,
        error,
    )
    assert 0 == export(folder, output, "transactions", "--resume").code
    assert 0 == export(folder, tmp_path / "whole", "transactions").code
    assert (tmp_path / "whole").read_bytes() == output.read_bytes()


@WHAT
def test_resume_appends_new_blocks(tmp_path, folder, member_chain, what):
    """The result equals a single run, and the file need not exist at first."""
    grown = make_folder(tmp_path / "n3", member_chain.blocks, committed=BLOCKS)
    assert 0 == export(grown, tmp_path / "whole", what).code
    assert 0 == export(folder, tmp_path / "part", what, "--resume").code
    assert 0 == export(grown, tmp_path / "part", what, "--resume").code
    assert (tmp_path / "whole").read_bytes() == (tmp_path / "part").read_bytes()
    result = export(folder, tmp_path / "part", what, "--resume")
    assert (ExitCode.REFUSED, True) == (result.code, "committed only up to" in result.error)


@pytest.mark.parametrize(
    ("made", "resumed"), [("blocks", "transactions"), ("transactions", "blocks")]
)
def test_another_file_is_not_touched(tmp_path, folder, made, resumed):
    """This covers an export of the other kind or of another chain, and unrelated files."""
    assert 0 == export(folder, tmp_path / "lines", made).code
    other = MembershipChain(3)
    other.random.seed(8)
    other.seal([make_transaction(other.random)] * 2)
    make_folder(tmp_path / "other", other.blocks, committed=1)
    assert 0 == export(tmp_path / "other", tmp_path / "others", resumed).code
    (tmp_path / "letter").write_text("dear\ntorn")
    (tmp_path / "note").write_text('{"dear": 1}')
    for name in ("lines", "others", "letter", "note"):
        before = (tmp_path / name).read_bytes()
        result = export(folder, tmp_path / name, resumed, "--resume")
        assert (ExitCode.REFUSED, before) == (result.code, (tmp_path / name).read_bytes())


def test_two_runs_do_not_write_one_file(tmp_path, folder):
    """The second run is refused while the first run writes."""
    output = tmp_path / "lines"
    with stopped_half_way("export", "--data-dir", folder, "--output", output):
        result = export(folder, output, "transactions", "--resume")
    assert (ExitCode.REFUSED, True) == (result.code, "another process" in result.error)


def test_directory_without_a_chain_leaves_no_file(tmp_path):
    assert ExitCode.CONFIG == export(tmp_path, tmp_path / "lines", "blocks").code
    assert not (tmp_path / "lines").exists()
