"""`--sign`, `--prepare`, `bitnexus key` and `bitnexus prepared`, against a real cluster."""

import json
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from bitnexus.cluster.errors import ExitCode
from tests.cluster.cli.tables import cells
from tests.node.cli_stage import run
from tests.node.nowhere import NOWHERE
from tests.node.protocol.key_files import DER, RAW, exported


@pytest.fixture
def keys(tmp_path, monkeypatch):
    """The public keys of a.pem and b.pem in the current directory."""
    monkeypatch.chdir(tmp_path)
    return [run("key", "new", f"{name}.pem").stdout.strip() for name in "ab"]


def test_key_files(keys):
    assert 0o600 == Path("a.pem").stat().st_mode & 0o777
    assert ExitCode.ALREADY_THERE == run("key", "new", "a.pem").code
    assert keys[0] == run("key", "show", "a.pem", "--json").document["public_key"]
    Path("text").write_text("not a key")
    for name in ("text", "missing.pem", "."):
        result = run("key", "show", name)
        assert (ExitCode.CONFIG, True) == (result.code, result.error.startswith(name))


def test_signed_commands_show_keys_and_signers(served, command, keys):
    _, ada, shop = served.open()
    both = "--sign a.pem --sign b.pem"
    changed = command(f"account update {ada} --keys {keys[0]} --keys {keys[1]} --threshold 2")
    assert changed.stdout.endswith("floor 0.00, debits need 2 of 2 keys\n")
    assert [["key", key] for key in sorted(keys)] == cells(command(f"account show {ada}"))[-2:]
    assert "2 of 2 keys" in command(f"balance {ada}").stderr
    declined = command(f"transfer {ada} {shop} 1 EUR --sign a.pem", ExitCode.DECLINED)
    assert "--sign KEYFILE" in declined.stderr
    hold = command(f"transfer {ada} {shop} 1 EUR --hold 60 {both} --json").document["id"]
    assert ["signed by", keys[1]] in cells(command(f"transfer {hold}"))
    assert ["signed by", keys[0]] in cells(command(f"void {hold} --sign a.pem"))
    record = command(f"submit --user {ada} --kind n --payload 1 --sign b.pem --json").document
    assert ["signed by", keys[1]] == cells(command(f"transaction {record['id']}"))[-1]
    command(f"transfer {hold} --prepare x.json", ExitCode.USAGE)
    command(f"account update {ada}", ExitCode.USAGE)
    command(f"account update {ada} --threshold 1 {both}", ExitCode.REFUSED)
    rotation = command(f"account update {ada} --keys {','.join(keys)} {both}", ExitCode.REFUSED)
    assert rotation.error.startswith("--threshold: is required")
    command(
        f"account update {ada} --keys none {both} --cluster-id {'0' * 64}", ExitCode.OTHER_CLUSTER
    )
    assert [] == command(f"account update {ada} --keys none {both} --json").document["keys"]


def test_keys_are_read_from_pem_and_der_files(served, command, keys):
    _, ada, shop = served.open()
    Path("a.pub").write_bytes(exported(load_pem_private_key(Path("a.pem").read_bytes(), None)))
    Path("b.der").write_bytes(DER)
    changed = command(f"account update {ada} --keys a.pub,b.der --threshold 1 --json").document
    assert sorted([keys[0], RAW.hex()]) == changed["keys"]
    paid = command(f"transfer {ada} {shop} 1 EUR --sign a.pem --json").document["id"]
    command(f"proof get {paid} --out proof.json")
    cluster = ("--cluster-id", command("status --json").document["cluster_id"])
    verdicts = [
        run("proof", "verify", "proof.json", *cluster, "--signed-by", file).code
        for file in ("a.pub", "b.der", "a.pem")
    ]
    assert [0, ExitCode.VERIFY_FAILED, ExitCode.USAGE] == verdicts
    missing = run("account", "update", ada, "--keys", "missing.pub")
    assert (ExitCode.INPUT, "missing.pub: No such file or directory") == (
        missing.code,
        missing.error,
    )


def test_imports_are_signed(served, command, keys):
    _, ada, shop = served.open()
    command(f"account update {ada} --keys {keys[0]}")
    Path("t.csv").write_text(f"date,from,to,amount,currency\n2026-01-02,{ada},{shop},5.00,EUR\n")
    transfer = command("import t.csv --sign a.pem --json").document["transfer"]
    assert ("posted", keys[:1]) == (transfer["status"], transfer["signers"])
    records = [{"user_id": ada, "kind": "n", "payload": [n, "x" * 60_000]} for n in range(22)]
    Path("r.jsonl").write_text("\n".join(map(json.dumps, records)))  # too large for one batch
    command("submit --file r.jsonl --sign b.pem")
    command("submit --file r.jsonl --sign b.pem --rest")  # finds the signed records
    found = command(f"transactions {ada} --all --oldest-first --json").document["transactions"]
    assert [(n, keys[1:]) for n in range(22)] == [(r["payload"][0], r["signers"]) for r in found]
    command("submit --file r.jsonl --prepare x.json", ExitCode.USAGE)
    Path("r.jsonl").write_text(json.dumps(records[0] | {"if_last": None}))
    assert "`if_last`" in command("submit --file r.jsonl", ExitCode.INPUT).stderr


def test_a_change_of_keys_is_approved_offline(served, command, keys):
    _, ada, _ = served.open()
    command(f"account update {ada} --keys {','.join(keys)} --threshold 2")
    command(f"account update {ada} --keys {keys[1]} --prepare one.json")
    command(f"account close {ada} --prepare one.json", ExitCode.ALREADY_THERE)
    unsigned = Path("one.json").read_text()
    Path("two.json").write_text(unsigned)
    for answer in ("", "n\n"):
        refused = run("prepared", "sign", "one.json", "a.pem", stdin=answer)
        assert (ExitCode.USAGE, unsigned) == (refused.code, Path("one.json").read_text())
    assert f"new key     {keys[1]}\n" in refused.stderr
    assert 0 == run("prepared", "sign", "one.json", "a.pem", stdin="y\n").code
    assert keys[1] in command("prepared submit one.json", ExitCode.REFUSED).stderr
    command("prepared sign two.json b.pem --yes")
    command(f"account close {ada} --prepare other.json")
    command("prepared merge one.json other.json -o both.json", ExitCode.INPUT)
    command("prepared merge one.json two.json -o both.json")
    assert [["signed by", key] for key in sorted(keys)] == cells(
        command("prepared show both.json")
    )[-2:]
    for _ in range(2):
        assert keys[1:] == command("prepared submit both.json --json").document["keys"]
    command(f"submit --user {ada} --kind n --payload 1 --prepare record.json")
    assert command("prepared submit record.json --sign a.pem").stdout.startswith("recorded ")


def test_the_pinned_cluster_id_applies_without_bitnexus_nodes(served, keys):
    pinned, other = "ab" * 32, "cd" * 32
    env = {"BITNEXUS_CLUSTER_ID": pinned, "BITNEXUS_TOKEN": served.tokens["admin"]}
    pay = "transfer", *served.open()[1:], "1", "EUR", "--node"
    assert ExitCode.OTHER_CLUSTER == run(*pay, served.url, "--sign", "a.pem", env=env).code
    prepared = run(*pay, f"http://{NOWHERE}", "--prepare", "p.json", "--json", env=env)
    assert pinned == prepared.document["cluster_id"]
    sign, unsigned = ("prepared", "sign", "p.json", "a.pem", "--yes"), Path("p.json").read_text()
    assert ExitCode.OTHER_CLUSTER == run(*sign, env={"BITNEXUS_CLUSTER_ID": other}).code
    assert ExitCode.OTHER_CLUSTER == run(*sign, "--cluster-id", other, env=env).code
    assert unsigned == Path("p.json").read_text()
    assert keys[0] in run(*sign, "--cluster-id", pinned.upper()).stdout
