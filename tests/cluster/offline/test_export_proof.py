"""An export's proof file: what `export --resume` and `verify --export` detect, and where."""

import json
import random

import msgspec
import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.offline.export import MARKED_BYTES, BrokenChainError, What, lines_of
from bitnexus.cluster.offline.export import export as write_export
from bitnexus.cluster.offline.export_audit import ExportFaultError, audit_export
from bitnexus.cluster.offline.export_proof import ExportProofError
from bitnexus.consensus.block import SIGNATURE_BYTES, assemble_block
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.membership.members import dump_genesis, genesis_of
from bitnexus.consensus.merkle import transactions_root
from tests.node.archive_stage import BLOCKS, back_up, make_folder
from tests.node.cli_stage import run
from tests.node.proofs.tampering import field_edits, repeated_keys
from tests.storage.builders import make_transaction
from tests.storage.membership_chain import MembershipChain
from tests.support.own_cluster import trusting

WHAT = pytest.mark.parametrize("what", ["blocks", "transactions"])


def make_member_chain(seed=0):
    """Return a chain with full and empty blocks, two leaders and two membership changes."""
    member_chain = MembershipChain(3)
    member_chain.random = random.Random(seed)
    for number in range(1, BLOCKS + 1):
        if number in {20, 40}:
            kind = ChangeKind.ADD if number == 20 else ChangeKind.REMOVE
            member_chain.change(kind, 4, by=1 + number // 30, term=1 + number // 30)
            continue
        count = 3 if number % 10 else 0
        transactions = [make_transaction(member_chain.random, memo="Grüße\n") for _ in range(count)]
        member_chain.seal(transactions, by=1 + number // 30, term=1 + number // 30)
    return member_chain


MEMBER_CHAIN = make_member_chain()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return make_folder(tmp_path_factory.mktemp("n") / "n2", MEMBER_CHAIN.blocks, committed=BLOCKS)


@pytest.fixture(scope="module")
def made(tmp_path_factory, folder):
    """A complete export of each kind, for tests to copy."""
    base = tmp_path_factory.mktemp("made")
    for what in ("blocks", "transactions"):
        assert 0 == export(folder, base / what, what).code
    return base


def export(folder, output, what, *options):
    return run("export", "--data-dir", folder, "--output", output, "--what", what, *options)


def copied(made, what, to):
    """Copy a complete export with its proof, and return its lines."""
    for ending in ("", ".proof"):
        (to / f"{what}{ending}").write_bytes((made / f"{what}{ending}").read_bytes())
    return to / what, (made / what).read_bytes().splitlines(keepends=True)


def content(file):
    return file.read_bytes(), proof_of(file).read_bytes()


def proof_of(file):
    return file.with_name(f"{file.name}.proof")


def verify(file, *options):
    pinned = {"BITNEXUS_CLUSTER_ID": MEMBER_CHAIN.genesis.hash.hex()}
    return run("verify", "--export", file, *options, env=pinned)


def changed(line):
    """Return the line with another amount."""
    return line.replace(b'"amount":', b'"amount":1', 1)


EDITS = {
    "changed": (17, lambda lines: [*lines[:16], changed(lines[16]), *lines[17:]]),
    "removed": (17, lambda lines: lines[:16] + lines[17:]),
    "swapped": (17, lambda lines: [*lines[:16], lines[17], lines[16], *lines[18:]]),
    "added": (17, lambda lines: [*lines[:16], lines[3], *lines[16:]]),
    "first": (1, lambda lines: lines[1:]),
}


@WHAT
@pytest.mark.parametrize("edit", EDITS)
def test_a_changed_line_is_named(tmp_path, folder, made, what, edit):
    """Both a resumed export, which writes nothing, and an auditor without a node find the line."""
    file, lines = copied(made, what, tmp_path)
    number, change = EDITS[edit]
    file.write_bytes(b"".join(change(lines)))
    before = content(file)
    resumed = export(folder, file, what, "--resume")
    assert (ExitCode.REFUSED, before) == (resumed.code, content(file))
    assert f"line {number} " in resumed.error
    audited = verify(file)
    assert ExitCode.VERIFY_FAILED == audited.code
    assert f"line {number}: " in audited.stderr


@WHAT
def test_lines_after_the_last_block_are_refused(tmp_path, folder, made, what):
    file, lines = copied(made, what, tmp_path)
    file.write_bytes(b"".join([*lines, lines[-1]]))
    before = content(file)
    resumed = export(folder, file, what, "--resume")
    assert (ExitCode.REFUSED, before) == (resumed.code, content(file))
    audited = verify(file)
    assert (ExitCode.VERIFY_FAILED, True) == (
        audited.code,
        f"line {len(lines) + 1}: " in audited.stderr,
    )


@WHAT
def test_a_file_without_a_proof_is_compared_whole_and_gets_one(tmp_path, folder, made, what):
    """Releases without proofs wrote such files."""
    file, lines = copied(made, what, tmp_path)
    whole = content(file)
    proof_of(file).unlink()
    file.write_bytes(b"".join(EDITS["changed"][1](lines)))
    assert ExitCode.REFUSED == export(folder, file, what, "--resume").code
    assert not proof_of(file).exists()
    file.write_bytes(b"".join(lines[:40]))
    assert 0 == export(folder, file, what, "--resume").code
    assert whole == content(file)


@WHAT
def test_an_export_that_is_cut_off_is_completed(tmp_path, folder, made, what):
    """Verification names the incomplete line."""
    file, lines = copied(made, what, tmp_path)
    whole = content(file)
    file.write_bytes(b"".join(lines[:30])[:-9])
    audited = verify(file)
    assert (ExitCode.VERIFY_FAILED, True) == (audited.code, "line 30: " in audited.stderr)
    assert 0 == export(folder, file, what, "--resume").code
    assert whole == content(file)


@WHAT
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b'"sha256":"', b'"sha256":"0'),
        (b'"hash":"', b'"hash":"f'),
        (b'"lines":', b'"lines":1'),
        (b'"changes":[[', b'"changes":[[1'),
        (b'"signature":"', b'"signature":"0'),
        (b'"through":', b'"through":x'),
    ],
)
def test_a_changed_proof_is_refused(tmp_path, folder, made, what, old, new):
    file, _ = copied(made, what, tmp_path)
    proof = proof_of(file)
    proof.write_bytes(proof.read_bytes().replace(old, new))
    before = content(file)
    resumed = export(folder, file, what, "--resume")
    assert (ExitCode.REFUSED, before) == (resumed.code, content(file))
    assert str(proof) in resumed.error
    assert ExitCode.VERIFY_FAILED == verify(file).code


@WHAT
def test_edited_field_of_the_proof_is_rejected_or_not_reported(tmp_path, what):
    blocks = MEMBER_CHAIN.blocks[:4]
    file = tmp_path / "export"
    assert 0 == export(make_folder(tmp_path / "n2", blocks, committed=3), file, what).code
    parts = list(map(json.loads, proof_of(file).read_text().splitlines()))

    def reported(text):
        proof_of(file).write_text(text)
        try:
            proved = audit_export(file)
        except ExportFaultError, ExportProofError:
            return None
        return proved

    honest = reported("".join(f"{json.dumps(part)}\n" for part in parts))
    assert honest is not None
    for path, changed_parts in field_edits(parts):
        text = "".join(f"{json.dumps(part)}\n" for part in changed_parts)
        assert reported(text) in (None, honest), path
    assert {None} == set(map(reported, repeated_keys(parts)))


def test_a_changed_header_in_the_proof_is_found(tmp_path, folder, made):
    """No line is blamed, because the blocks differ from the signed blocks."""
    file, _ = copied(made, "transactions", tmp_path)
    lines = proof_of(file).read_bytes().splitlines(keepends=True)
    nonce = json.loads(lines[9])[0]
    lines[9] = lines[9].replace(str(nonce).encode(), str(nonce ^ 1).encode())
    proof_of(file).write_bytes(b"".join(lines))
    assert ExitCode.REFUSED == export(folder, file, "transactions", "--resume").code
    audited = verify(file)
    assert (ExitCode.VERIFY_FAILED, True) == (
        audited.code,
        "so the block fails verification" in audited.stderr,
    )


@WHAT
def test_file_and_proof_forged_together_are_found(tmp_path, folder, made, what):
    """An attacker can make both files consistent but cannot sign, so no digest is trusted alone."""
    file, _ = copied(made, what, tmp_path)
    forged = MembershipChain(3)
    for block in MEMBER_CHAIN.blocks[1:]:
        lies = [make_transaction(forged.random) for _ in block.transactions]
        transactions = lies if block.index == 7 else block.transactions
        forged.seal(transactions, by=9, term=block.term)
    other = make_folder(tmp_path / "forged", forged.blocks, committed=BLOCKS, number=1)
    for one in (file, proof_of(file)):
        one.unlink()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(
            "bitnexus.cluster.offline.linked_chain.LinkedChain._check_seal", lambda *_: None
        )
        patched.setattr("bitnexus.storage.chain.store.ChainStore._check_signer", lambda *_: None)
        assert 0 == export(other, file, what).code
    before = content(file)
    resumed = export(folder, file, what, "--resume")
    assert (ExitCode.REFUSED, before) == (resumed.code, content(file))
    assert f"line {2 if what == 'blocks' else 20} " in resumed.error
    assert ExitCode.VERIFY_FAILED == verify(file).code


@WHAT
def test_the_proof_of_another_ledger_is_refused(tmp_path, folder, made, what):
    other = MembershipChain(2)
    other.record()
    make_folder(tmp_path / "other", other.blocks, committed=1)
    assert 0 == export(tmp_path / "other", tmp_path / "others", what).code
    file, _ = copied(made, what, tmp_path)
    proof_of(file).write_bytes(proof_of(tmp_path / "others").read_bytes())
    before = content(file)
    resumed = export(folder, file, what, "--resume")
    assert (ExitCode.REFUSED, before) == (resumed.code, content(file))
    assert "is the proof of another export" in resumed.error
    known = ("--cluster-id", MEMBER_CHAIN.genesis.hash.hex())
    assert ExitCode.VERIFY_FAILED == verify(file, *known).code
    assert 0 == verify(tmp_path / "others", trusting(proof_of(tmp_path / "others"))).code
    assert ExitCode.VERIFY_FAILED == verify(tmp_path / "others", *known).code


@WHAT
def test_an_auditor_needs_the_ledger_id_and_the_two_files(tmp_path, made, what):
    genesis = tmp_path / "genesis.json"
    genesis.write_text(dump_genesis(genesis_of(MEMBER_CHAIN.genesis)))
    for known in (("--genesis", genesis), ("--cluster-id", MEMBER_CHAIN.genesis.hash.hex())):
        result = verify(made / what, *known)
        assert (0, "") == (result.code, result.stderr)
        assert "valid, its last block is signed by n3" in result.stdout
    (verdict,) = verify(made / what, "--json").document["verdicts"]
    assert (BLOCKS, MEMBER_CHAIN.blocks[-1].hash.hex(), "n3") == (
        verdict["through"],
        verdict["block_hash"],
        verdict["sealer"],
    )


def test_verify_export_refuses_bad_arguments(tmp_path, made):
    """The cases are a missing file, a missing proof, and a node given together with the file."""
    assert ExitCode.INPUT == verify(tmp_path / "none").code
    file, _ = copied(made, "blocks", tmp_path)
    proof_of(file).unlink()
    assert "--resume" in verify(file).error
    assert ExitCode.USAGE == verify(file, "--data-dir", tmp_path).code
    assert ExitCode.USAGE == run("verify", "--cluster-id", "00").code


@WHAT
def test_backup_or_another_member_can_resume_the_export(tmp_path, folder, what):
    """Neither has the key that authenticated the proof, so the file is verified on its own."""
    short = make_folder(tmp_path / "short", MEMBER_CHAIN.blocks[:45], committed=44, number=1)
    assert 0 == back_up(folder, tmp_path / "backup").code
    file = tmp_path / "lines"
    assert 0 == export(short, file, what).code
    assert 0 == export(tmp_path / "backup", file, what, "--resume").code
    assert 0 == export(folder, tmp_path / "whole", what).code
    assert (tmp_path / "whole").read_bytes() == file.read_bytes()
    assert 0 == verify(file).code


@WHAT
def test_a_checked_export_is_not_read_from_the_chain_again(tmp_path, folder, made, what):
    """Only genesis, the membership changes and the last block are read."""
    file, _ = copied(made, what, tmp_path)
    read = []
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(
            "bitnexus.cluster.offline.export.lines_of",
            lambda block, _: read.append(block) or iter(()),
        )
        patched.setattr(
            "bitnexus.cluster.offline.export.audit_export",
            lambda *_, **__: pytest.fail("read line by line"),
        )
        assert 0 == export(folder, file, what, "--resume").code
    assert [] == read


@WHAT
def test_proof_torn_by_a_power_cut_is_rebuilt(tmp_path, folder, made, what):
    """The proof may end at any byte, or with NUL bytes."""
    file, _ = copied(made, what, tmp_path)
    whole = content(file)
    proof = whole[1]
    for size in (0, 5, len(proof) // 2, len(proof) - 1):
        for rest in (b"", bytes(len(proof) - size)):
            proof_of(file).write_bytes(proof[:size] + rest)
            assert 0 == export(folder, file, what, "--resume").code
            assert whole == content(file)


class HeldSource:
    """A source of unverified blocks."""

    def __init__(self, blocks):
        self.through = len(blocks) - 1
        self.block = blocks.__getitem__
        self.blocks_from = lambda first: iter(blocks[first:])


@WHAT
@pytest.mark.parametrize("marked_bytes", [1, MARKED_BYTES])
@pytest.mark.parametrize("index", [33, BLOCKS - 1, BLOCKS])
def test_forged_block_is_not_added_to_the_proof(tmp_path, monkeypatch, what, marked_bytes, index):
    """The block is self-consistent, but no block links to it and no member signed it.

    Everything written after the last signed block is rolled back.
    """
    monkeypatch.setattr("bitnexus.cluster.offline.export.MARKED_BYTES", marked_bytes)
    lies = [make_transaction(random.Random(1))]
    header = msgspec.structs.replace(
        MEMBER_CHAIN.blocks[index].header,
        transactions_root=transactions_root(lies),
        transaction_count=1,
    )
    blocks = list(MEMBER_CHAIN.blocks)
    blocks[index] = assemble_block(header, bytes(SIGNATURE_BYTES), lies)
    file = tmp_path / "lines"
    options = {"what": What(what), "on_block": lambda _: None}
    with pytest.raises(BrokenChainError) as caught:
        write_export(HeldSource(blocks), file, may_resume=False, **options)
    assert caught.value.index in {index, index + 1}
    true = b"".join(line for one in MEMBER_CHAIN.blocks for line in lines_of(one, What(what)))
    assert true.startswith(file.read_bytes())
    write_export(HeldSource(MEMBER_CHAIN.blocks), file, may_resume=True, **options)
    assert true == file.read_bytes()


@WHAT
@pytest.mark.parametrize("secret", [None, b"k" * 32], ids=["any-source", "own-folder"])
def test_any_pair_that_a_crash_leaves_is_completed(tmp_path, monkeypatch, what, secret):
    """The file and the proof may each end anywhere, with or without trailing NUL bytes."""
    monkeypatch.setattr("bitnexus.cluster.offline.export.MARKED_BYTES", 3000)
    options = {"what": What(what), "on_block": lambda _: None, "secret": secret}
    file, source = tmp_path / "lines", HeldSource(MEMBER_CHAIN.blocks)
    write_export(source, file, may_resume=False, **options)
    whole, proof = content(file)
    assert proof.count(b'{"through"') > 3
    chance = random.Random(what)
    for _ in range(25):
        for path, full in ((file, whole), (proof_of(file), proof)):
            kept = full[: chance.randrange(len(whole) // 10, len(full) + 1)]
            path.write_bytes(kept + bytes(chance.choice([0, 0, 4096])))
        write_export(source, file, may_resume=True, **options)
        assert whole == file.read_bytes()
        assert BLOCKS == audit_export(file, cluster_id=MEMBER_CHAIN.genesis.hash).tally.through
