"""`bitnexus backup` copies only committed blocks, and does so atomically."""

import json
import os
import shutil
import signal
import sys
from contextlib import closing
from hashlib import sha256

import lmdb
import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.offline.force_recovery import NO_RECOVERY_KEY
from bitnexus.consensus.ready import HardState
from bitnexus.node.index.stored import open_index
from bitnexus.storage.chain.store import ChainStore
from tests.node.archive_stage import (
    BLOCKS,
    HALF_WAY,
    NEW_NODE,
    back_up,
    bytes_of,
    chain_of,
    edit_manifest,
    interrupt,
    make_folder,
    stopped_half_way,
)
from tests.node.cli_stage import run
from tests.programs import require_program
from tests.storage.builders import ROOT, make_transaction
from tests.storage.chain_folder import edit, flip, key_of
from tests.storage.membership_chain import MembershipChain
from tests.support.subprocesses import run_captured


@pytest.fixture(scope="module")
def member_chain():
    """Three members and the chain they have sealed."""
    return MembershipChain(3, records=BLOCKS)


@pytest.fixture
def folder(tmp_path, member_chain):
    """A member's data directory, whose last two blocks are not known to be committed."""
    return make_folder(tmp_path / "n2", member_chain.blocks, committed=BLOCKS - 2)


def test_backup_is_the_committed_chain_without_votes(tmp_path, folder, member_chain):
    """The copy is exact, and omits the tail, the vote, the member's term and the key."""
    result = back_up(folder, tmp_path / "b")
    assert 0 == result.code
    assert bytes_of(member_chain.blocks[:-2]) == chain_of(tmp_path / "b")
    with closing(ChainStore.open(tmp_path / "b" / "chain", readonly=True)) as chain:
        assert HardState(1, None, BLOCKS - 2) == chain.hard_state
    seed = (folder / "identity.key").read_bytes().strip()
    files = [file for file in (tmp_path / "b").rglob("*") if file.is_file()]
    assert not any(
        seed in file.read_bytes() or bytes.fromhex(seed.decode()) in file.read_bytes()
        for file in files
    )


def test_manifest_lists_the_cluster_the_last_block_and_the_files(tmp_path, folder, member_chain):
    document = back_up(folder, tmp_path / "b", "--json").document
    last = member_chain.blocks[-3]
    manifest = json.loads((tmp_path / "b" / "manifest.json").read_text())
    assert (str(tmp_path / "b"), manifest) == (document["folder"], document["manifest"])
    assert (1, "society", member_chain.genesis.hash.hex(), BLOCKS - 2, last.hash.hex()) == tuple(
        manifest[key] for key in ("format", "cluster", "cluster_id", "through", "hash")
    )
    assert {
        str(file.relative_to(tmp_path / "b")): sha256(file.read_bytes()).hexdigest()
        for file in (tmp_path / "b").rglob("*")
        if file.is_file() and file.name != "manifest.json"
    } == {file["name"]: file["sha256"] for file in manifest["files"]}


def test_indexed_blocks_count_as_committed(tmp_path, folder, member_chain):
    """An idle node saves no hard state after its last commit, but its own index records it."""
    cluster_id = member_chain.genesis.hash
    with closing(open_index(folder, cluster_id=cluster_id, readonly=False)) as index:
        index.apply(member_chain.blocks[:-1])
    assert 0 == back_up(folder, tmp_path / "b").code
    assert bytes_of(member_chain.blocks[:-1]) == chain_of(tmp_path / "b")
    shutil.rmtree(folder / "chain")
    other = MembershipChain(3)
    for _ in range(BLOCKS):
        other.seal([make_transaction(member_chain.random)])
    make_folder(tmp_path / "other", other.blocks, committed=BLOCKS - 2)
    (tmp_path / "other" / "chain").rename(folder / "chain")
    assert 0 == back_up(folder, tmp_path / "c").code
    assert bytes_of(other.blocks[:-2]) == chain_of(tmp_path / "c")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_interrupted_backup_leaves_no_partial_backup(tmp_path, folder, member_chain, number):
    """A second run creates the backup and removes the leftovers."""
    code = interrupt(number, "backup", "--data-dir", folder, "--output", tmp_path / "b")
    assert code == (-number if number is signal.SIGKILL else 128 + number)
    assert (number is signal.SIGKILL) == (tmp_path / "b.partial").exists()
    assert not (tmp_path / "b").exists()
    partial = tmp_path / "b.partial"
    result = run("node", "init", "--data-dir", tmp_path / "n7", *NEW_NODE, "--from-backup", partial)
    cause = "it has no manifest.json" if number is signal.SIGKILL else "it does not exist"
    assert (ExitCode.VERIFY_FAILED, f"{partial} is not a backup: {cause}") == (
        result.code,
        result.error,
    )
    assert 0 == back_up(folder, tmp_path / "b").code
    assert bytes_of(member_chain.blocks[:-2]) == chain_of(tmp_path / "b")
    assert ["b", "n2"] == sorted(entry.name for entry in tmp_path.iterdir())


def test_backup_fills_an_existing_empty_directory(tmp_path, folder, member_chain):
    """The directory may be a mount point, and a killed run's leftovers are not a backup."""
    output = tmp_path / "b"
    output.mkdir()
    before = output.stat().st_ino
    interrupt(signal.SIGKILL, "backup", "--data-dir", folder, "--output", output)
    assert [".partial"] == [entry.name for entry in output.iterdir()]
    assert 0 == back_up(folder, output).code
    assert before == output.stat().st_ino
    assert bytes_of(member_chain.blocks[:-2]) == chain_of(output)
    assert ["chain", "genesis.json", "manifest.json"] == sorted(
        entry.name for entry in output.iterdir()
    )
    assert ["b", "n2"] == sorted(entry.name for entry in tmp_path.iterdir())


def test_nothing_is_overwritten(tmp_path, folder):
    """This covers an existing backup, other files, and the output of a concurrent run."""
    assert 0 == back_up(folder, tmp_path / "b").code
    before = (tmp_path / "b" / "manifest.json").read_bytes()
    assert ExitCode.ALREADY_THERE == back_up(folder, tmp_path / "b").code
    assert before == (tmp_path / "b" / "manifest.json").read_bytes()
    (tmp_path / "file").write_text("mine")
    assert ExitCode.ALREADY_THERE == back_up(folder, tmp_path / "file").code
    assert "mine" == (tmp_path / "file").read_text()
    (tmp_path / "c.partial").mkdir()
    (tmp_path / "c.partial" / "letters").write_text("mine")
    assert ExitCode.ALREADY_THERE == back_up(folder, tmp_path / "c").code
    assert "mine" == (tmp_path / "c.partial" / "letters").read_text()
    with stopped_half_way("backup", "--data-dir", folder, "--output", tmp_path / "d"):
        assert ExitCode.FOLDER_IN_USE == back_up(folder, tmp_path / "d").code


def test_a_damaged_chain_is_not_passed_on_as_a_good_backup(tmp_path, folder):
    """The error names the block, and no files remain."""
    edit(folder / "chain", "bodies", key_of(HALF_WAY), flip(20))
    result = back_up(folder, tmp_path / "b")
    assert (ExitCode.CORRUPT, True) == (result.code, f"block {HALF_WAY} is" in result.error)
    assert ["n2"] == [entry.name for entry in tmp_path.iterdir()]


def test_backup_can_be_verified_and_backed_up_like_a_data_directory(tmp_path, folder):
    assert 0 == back_up(folder, tmp_path / "b").code
    assert 0 == run("verify", "--data-dir", tmp_path / "b").code
    assert 0 == back_up(tmp_path / "b", tmp_path / "c").code
    assert chain_of(tmp_path / "b") == chain_of(tmp_path / "c")


FEW_BLOCKS = 8
UNUSED_OFFSET = 4000

_RUN_ALL = """
import json, sys
from tests.node.cli_stage import run

results = [run(*arguments) for arguments in json.loads(sys.argv[1])]
print(json.dumps([(result.code, result.stderr) for result in results]))
"""


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """A backup of a member's data directory."""
    member_chain = MembershipChain(3, records=FEW_BLOCKS)
    base = tmp_path_factory.mktemp("made")
    folder = make_folder(base / "n2", member_chain.blocks, committed=FEW_BLOCKS)
    assert 0 == back_up(folder, base / "b").code
    return base / "b"


@pytest.fixture
def backup(tmp_path, made):
    """A copy that the test may change."""
    return shutil.copytree(made, tmp_path / "b")


def without_override():
    """Return a command prefix that makes file modes apply even to root."""
    if os.geteuid() != 0:
        return []
    setpriv = require_program("setpriv")
    capabilities = "-dac_override,-dac_read_search"
    return [setpriv, f"--inh-caps={capabilities}", f"--bounding-set={capabilities}"]


def test_write_protected_backup_is_usable(tmp_path, backup):
    """No command that reads a backup needs write access."""
    commands = [
        ["verify", "--data-dir", backup],
        ["export", "--data-dir", backup, "--output", tmp_path / "lines"],
        ["backup", "--data-dir", backup, "--output", tmp_path / "c"],
        ["node", "init", "--data-dir", tmp_path / "n7", *NEW_NODE, "--from-backup", backup],
    ]
    for path in (*backup.rglob("*"), backup):
        path.chmod(0o555 if path.is_dir() else 0o444)
    done = run_captured(
        [*without_override(), sys.executable, "-c", _RUN_ALL, json.dumps(commands, default=str)],
        cwd=ROOT,
        check=True,
    )
    warning = f"warning: {NO_RECOVERY_KEY}\n"
    assert [[0, ""], [0, ""], [0, warning], [0, ""]] == json.loads(done.stdout)


def spoil_unused_byte(backup):
    """Change an unused byte in LMDB's first page."""
    with (backup / "chain" / "data.mdb").open("r+b") as file:
        file.seek(UNUSED_OFFSET)
        (byte,) = file.read(1)
        file.seek(UNUSED_OFFSET)
        file.write(bytes([byte ^ 1]))


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (spoil_unused_byte, "data.mdb has "),
        (lambda backup: (backup / "manifest.json").write_text("x"), "manifest.json: "),
        (lambda backup: edit_manifest(backup, lambda one: one.pop("hash")), "manifest.json: "),
        (
            lambda backup: edit_manifest(backup, lambda one: one.update(through=FEW_BLOCKS - 1)),
            "does not match its manifest",
        ),
    ],
    ids=["unused byte", "no manifest", "a field less", "does not match its manifest"],
)
def test_verify_refuses_what_a_restore_refuses(tmp_path, backup, spoil, words):
    """Operators use `verify` to check a backup before they need it."""
    spoil(backup)
    options = ("--data-dir", tmp_path / "n7", *NEW_NODE, "--from-backup", backup)
    for result in (run("verify", "--data-dir", backup), run("node", "init", *options)):
        assert (ExitCode.VERIFY_FAILED, True) == (result.code, words in result.error)


@pytest.mark.parametrize("command", ["backup", "export", "verify"])
def test_a_long_command_holds_no_old_pages(tmp_path, made, command):
    """An open read transaction would prevent the node from reusing free pages."""
    folder = made.with_name("n2")
    output = () if command == "verify" else ("--output", tmp_path / "output")
    with (
        stopped_half_way(command, "--data-dir", folder, *output, at=FEW_BLOCKS // 2),
        lmdb.open(str(folder / "chain"), readonly=True, max_dbs=10) as chain,
    ):
        assert "(no active readers)\n" == chain.readers()


def test_verification_exits_cleanly(made):
    """Its table in TMPDIR is removed when Python exits, but not when the process is killed."""
    arguments = ("verify", "--data-dir", made.with_name("n2"))
    with stopped_half_way(*arguments, at=FEW_BLOCKS // 2) as process:
        process.terminate()
        assert ExitCode.TERMINATED == process.wait()
