"""`bitnexus proof`: gets a proof, keeps it, and verifies it without any node."""

import json
from hashlib import sha256

import httpx
import pytest
from nacl.signing import SigningKey

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.membership.members import Genesis, dump_genesis, genesis_of
from bitnexus.node.proofs.signed_head import parse_head
from bitnexus.node.protocol.outcomes import NodeReceipt
from tests.node.cli_stage import run, serving
from tests.node.fake_chain import raw_of
from tests.node.fake_ledger import START_US, FakeNode
from tests.node.proofs.bank import lines
from tests.node.proofs.tampering import BANK, SIGNED, tampered_statements
from tests.storage.bank import ANN, BEN, EVE
from tests.support.own_cluster import trusting

ID = "0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"


@pytest.fixture
def kept(tmp_path):
    """A saved proof from a node that has since stopped."""
    out = tmp_path / "proof.json"
    with serving(FakeNode()) as (url,):
        run("submit", "--user", "alice", "--kind", "k", "--payload", "1", "--id", ID, "--node", url)
        result = run("proof", ID, "--node", url, "--out", out)
        assert (0, "") == (result.code, result.stderr)
        assert "alice" in result.stdout
        assert "Check that the cluster id" in result.stdout
        assert ExitCode.ALREADY_THERE == run("proof", ID, "--node", url, "--out", out).code
        full = run("proof", "get", ID, "--node", url, "--json")
        assert json.loads(out.read_bytes()) == full.document
        other = run("proof", "get", ID, "--node", url, "--cluster-id", "00" * 32)
        assert ExitCode.VERIFY_FAILED == other.code
        assert "belongs to another cluster" in other.error
        unknown = run("proof", ID[:-1] + "3", "--node", url)
        assert ExitCode.NOT_FOUND == unknown.code
    return out


def test_the_verdict_is_the_first_line(kept):
    assert run("proof", "verify", kept, trusting(kept)).stdout.startswith("The proof is valid: ")


def test_a_proof_that_is_cut_anywhere_is_reported_as_incomplete(kept):
    whole = kept.read_bytes().rstrip()
    for size in range(1, len(whole), 97):
        kept.write_bytes(whole[:size])
        result = run("proof", "verify", kept, trusting(kept))
        assert ExitCode.VERIFY_FAILED == result.code
        assert "it is incomplete" in result.error
    kept.write_bytes(whole.replace(b":", b";", 1))
    assert "incomplete" not in run("proof", "verify", kept, trusting(kept)).error


def test_a_proof_is_verified_by_the_genesis_alone(kept, tmp_path):
    """The cluster id works too, and no request is sent."""
    node = FakeNode()
    genesis = tmp_path / "genesis.json"
    genesis.write_text(dump_genesis(Genesis("test", START_US, (node.member,))), encoding="utf-8")
    for options in (("--genesis", genesis), ("--cluster-id", node.cluster_id.hex())):
        result = run("proof", "verify", kept, *options)
        assert (0, "") == (result.code, result.stderr)
        assert "Compare" not in result.stdout
    document = run("proof", "verify", kept, trusting(kept), "--json").document
    assert (ID, "alice", 1, 1, "node1") == tuple(
        document[name] for name in ("id", "user_id", "payload", "index", "signer")
    )
    assert "2023-11-14T22:13:21.000000Z" == document["timestamp"]


def test_an_invalid_proof_gives_one_line_of_error(kept):
    """The error has its own exit code and names the invalid field."""
    other = run("proof", "verify", kept, "--cluster-id", "00" * 32)
    assert ExitCode.VERIFY_FAILED == other.code
    assert "cluster_id: the proof belongs to another cluster" in other.error
    kept.write_text(kept.read_text().replace('"position":0', '"position":1'))
    changed = run("proof", "verify", kept, trusting(kept))
    assert ExitCode.VERIFY_FAILED == changed.code
    assert "transaction_path: the transaction does not match" in changed.error


def test_the_checker_is_written_as_nodes_serve_it(tmp_path):
    """The hash therefore shows whether a node served a different checker."""
    file = tmp_path / "checker.html"
    result = run("proof", "checker", file, "--json")
    assert (0, "") == (result.code, result.stderr)
    assert sha256(file.read_bytes()).hexdigest() == result.document["sha256"]
    with serving(FakeNode()) as (url,):
        served = httpx.get(f"{url}/checker.html", trust_env=False)
    assert file.read_bytes() == served.content
    assert 'attachment; filename="bitnexus-checker.html"' == served.headers["content-disposition"]
    assert ExitCode.ALREADY_THERE == run("proof", "checker", file).code


def test_proof_verify_refuses_bad_arguments(tmp_path):
    """The cases are a missing file, a bad cluster id, and both trust options together."""
    assert (
        ExitCode.INPUT == run("proof", "verify", tmp_path / "none", "--cluster-id", "00" * 32).code
    )
    assert ExitCode.USAGE == run("proof", "verify", tmp_path, "--cluster-id", "x").code
    both = ("--cluster-id", "00" * 32, "--genesis", tmp_path)
    assert ExitCode.USAGE == run("proof", "verify", tmp_path, *both).code
    assert ExitCode.CONFIG == run("proof", "verify", tmp_path, "--genesis", tmp_path / "no").code
    assert ExitCode.USAGE == run("proof", "x" * 257).code


def make_node(*numbers, cluster="test"):
    """A ledger with a block for each number."""
    node = FakeNode(cluster)
    genesis = node.blocks[0]
    known_id = transaction_id(genesis.transactions[0])
    receipt = NodeReceipt(known_id, 0, 0, genesis.hash, genesis.timestamp_us)
    node._receipts[known_id] = (receipt, genesis.transactions[0])
    for number in numbers:
        node.seal([raw_of(number)])
    return node


@pytest.fixture(scope="module")
def kept_head(tmp_path_factory):
    """The head of four blocks in a file."""
    out = tmp_path_factory.mktemp("kept") / "monday.head"
    with serving(make_node(1, 2, 3)) as (url,):
        result = run("head", "get", "--node", url, "--out", out)
        assert (0, f"{out} contains the head of 4 blocks, signed by node1\n") == (
            result.code,
            result.stdout,
        )
        assert out.read_text() == run("head", "get", "--node", url).stdout
        assert ExitCode.ALREADY_THERE == run("head", "get", "--node", url, "--out", out).code
        other = run("head", "get", "--node", url, "--cluster-id", "00" * 32)
        assert ExitCode.VERIFY_FAILED == other.code
        document = run("head", "get", "--node", url, "--json").document
        assert (4, "node1", out.read_text()) == tuple(
            document[name] for name in ("size", "signer", "head")
        )
    return out


def test_a_chain_that_has_only_grown(kept_head, tmp_path):
    node = make_node(1, 2, 3, 4, 5)
    genesis = tmp_path / "genesis.json"
    genesis.write_text(dump_genesis(genesis_of(node.blocks[0])))
    with serving(node) as (url,):
        for known in ((), ("--genesis", genesis), ("--cluster-id", node.cluster_id.hex())):
            result = run("head", "verify", kept_head, "--node", url, *known)
            assert (0, "") == (result.code, result.stderr)
            assert "has only grown: 2 blocks added to the 4 in" in result.stdout
        document = run("head", "verify", kept_head, "--node", url, "--json").document
        assert (True, 4, 6) == (
            document["ok"],
            document["kept"]["size"],
            document["latest"]["size"],
        )


@pytest.mark.parametrize(
    ("encoding", "newline"), [("utf-8", "\r\n"), ("utf-8-sig", "\n"), ("utf-16", "\r\n")]
)
def test_a_head_that_was_saved_on_windows(kept_head, tmp_path, encoding, newline):
    file = tmp_path / "windows.head"
    file.write_text(kept_head.read_text(), encoding=encoding, newline=newline)
    with serving(make_node(1, 2, 3, 4)) as (url,):
        result = run("head", "verify", file, "--node", url)
    assert (0, "") == (result.code, result.stderr)


@pytest.mark.parametrize(
    ("node", "words"),
    [
        (make_node(1, 2, 4, 5, 6), "not a prefix of the current chain"),
        (make_node(1, 2, 4), "not a prefix of the current chain"),
        (make_node(1, 2), "covers 4 blocks, but the chain has only 3: the chain was truncated"),
        (make_node(1, 2, 3, cluster="other"), "but the nodes serve bitnexus-ledger/"),
    ],
    ids=["cut-and-grown-anew", "last-block-changed", "cut", "other-ledger"],
)
def test_a_chain_that_has_not_only_grown(kept_head, node, words):
    with serving(node) as (url,):
        result = run("head", "verify", kept_head, "--node", url)
    assert (ExitCode.VERIFY_FAILED, True) == (result.code, words in result.error)


def test_foreign_or_altered_head_is_refused(kept_head, tmp_path):
    """The cases are another cluster id, a changed size, an unknown signer and a missing file."""
    node = make_node(1, 2, 3, 4)
    note = kept_head.read_text()
    stranger = tmp_path / "stranger.head"
    stranger.write_text(parse_head(note).head.signed(SigningKey(b"9" * 32)))
    changed = tmp_path / "changed.head"
    changed.write_text(note.replace("\n4\n", "\n3\n"))
    with serving(node) as (url,):
        for file, known, words in (
            (kept_head, ("--cluster-id", "00" * 32), "is a head of"),
            (changed, (), "was not signed by a member"),
            (stranger, (), "was not signed by a member"),
            (tmp_path / "genesis.json", (), ""),
        ):
            result = run("head", "verify", file, "--node", url, *known)
            expected = ExitCode.VERIFY_FAILED if words else ExitCode.INPUT
            assert (expected, True) == (result.code, words in result.error)


@pytest.mark.parametrize(
    ("name", "outcome", "code"),
    [
        ("payment", "posted", ExitCode.OK),
        ("decline", "declined", ExitCode.NOT_A_PAYMENT),
        ("hold", "held", ExitCode.NOT_A_PAYMENT),
        ("void", "voided", ExitCode.NOT_A_PAYMENT),
    ],
)
def test_only_a_payment_verifies_without_an_opt_in(tmp_path, name, outcome, code):
    file = tmp_path / "proof.json"
    file.write_text(json.dumps(BANK.decision(name, "ada"), indent=2), encoding="utf-16")
    shown, as_json = (
        run("proof", "verify", file, trusting(file)),
        run("proof", "verify", file, trusting(file), "--json"),
    )
    assert (code, code, outcome) == (shown.code, as_json.code, as_json.document["outcome"])
    allowed = run("proof", "verify", file, trusting(file), "--allow", outcome)
    assert (0, shown.stdout) == (allowed.code, allowed.stdout)
    assert (code == 0) == ("The proof is valid" in shown.stdout) != ("NOT A PAY" in shown.stdout)
    assert ExitCode.USAGE == run("proof", "verify", file, trusting(file), "--allow", "all").code


def test_verify_reports_and_requires_signers(tmp_path, kept):
    file = tmp_path / "signed.json"
    file.write_text(json.dumps(SIGNED.decision("payment", "vault")))
    shown = run("proof", "verify", file, trusting(file), "--signed-by", ANN, "--signed-by", BEN)
    rows = [" ".join(line.split()) for line in shown.stdout.splitlines()]
    assert 0 == shown.code
    assert {f"signed by {ANN}", f"signed by {BEN}", f"keys {ANN}", "threshold 2"} <= set(rows)
    document = run("proof", "verify", file, trusting(file), "--json").document
    assert [BEN, ANN] == document["signed_by"] == document["state"]["keys"]
    for proof in (file, kept):
        missing = run("proof", "verify", proof, trusting(proof), "--signed-by", EVE)
        assert (ExitCode.VERIFY_FAILED, "", True) == (
            missing.code,
            missing.stdout,
            EVE in missing.error,
        )
    assert ExitCode.USAGE == run("proof", "verify", file, trusting(file), "--signed-by", "ann").code
    file.write_text(lines(SIGNED.statement("vault")))
    assert [BEN, ANN] == run("proof", "verify", file, trusting(file), "--json").document["entries"][
        1
    ]["signed_by"]
    assert ExitCode.USAGE == run("proof", "verify", file, trusting(file), "--signed-by", ANN).code


def test_verify_reports_what_is_withheld(tmp_path):
    file = tmp_path / "proof.json"
    file.write_text(json.dumps(BANK.decision("versioned", "shop", scope={"shop"})))
    assert "the operation and 1 part" in run("proof", "verify", file, trusting(file)).stdout


@pytest.mark.parametrize("is_streamed", [False, True])
def test_statement_verifies_only_if_it_is_complete(tmp_path, monkeypatch, is_streamed):
    file, text = tmp_path / "statement.jsonl", lines(BANK.statement("ada", limit=2))
    if is_streamed:
        monkeypatch.setattr("bitnexus.node.proofs.verify.MAX_PROOF_BYTES", len(text) // 2)
    file.write_text(text)
    proved = run(
        "proof", "verify", file, trusting(file), "--json", "--cluster-id", BANK.cluster_id.hex()
    ).document
    assert ("77.01", 11) == (proved["closing_balance"], len(proved["entries"]))
    file.write_text(tampered_statements()["dropped last page"][0])
    result = run("proof", "verify", file, trusting(file))
    assert (ExitCode.VERIFY_FAILED, "") == (result.code, result.stdout)
    assert "later entries may be missing" in result.error
