"""Three real nodes and two real witness processes, used through HTTP, Python and commands."""

import asyncio
import json
from contextlib import AsyncExitStack

import httpx
import msgspec
import pytest

from bitnexus import LedgerClient, Policy, PolicyError, verify_proof, verify_statement
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.config import ConfigError, dump_toml
from bitnexus.node.proofs.cosignatures import parse_vkey, verify_cosignatures
from bitnexus.node.proofs.signed_head import parse_head
from bitnexus.node.protocol.input.signing import FileSigner
from bitnexus.node.runtime.node import Node
from tests.node.api_fixture import http_apis
from tests.node.cli_stage import run
from tests.node.real_nodes import cluster_folders, start_all
from tests.node.witness_stage import new_witness, witness_process

pytestmark = pytest.mark.asyncio


async def start_cluster(stack, base):
    """`members` lists the members' keys, and `single` only the key that the nodes share."""
    configs = cluster_folders(base, 3)
    settings = {"name": "node1", "http_port": 0, "witness_key_file": str(base / "log.pem")}
    FileSigner.create(base / "log.pem")
    (base / "node1" / "node.toml").write_text(dump_toml(settings))
    log_key = json.loads(run("witness", "log-key", base / "node1", "--json").stdout)["vkey"]
    options = {"members": ["--genesis", configs[0].genesis_file], "single": ["--log-key", log_key]}
    vkeys, entries, processes = [], [], []
    for name, keys in options.items():
        vkeys.append(new_witness(base / name, *keys, name=name))
        url, process = stack.enter_context(witness_process(base / name))
        entries.append(f"{vkeys[-1]} {url}")
        processes.append(process)
    more = {"witnesses": tuple(entries), "witness_key_file": base / "log.pem"}
    configs = [msgspec.structs.replace(one, witness_interval_s=1, **more) for one in configs]
    nodes = await start_all(stack, configs)
    servers = await stack.enter_async_context(http_apis(*nodes))
    return nodes, [server.url for server in servers], vkeys, processes


def names(proved):
    return sorted(one.witness.name for one in proved.witnesses)


async def check_accounts(ledger, policy):
    await ledger.upgrade_chain(to=2)
    await ledger.open_account("world", currency="EUR", floor=None)
    await ledger.open_account("ada", currency="EUR")
    transfer = await ledger.transfer("world", "ada", "5", "EUR")
    assert 3 == await ledger.upgrade_chain(to=3)  # the witnesses cosign across both switches
    statement = await ledger.statement_proof("ada", policy=policy)
    assert 5 == statement.closing_balance
    assert ["members", "single"] == names(verify_statement(statement.document, policy=policy))
    assert ["members", "single"] == names(await ledger.decision_proof(transfer.id, policy=policy))


async def check_commands(base, url, policy, record_id):
    file, proof = base / "policy.json", base / "record.proof"
    vkeys = [str(one) for one in policy.witnesses]
    file.write_text(json.dumps({"cluster_id": policy.cluster_id.hex(), "witnesses": vkeys}))
    options = ["--node", url, "--policy", file, "--timeout", 60]
    fetched = await asyncio.to_thread(run, "proof", "get", record_id, "--out", proof, *options)
    assert "The witness single cosigned the head at 20" in fetched.stdout
    verified = json.loads(run("proof", "verify", proof, "--policy", file, "--json").stdout)
    assert sorted(vkeys) == sorted(one["vkey"] for one in verified["witnesses"])
    head = await asyncio.to_thread(run, "head", "get", *options)
    assert 2 == len(verify_cosignatures(parse_head(head.stdout), policy.witnesses))
    pinned = base / "pinned.json"
    pinned.write_text(json.dumps({"cluster_id": policy.cluster_id.hex(), "keys": ["ab" * 32]}))
    unmet = await asyncio.to_thread(run, "head", "get", "--node", url, "--policy", pinned)
    assert "returned a proof that does not satisfy the policy" in unmet.error
    document = json.loads(proof.read_text())
    document["head"] = document["head"].rpartition("\N{EM DASH}")[0]
    proof.write_text(json.dumps(document))
    stripped = run("proof", "verify", proof, "--policy", file)
    assert ExitCode.VERIFY_FAILED == stripped.code
    assert "1 of the 2 required witness cosignatures" in stripped.error


async def test_every_node_serves_witnessed_proofs_and_commits_without_its_witnesses(tmp_path):
    async with AsyncExitStack() as stack:
        nodes, urls, vkeys, processes = await start_cluster(stack, tmp_path)
        both = Policy(nodes[0].cluster_id, witnesses=vkeys)
        http = await stack.enter_async_context(httpx.AsyncClient(trust_env=False, timeout=60))
        for url in urls:
            ledger = await stack.enter_async_context(LedgerClient([url], timeout_s=60))
            receipt = await ledger.record_transaction(user_id="ada", kind="note", payload={})
            assert ["members", "single"] == names(await ledger.proof(receipt.id, policy=both))
        await check_accounts(ledger, both)
        await check_commands(tmp_path, urls[0], both, receipt.id)
        plain = await ledger.proof(receipt.id, policy=Policy(both.cluster_id))
        with pytest.raises(PolicyError, match="0 of the 2 required witness"):
            verify_proof(plain.document, policy=both)

        processes[1].kill()
        processes[1].wait()
        later = await ledger.record_transaction(user_id="ada", kind="note", payload={})
        either = Policy(both.cluster_id, witnesses=vkeys, witness_threshold=1)
        assert ["members"] == names(await ledger.proof(later.id, policy=either))
        assert later.index < (await ledger.head(policy=either)).head.size
        assert ["members", "single"] == names(await ledger.proof(receipt.id, policy=both))

        async def get_head(query):
            return await http.get(f"{urls[2]}/api/v1/ledger/head?{query}")

        late = await get_head(
            f"witnesses=1&witness_ids={parse_vkey(vkeys[1]).id.hex()}&timeout_ms=50"
        )
        assert (503, True) == (late.status_code, late.json()["type"].endswith("not-witnessed"))
        assert 1 == len(
            verify_cosignatures(parse_head((await get_head("witnesses=1")).text), both.witnesses)
        )
        for query in (
            "witnesses=3",
            "witnesses=1&witness_ids=0",
            "witnesses=1&size=1",
            "witness_ids=0",
        ):
            assert 400 == (await get_head(query)).status_code
        unlisted = await get_head("witnesses=1&witness_ids=0")
        assert "add the missing witnesses to `witnesses` in node.toml" in unlisted.json()["detail"]


async def test_witness_that_does_not_know_the_node_raises_the_alarm(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    (tmp_path / "other").mkdir()
    (other,) = cluster_folders(tmp_path / "other", 1)
    vkey = new_witness(tmp_path / "witness", "--genesis", other.genesis_file)
    with witness_process(tmp_path / "witness") as (url, _):
        async with Node(msgspec.structs.replace(config, witnesses=(f"{vkey} {url}",))) as node:
            async with asyncio.timeout(60):
                while not node.metrics["witnesses_failing"]:
                    await node.record_transaction(user_id="ada", kind="note", payload={})
            (alarm,) = [one for one in node.status().alarms if one.startswith("WITNESS")]
    assert "status 404" in alarm
    assert "bitnexus witness log-key" in alarm


@pytest.mark.parametrize("setting", [{"witnesses": ("x",)}, {"witness_key_file": "missing.pem"}])
async def test_invalid_setting_prevents_the_start(tmp_path, setting):
    (config,) = cluster_folders(tmp_path, 1)
    with pytest.raises(ConfigError, match=next(iter(setting))):
        await Node(msgspec.structs.replace(config, **setting)).start()
    assert not config.chain_dir.exists()
