"""`bitnexus verify` on valid and invalid chains."""

import shutil
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest

from bitnexus.cluster.cli.audits import verify
from bitnexus.cluster.errors import CommandError, ExitCode, known_errors
from bitnexus.cluster.offline.audit import Step
from bitnexus.consensus.block import encode_transaction, transaction_id
from bitnexus.consensus.membership.members import dump_genesis, genesis_of
from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedStoreError
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.store import IndexStore, user_key
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.storage.builders import Author, make_genesis, make_transaction
from tests.storage.chain_folder import edit, flip, key_of, rows_of
from tests.storage.index_rows import move_row


class Stage(NamedTuple):
    """A node's data folder with a chain of five blocks, and the author of the chain."""

    folder: Path
    author: Author

    def verify(self, *options):
        return run("verify", "--data-dir", self.folder, *options)

    def save(self, *blocks):
        """Append blocks and commit them."""
        with closing(ChainStore.open(self.folder / "chain", reserve_bytes=0)) as chain:
            state = HardState(term=blocks[-1].term, commit_index=blocks[-1].index)
            chain.save(hard_state=state, truncate_from=None, blocks=blocks)

    def apply(self, blocks):
        """Apply blocks to the index."""
        with closing(
            IndexStore.open(
                self.folder / "index", cluster_id=self.author.genesis.hash, reserve_bytes=0
            )
        ) as index:
            index.apply(blocks)


@pytest.fixture
def stage(tmp_path):
    """A data directory with a valid chain and index."""
    author = Author()
    genesis = author.genesis
    (tmp_path / "genesis.json").write_text(dump_genesis(genesis_of(genesis)))
    with closing(ChainStore.open(tmp_path / "chain", genesis=genesis, reserve_bytes=0)):
        pass
    stage = Stage(tmp_path, author)
    blocks = [author.seal_for("alice", "bob", term=1) for _ in range(4)]
    stage.save(*blocks)
    stage.apply([genesis, *blocks])
    return stage


def test_a_valid_directory_reports_its_chain_and_index(stage):
    result = stage.verify()
    assert (result.code, result.stderr) == (0, "")
    rows = [line.split() for line in result.stdout.splitlines()]
    advice = "Check it, or pass --cluster-id or --genesis."
    assert rows == [
        ["what", "where", "blocks", "transactions", "verdict"],
        ["chain", str(stage.folder / "chain"), "5", "9", "valid"],
        ["index", str(stage.folder / "index"), "5", "9", "valid"],
        f"{stage.folder / 'chain'}: 8 user transactions, 1 internal".split(),
        f"The cluster id is {stage.author.genesis.hash.hex()}. {advice}".split(),
        "To check a PostgreSQL copy, pass --postgres DSN with --data-dir.".split(),
    ]


def test_json_output_has_each_verdict(stage):
    document = stage.verify("--json").document
    assert document["ok"] is True
    assert [1, 0] == [verdict["cluster_records"] for verdict in document["verdicts"]]
    assert [
        (verdict["subject"], verdict["through"], verdict["transactions"], verdict["finding"])
        for verdict in document["verdicts"]
    ] == [("chain", 4, 9, None), ("index", 4, 9, None)]


def test_the_folder_of_a_running_node_can_be_verified(stage):
    """Another process may hold the chain open and write to it."""
    code = (
        "import sys; from pathlib import Path; from bitnexus.storage.chain.store import ChainStore;"
        "chain = ChainStore.open(Path(sys.argv[1])); print('open', flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code, str(stage.folder / "chain")],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as holder:
        assert holder.stdout.readline() == b"open\n"
        assert stage.verify().code == 0
        holder.stdin.close()


def test_a_block_that_breaks_a_rule_is_named(stage):
    """The error names the first invalid block and the broken rule."""
    again = stage.author.seal([make_transaction(stage.author.random)] * 2, term=1)
    stage.save(again)
    result = stage.verify()
    assert result.code == ExitCode.VERIFY_FAILED
    assert f"{stage.folder / 'chain'}: block 5: transaction 1: id: " in result.error
    assert "invalid at block 5" in result.stdout
    document = stage.verify("--json").document
    assert document["ok"] is False
    assert [verdict["subject"] for verdict in document["verdicts"]] == ["chain"]
    assert document["verdicts"][0]["finding"]["index"] == 5


@pytest.mark.parametrize("index", [0, 2, 4])
def test_a_flipped_byte_on_disk_is_found(stage, index):
    """This includes the blocks that the store checks when it opens."""
    edit(stage.folder / "chain", "bodies", key_of(index), flip(-1))
    result = stage.verify()
    assert result.code == ExitCode.VERIFY_FAILED
    assert f"block {index}: " in result.error


@pytest.mark.parametrize(
    ("table", "place", "words"),
    [
        ("ids", Place(7, 0), "the entry for a transaction id in block 1 is missing or wrong"),
        ("users", None, "the entry for user 'alice' in block 1 is missing or wrong"),
    ],
)
def test_a_row_of_the_index_that_is_wrong_or_missing_is_found(stage, table, place, words):
    """The id and user tables are compared with the chain."""
    with closing(ChainStore.open(stage.folder / "chain", readonly=True)) as chain:
        wanted = transaction_id(chain.block(1).transactions[0])
    key = user_key("alice") if table == "users" else wanted
    move_row(stage.folder / "index", table, key, place)
    result = stage.verify()
    assert result.code == ExitCode.VERIFY_FAILED
    assert f"{stage.folder / 'index'}: block 1: {words}" in result.error


def test_an_index_with_a_flipped_bit_is_found(stage):
    """The index chunks have checksums."""
    (key, _), *_ = rows_of(stage.folder / "index")[b"ids"]
    edit(stage.folder / "index", "ids", key, flip(0))
    result = stage.verify()
    assert result.code == ExitCode.VERIFY_FAILED
    assert f"{stage.folder / 'index'}: damaged: " in result.error


def test_an_index_that_is_absent_is_only_noted(stage):
    """The node rebuilds the index from the chain."""
    shutil.rmtree(stage.folder / "index")
    result = stage.verify()
    assert result.code == 0
    assert "not present: a node builds it" in result.stdout


def test_the_genesis_given_is_trusted_before_the_folders(stage, tmp_path):
    """A consistent directory of another cluster still fails verification."""
    other = tmp_path / "other.json"
    other.write_text(dump_genesis(genesis_of(make_genesis(name="other"))))
    result = stage.verify("--genesis", other)
    assert result.code == ExitCode.VERIFY_FAILED
    assert "block 0: cluster: " in result.error


def test_the_genesis_of_the_configuration_is_found(stage):
    """The configuration may name another genesis file. An invalid configuration is reported."""
    (stage.folder / "genesis.json").rename(stage.folder / "elsewhere.json")
    configuration = stage.folder / "node.toml"
    configuration.write_text('name = "n"\nhttp_port = 0\ngenesis_file = "elsewhere.json"\n')
    assert stage.verify().code == 0
    configuration.write_text("name = 1\n")
    result = stage.verify()
    assert (result.code, result.stdout) == (ExitCode.CONFIG, "")
    assert str(configuration) in result.error


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        ("absent", "genesis.json: No such file"),
        ("text", "genesis.json: $: is not JSON"),
        ("chain", "contains no chain: its node has never run"),
        ("cluster", "contains a whole cluster: specify a node"),
    ],
)
def test_a_folder_that_cannot_be_verified_is_named(stage, spoil, words):
    """A missing file is a separate error, not a verification failure."""
    if spoil in {"chain", "cluster"}:
        (stage.folder / "chain").rename(stage.folder / "aside")
    if spoil == "cluster":
        (stage.folder / "cluster.toml").touch()
    if spoil == "absent":
        (stage.folder / "genesis.json").unlink()
    if spoil == "text":
        (stage.folder / "genesis.json").write_text("x")
    result = stage.verify()
    assert (result.code, result.stdout) == (ExitCode.CONFIG, "")
    assert words in result.error


def test_postgres_is_compared_with_a_folder(stage):
    """--postgres requires --data-dir, and an unreachable database is a separate error."""
    alone = run("verify", "--postgres", "host=/nowhere")
    assert (alone.code, alone.error) == (
        ExitCode.USAGE,
        "--postgres requires --data-dir",
    )
    away = stage.verify("--postgres", f"host={stage.folder}")
    assert away.code == ExitCode.POSTGRES
    assert away.error.startswith("PostgreSQL: ")


def node_with_users(*users):
    """Return a node that serves a chain with one block for each user."""
    node = FakeNode()
    for number, user_id in enumerate(users):
        raw = encode_transaction(
            transaction_id=bytes([number]) * 16, user_id=user_id, kind="k", payload={"n": 1.5}
        )
        node.seal([raw])
    return node


def test_the_chain_that_a_node_serves_is_verified():
    """The chain is longer than one request, and one of the two nodes lags."""
    users = [f"user-{number}" for number in range(40)]
    with serving(node_with_users(*users), node_with_users(*users[:20])) as (one, two):
        result = run("verify", "--node", one, "--node", two)
    assert (result.code, result.stderr) == (0, "")
    rows = [line.split() for line in result.stdout.splitlines()[1:3]]
    assert f"{two}: 20 user transactions, 1 internal" in result.stdout
    for scope in ("serve over HTTP", "files, pass --data-dir", "pass --postgres"):
        assert scope in result.stdout
    assert rows == [["node", one, "41", "41", "valid"], ["node", two, "21", "21", "valid"]]


def test_a_node_that_serves_a_forged_block_is_named():
    """The node serves a block with an invalid signature."""
    node = node_with_users("alice", "bob", "carol")
    block = node.blocks[2]
    node.blocks[2] = replace(block, signature=bytes(64))
    with serving(node) as (url,):
        result = run("verify", "--node", url)
    assert result.code == ExitCode.VERIFY_FAILED
    assert result.error.startswith(f"{url}: block 2: signature: ")


def test_a_fork_between_nodes_is_named():
    """Each chain is valid, but together they prove a fork."""
    with serving(node_with_users("alice", "bob"), node_with_users("alice", "eve")) as (one, two):
        result = run("verify", "--node", one, "--node", two)
    assert result.code == ExitCode.VERIFY_FAILED
    assert result.error.startswith(f"{two}: block 2: fork: the hash is ")


def test_a_block_that_a_node_cannot_serve_is_named():
    """A node fails verification if it cannot serve a block that it claims to have."""
    node = node_with_users("alice", "bob")
    with serving(node) as (url,):
        node.damaged = {1}
        damaged = run("verify", "--node", url, "--timeout", "0.3")
    assert damaged.code == ExitCode.UNREACHABLE
    assert "block 1 is damaged" in damaged.error


def test_the_genesis_of_a_node_can_be_pinned(tmp_path):
    """Without a pinned genesis, a node could serve a fabricated chain."""
    node = node_with_users("alice")
    own, other = tmp_path / "own.json", tmp_path / "other.json"
    own.write_text(dump_genesis(genesis_of(node.blocks[0])))
    other.write_text(dump_genesis(genesis_of(make_genesis(name="other"))))
    with serving(node) as (url,):
        assert run("verify", "--node", url, "--genesis", own).code == 0
        result = run("verify", "--node", url, "--genesis", other)
    assert result.code == ExitCode.VERIFY_FAILED
    assert "block 0: cluster: " in result.error


def test_damaged_pages_are_not_attributed_to_block_0(stage, monkeypatch):
    """LMDB detects the damage after some valid blocks."""

    def walk(chain, **_options):
        yield Step(0, 1)
        raise DamagedStoreError(stage.folder, "a page is damaged")

    monkeypatch.setattr(verify, "audit_store", walk)
    result = stage.verify()
    assert ExitCode.CORRUPT == result.code
    assert "a page is damaged" in result.stderr
    assert "block 0" not in result.stdout


def test_os_errors_are_expected_only_in_directory_commands():
    """Elsewhere an OSError may be a bug, which must not be hidden."""
    with pytest.raises(ConnectionResetError), known_errors():
        raise ConnectionResetError
    with pytest.raises(CommandError) as caught, known_errors(includes_os_errors=True):
        raise PermissionError(13, "denied", "chain")
    assert ExitCode.FOLDER_UNWRITABLE == caught.value.exit_code
