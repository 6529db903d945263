"""A pinned cluster id applies to every command and client, and every verifier needs an id."""

import json
import shlex
from pathlib import Path

import pytest
import typer

from bitnexus import (
    ClusterMismatchError,
    ProofError,
    verify_decision,
    verify_payment,
    verify_proof,
    verify_statement,
)
from bitnexus.cluster.cli.app import app
from bitnexus.cluster.errors import ExitCode
from tests.node.cli_stage import run

OTHER = "ab" * 32
CLIENTS = {
    "account close": "ada",
    "account list": "",
    "account open": "new --currency EUR",
    "account reopen": "ada",
    "account show": "ada",
    "account update": "ada --floor 0",
    "balance": "ada",
    "block": "0",
    "capture": "hold",
    "cluster confirm-clock": "",
    "cluster recovery-key": "new.key",
    "cluster upgrade": "",
    "export": "--output new.jsonl",
    "head get": "",
    "head verify": "head",
    "import": "list.csv",
    "increase": "hold --amount 1 --id more",
    "journal": "",
    "lock-period": "2020-01-01",
    "member list": "",
    "member move": "node2 --http 127.0.0.1:1",
    "member promote": "node2",
    "member remove": "node2",
    "operations": "operations.json",
    "prepared submit": "prepared.json",
    "proof get": "sale",
    "receipt": "sale",
    "reconcile": "bank.csv --account bank",
    "relay": "http://127.0.0.1:1 --position-file position",
    "reverse": "sale",
    "statement": "ada",
    "status": "",
    "submit": "--user ada --kind note --payload 1",
    "token issue": "till --may read",
    "token list": "--live",
    "token revoke": "teller",
    "totals": "ada",
    "transaction": "sale",
    "transactions": "ada",
    "transfer": "bank ada 1 EUR --id more",
    "transfer-leadership": "",
    "trial-balance": "",
    "users": "",
    "verify": "",
    "void": "hold",
}
"""The arguments of each command that calls the nodes in `--node`."""
NEED_A_NODE_DIRECTORY = {
    *("cluster add", "cluster restore", "member add", "member replace"),
    *("node adopt", "node rejoin"),
}
FILES = {
    "list.csv": "from,to,amount,currency\nbank,ada,1.00,EUR\n",
    "bank.csv": "Date,Amount,Description\n2026-01-02,-1.00,Sale\n",
    "operations.json": '{"operations": [{"open": {"account": "new", "currency": "EUR"}}]}',
}
VERIFYING_COMMANDS = [
    "proof verify decision",
    "proof verify decision --paid ada 5 EUR",
    "proof verify record",
    "proof verify statement",
    "verify --export export",
]
VERIFIERS = {
    "decision": verify_decision,
    "record": verify_proof,
    "statement": verify_statement,
    "payment": lambda raw, **trust: verify_payment(raw, "ada", "5", "EUR", **trust),
}


@pytest.fixture(scope="module")
def saved(served, tmp_path_factory):
    """A directory with the commands' input files, and with a proof of each kind."""
    directory = tmp_path_factory.mktemp("saved")
    with served.ledger() as ledger:
        ledger.open_account("bank", currency="EUR", floor=None)
        ledger.open_account("ada", currency="EUR")
        ledger.transfer("bank", "ada", "5", "EUR", id="sale")
        record = ledger.record_transaction(user_id="ada", kind="note", payload=1)
    lines = [
        f"proof get {record.id} --out record",
        *("proof get sale --out decision", "proof get sale --out payment", "head get --out head"),
        *("statement bank --proof statement", "export --output export"),
        "transfer bank ada 1 EUR --id prepared --prepare prepared.json",
    ]
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        for line in lines:
            assert 0 == call(served, line).code
    for name, text in FILES.items():
        (directory / name).write_text(text)
    return directory


@pytest.fixture
def own(served, saved, monkeypatch):
    """The id of the served cluster. The test runs in the directory `saved`."""
    monkeypatch.chdir(saved)
    return json.loads(Path("decision").read_bytes())["cluster_id"]


def call(served, line, **variables):
    variables |= {"BITNEXUS_TOKEN": served.tokens["admin"]}
    variables |= {"BITNEXUS_WEBHOOK_SECRET": "whsec_" + "A" * 32}
    return run(*shlex.split(line), "--node", served.url, env=variables)


def commands_with_nodes(group, prefix=""):
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from commands_with_nodes(command, f"{prefix}{name} ")
        elif any("--node" in parameter.opts for parameter in command.params):
            yield prefix + name


def test_table_lists_every_command_that_calls_a_node():
    found = set(commands_with_nodes(typer.main.get_command(app)))
    assert found == CLIENTS.keys() | NEED_A_NODE_DIRECTORY


@pytest.mark.parametrize("name", CLIENTS)
@pytest.mark.usefixtures("own")
def test_no_command_uses_a_node_of_another_cluster_than_the_pinned_cluster(served, name):
    result = call(served, f"{name} {CLIENTS[name]}", BITNEXUS_CLUSTER_ID=OTHER)
    assert 0 != result.code
    assert OTHER in result.stderr + result.stdout


@pytest.mark.parametrize(
    "line",
    [
        "transfer bank ada 1 EUR --id shard",
        "submit --user ada --kind note --payload 1",
        "proof get sale",
        "balance ada --proof shard-balance",
        "statement bank --proof shard-statement",
        "head get",
        "head verify head",
    ],
)
def test_explicit_cluster_id_overrides_the_variable(served, own, line):
    result = call(served, f"{line} --cluster-id {own}", BITNEXUS_CLUSTER_ID=OTHER)
    assert 0 == result.code, result.stderr


def test_python_client_uses_the_variable_unless_an_argument_overrides_it(served, own, monkeypatch):
    monkeypatch.setenv("BITNEXUS_CLUSTER_ID", OTHER)
    with served.ledger() as ledger, pytest.raises(ClusterMismatchError, match="BITNEXUS_CLUSTER"):
        ledger.transfer("bank", "ada", "1", "EUR")
    with served.ledger(cluster_id=own) as ledger:
        assert "ada" == ledger.account("ada").account


@pytest.mark.parametrize("line", VERIFYING_COMMANDS)
def test_verifying_command_accepts_only_the_trusted_cluster(own, line):
    for option, pinned, code in [
        ("", "", ExitCode.USAGE),
        ("", OTHER, ExitCode.VERIFY_FAILED),
        ("", own, ExitCode.OK),
        (f"--cluster-id {OTHER}", own, ExitCode.VERIFY_FAILED),
        (f"--cluster-id {own}", OTHER, ExitCode.OK),
    ]:
        result = run(*line.split(), *option.split(), env={"BITNEXUS_CLUSTER_ID": pinned})
        assert code == result.code, (option, pinned)


@pytest.mark.parametrize("name", VERIFIERS)
def test_python_verifier_accepts_only_the_trusted_cluster(own, name):
    verify, proof = VERIFIERS[name], Path(name).read_bytes()
    assert own == verify(proof, cluster_id=own).cluster_id.hex()
    with pytest.raises(ProofError, match="another cluster"):
        verify(proof, cluster_id=OTHER)
    with pytest.raises(ValueError, match="needs `cluster_id` or `policy`"):
        verify(proof)
