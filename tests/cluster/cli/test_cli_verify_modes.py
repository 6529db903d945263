"""Every mode of `bitnexus verify` gives the same verdict, and checks every shown field."""

import copy
import hashlib
import json
import re
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cache
from itertools import product

import pytest
from msgspec import structs

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.offline.audit import ChainAuditor, check_served_block
from bitnexus.cluster.offline.export import What
from bitnexus.cluster.offline.export_audit import ExportFaultError, audit_export
from bitnexus.cluster.offline.export_proof import checksum_of, proof_path
from bitnexus.cluster.offline.linked_chain import LinkedChain
from bitnexus.consensus.block import Sealer, encode_transaction
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.membership.members import dump_genesis, genesis_of
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.api.messages.serializers import verifiable_block
from bitnexus.node.protocol.account_types import encode_exact
from bitnexus.node.protocol.shapes import HistoryItem
from bitnexus.node.recovery.repository.repository import (
    FORMAT,
    MANIFEST,
    RepositoryManifest,
    open_repository,
)
from tests.cluster.offline.bank_chains import ACCOUNTS, PAYMENTS, decide
from tests.node.archive_stage import export_blocks, make_folder
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.node.proofs.authors_bank import AUTHORS
from tests.node.proofs.tampering import edited, field_edits, fields_of
from tests.storage.bank import Bank, replaced_in
from tests.storage.builders import CREATED_US, make_genesis, make_key
from tests.storage.membership_chain import MembershipChain

MODES = ("--data-dir", "--node", "--repository", "--backup-of", *What)
SHARED = ("through", "transactions", "cluster_records", "changes", "cluster_id", "block_hash")


@pytest.fixture
def source(tmp_path, monkeypatch):
    """Stores blocks for a mode, and returns the options of `verify` that select them."""
    monkeypatch.setattr("bitnexus.storage.chain.store.check_links", lambda *_: None)

    def store(mode, blocks):
        path = tmp_path / mode.strip("-")
        if mode in What:
            with pytest.MonkeyPatch.context() as patch:  # a forger's exporter checks no signature
                patch.setattr(LinkedChain, "_check_seal", lambda *_: None)
                export_blocks(blocks, path, mode)
            return "--export", path
        if mode == "--node":
            node = FakeNode()
            node.cluster_id = node.incarnation = blocks[0].hash
            node.blocks = list(blocks)
            return mode, *stack.enter_context(serving(node))
        if mode == "--data-dir":
            return mode, make_folder(path, blocks, committed=blocks[-1].index)
        repository = open_repository(str(tmp_path / f"{path.name}-segments"))
        manifest = RepositoryManifest(FORMAT, genesis_of(blocks[0]).name, blocks[0].hash.hex())
        repository.objects.create(MANIFEST, encode(manifest))
        repository.add(blocks)
        if mode == "--repository":
            return mode, repository.location
        make_folder(path, blocks, committed=blocks[-1].index)
        with (path / "node.toml").open("a") as file:
            file.write(f'backup_repository = "{repository.location}"\n')
        return mode, path

    with ExitStack() as stack:
        yield store


def recovered():
    chain = MembershipChain(3, records=2)
    chain.change(ChangeKind.ADD, 4)
    chain.change(ChangeKind.RECOVER, 3, by=3, term=2)
    chain.record(by=3, term=3)
    return chain.blocks


def test_every_mode_reports_the_same_valid_chain_and_its_forced_recovery(source):
    blocks, verdicts = recovered(), []
    trust = "--cluster-id", blocks[0].hash.hex()
    for mode in MODES:
        options = *source(mode, blocks), *trust
        assert "BREAK AT BLOCK 4 " in run("verify", *options).stdout, mode
        verdict = run("verify", *options, "--json").document["verdicts"][0]
        assert verdict["finding"] is None
        verdicts.append({name: verdict[name] for name in SHARED})
    assert [verdicts[0]] * len(MODES) == verdicts
    assert ["add", "recover"] == [change["kind"] for change in verdicts[0]["changes"]]
    assert blocks[0].hash.hex() == verdicts[0]["cluster_id"]
    assert blocks[-1].hash.hex() == verdicts[0]["block_hash"]


@pytest.mark.parametrize("mode", MODES)
def test_every_mode_trusts_the_same_cluster_id(source, tmp_path, mode):
    blocks, stranger = recovered(), make_genesis(name="other")
    own, other = blocks[0].hash.hex(), stranger.hash.hex()
    for block in (blocks[0], stranger):
        (tmp_path / block.hash.hex()).write_text(dump_genesis(genesis_of(block)))
    command = "verify", *source(mode, blocks)
    for options, pinned, is_valid in [
        ((), own, True),
        ((), other, False),
        (("--cluster-id", own), other, True),
        (("--cluster-id", other), own, False),
        (("--genesis", tmp_path / own), other, True),
        (("--genesis", tmp_path / other), own, False),
    ]:
        result = run(*command, *options, env={"BITNEXUS_CLUSTER_ID": pinned})
        assert (ExitCode.OK if is_valid else ExitCode.VERIFY_FAILED) == result.code, result
        assert is_valid or f"cluster: the chain is not of the cluster {other}" in result.error
        assert "The cluster id is" not in result.stdout
    unpinned = run(*command)
    if mode in What:
        assert ExitCode.USAGE == unpinned.code
    else:
        assert f"The cluster id is {own}. Check it" in unpinned.stdout


def test_nodes_must_belong_to_the_cluster_of_the_data_directory(source):
    result = run("verify", *source("--data-dir", recovered()), *source("--node", Bank().trade()))
    assert ExitCode.VERIFY_FAILED == result.code
    assert "block 0: cluster: " in result.error


def earlier_time(bank):
    bank.tip, bank.now_us = structs.replace(bank.tip, timestamp_us=0), CREATED_US
    bank.seal()


def lower_term(bank):
    bank.seal(term=2)
    bank.tip = structs.replace(bank.tip, term=1)
    bank.seal(term=1)


def stranger(bank):
    member, bank._sealer = bank._sealer, Sealer(make_key(9), bank.genesis.hash, bank.random)
    bank.seal(term=2)
    bank._sealer = member


def unsigned_new_term(bank):
    bank.chain[-1] = replace(bank.seal(term=2), signature=bank.chain[-2].signature)


def second_genesis(bank):
    fields = {"user_id": "cluster", "kind": "genesis", "payload": {}}
    bank.seal([encode_transaction(transaction_id=bytes(16), **fields)])


def wrong_balance(bank):
    (decision,) = bank.decided(bank.transfer("ada", "shop", "1"))
    bank.seal([replaced_in(decision, "4299", "9299")])


DEFECTS = {
    "timestamp: ": earlier_time,
    "term: 1 after 2": lower_term,
    "sealer: ": stranger,
    "signature: ": unsigned_new_term,
    "transaction 0: kind: genesis": second_genesis,
    "transaction 0: id: ": lambda bank: bank.seal(bank.chain[1].transactions),
    "decision: transaction 0: results: ": wrong_balance,
}
"""The start of each finding, and a function that appends such a block."""


@pytest.mark.parametrize("words", DEFECTS)
def test_every_mode_reports_the_same_invalid_block(source, words):
    """A member has sealed the next block, so that only a check of each block finds the defect."""
    bank = Bank()
    bank.trade()
    DEFECTS[words](bank)
    index = bank.tip.index
    bank.seal(term=2)
    findings = []
    for mode in MODES:
        options = *source(mode, bank.chain), "--cluster-id", bank.genesis.hash.hex(), "--json"
        result = run("verify", *options)
        assert ExitCode.VERIFY_FAILED == result.code, mode
        findings.append(result.document["verdicts"][0]["finding"])
    expected = findings[0]["what"]
    assert expected.startswith(words)
    for mode, finding in zip(MODES, findings, strict=True):
        assert index == finding["index"], mode
        assert finding["what"].endswith(expected), mode  # an export also names the line


@pytest.mark.parametrize("mode", MODES)
def test_every_mode_rejects_a_malformed_record(source, mode):
    """The wording differs, because a block's JSON with such a record cannot be decoded."""
    chain = MembershipChain(3, records=1)
    chain.seal([ENCODER.encode((bytes(16), "", "note", 1))])
    chain.record()
    result = run("verify", *source(mode, chain.blocks), "--cluster-id", chain.genesis.hash.hex())
    assert ExitCode.VERIFY_FAILED == result.code
    assert re.search("block 2: .*user_id", result.error)


@cache
def chains():
    """Return chains that together have every kind of record, operation, result and block."""
    payments = Bank()
    payments.seal(version=3)
    decide(payments, ACCOUNTS + PAYMENTS.strip())
    return recovered(), Bank().trade_signed(), payments.chain, AUTHORS.blocks


def encode(document):
    return encode_exact(document) + b"\n"


def edits_of(document):
    """Yield a description and the JSON line for each way to add, remove or change one field."""
    for path, changed in field_edits(document):
        yield ("change", path), encode(changed)
    for path, value in [("0", document), *fields_of(document, "0.")]:

        def line(new, path=path):
            return encode(edited([document], path, new)[0])

        if type(value) is int and path != "0":
            yield ("retype", path), line(float(value))
        if isinstance(value, dict):
            for name in value:
                yield ("remove", path, name), line({n: v for n, v in value.items() if n != name})
            # A verifier that compares bytes accepts a record's optional field in only one place.
            items = list(value.items())
            places = range(len(items) + 1) if "payload" in value else [len(items)]
            for name, place in product(ADDITIONS.keys() - value.keys(), places):
                added = dict([*items[:place], (name, ADDITIONS[name]), *items[place:]])
                yield ("add", path, f"{name} at {place}"), line(added)
    name, value = next(iter(document.items()))
    yield ("repeat", name), encode({name: value})[:-2] + b"," + encode(document)[1:]


ADDITIONS = {"signers": ["ab" * 32], "author": "cfo", "transfers": [], "approved_by": "cfo"}
"""The optional fields of records and blocks, and an unknown field."""


def test_additions_include_every_optional_field_of_a_record():
    assert {one.name for one in structs.fields(HistoryItem) if not one.required} <= set(ADDITIONS)


def distinct_edits(documents, one_in, seen):
    """Yield the number of a document, an edit and its line. Each kind of field is edited once.

    `PYTHONHASHSEED` selects a part of the edits, but all additions to the outermost object remain.
    """
    for number, document in enumerate(documents):
        outline = frozenset(document)
        if seen.issuperset(fields := {(outline, generic(path)) for path, _ in fields_of(document)}):
            continue
        seen |= fields
        for edit, line in edits_of(document):
            kind = outline, *map(generic, edit)
            if kind not in seen and (edit[:2] == ("add", "0") or hash(kind) % one_in == 0):
                yield number, edit, line
            seen.add(kind)


def generic(path):
    return ".".join("N" if part.isdigit() else part for part in path.split("."))


def forge(file, lines, proof):
    """Write an export as its holder would, with the checksums that match the edited lines."""
    opening, *blocks, mark = copy.deepcopy(proof)
    remaining, text = iter(lines), b"".join(lines)
    for block in blocks:
        block[2] = "".join(checksum_of(next(remaining)) for _ in block[2][::4])
    mark |= {"bytes": len(text), "sha256": hashlib.sha256(text).hexdigest()}
    file.write_bytes(text)
    proof_path(file).write_bytes(b"".join(map(encode, [opening, *blocks, mark])))


SHARES = pytest.mark.parametrize("one_in", [4, pytest.param(1, marks=pytest.mark.thorough)])


@SHARES
@pytest.mark.parametrize("what", What)
def test_no_field_of_an_export_can_be_added_removed_or_changed(tmp_path, what, one_in):
    seen, accepted, count = set(), [], 0
    for chain_number, blocks in enumerate(chains()):
        export_blocks(blocks, file := tmp_path / str(chain_number), what)
        lines = file.read_bytes().splitlines(keepends=True)
        proof = list(map(json.loads, proof_path(file).read_bytes().splitlines()))
        documents = list(map(json.loads, lines))
        forge(file, list(map(encode, documents)), proof)
        assert blocks[-1].hash == audit_export(file).tally.block_hash
        for number, edit, line in distinct_edits(documents, one_in, seen):
            forge(file, [*lines[:number], line, *lines[number + 1 :]], proof)
            count += 1
            with suppress(ExportFaultError):
                audit_export(file)
                accepted.append((chain_number, number, edit))
    assert [] == accepted
    assert count > 50


@SHARES
def test_no_field_of_a_served_block_can_be_added_removed_or_changed(one_in):
    seen, accepted, count = set(), [], 0
    for chain_number, blocks in enumerate(chains()):

        def finding(index, served, blocks=blocks):
            auditor = ChainAuditor()
            assert auditor.adopt(blocks[:index]) is None
            return check_served_block(auditor, served).finding

        documents = [json.loads(encode(verifiable_block(block))) for block in blocks]
        for index, document in enumerate(documents):
            assert finding(index, json.dumps(document, indent=1, sort_keys=True).encode()) is None
        for index, edit, line in distinct_edits(documents, one_in, seen):
            count += 1
            if finding(index, line) is None:
                accepted.append((chain_number, index, edit))
    assert [] == accepted
    assert count > 50


def test_command_names_a_field_that_a_node_adds(source, monkeypatch):
    def with_approval(block, items):
        return json.loads(encode(verifiable_block(block, items))) | {"approved_by": "cfo"}

    monkeypatch.setattr("bitnexus.node.api.handlers.reads.verifiable_block", with_approval)
    result = run("verify", *source("--node", recovered()))
    assert ExitCode.VERIFY_FAILED == result.code
    assert "block 0: the field '$.approved_by' does not match the block" in result.error


def test_failed_export_counts_only_the_blocks_that_a_signature_covers(source):
    blocks = recovered()
    _, file = source(What.TRANSACTIONS, blocks)
    proof = list(map(json.loads, proof_path(file).read_bytes().splitlines()))
    lines = file.read_bytes().splitlines(keepends=True)
    lines[2] = encode(json.loads(lines[2]) | {"user_id": "mallory"})
    forge(file, lines, proof)
    result = run("verify", "--export", file, "--cluster-id", blocks[0].hash.hex(), "--json")
    (verdict,) = result.document["verdicts"]
    assert (1, 3) == (verdict["through"], verdict["finding"]["index"])
