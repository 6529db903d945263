"""Checks the metrics' help texts against a running node, and docs/metrics.md against the alarms."""

import re
from pathlib import Path

import httpx
import msgspec
import pytest

from bitnexus.node.api.http.server import HttpServer
from bitnexus.node.api.metric_help import METRIC_GROUPS
from bitnexus.node.api.zmq_port.server import ClientPort
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.proofs.cosignatures import VerifierKey
from bitnexus.node.runtime.node import Node
from tests.node.real_nodes import cluster_folders, free_ports
from tools.public_api import alarm_codes

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PAGE = (DOCS / "metrics.md").read_text(encoding="utf-8")
ALERTS = (DOCS / "alerts.yml").read_text(encoding="utf-8")
DESCRIBED = [f"bitnexus_{name}" for group in METRIC_GROUPS.values() for name in group]


async def metrics_of(config):
    """Return /metrics of a node with a client port and PostgreSQL."""
    async with Node(config) as running:
        identity = load_identity(config.identity_file)
        port = ClientPort(running, host="127.0.0.1", port=0, identity=identity)
        server = HttpServer(running, "127.0.0.1", 0, more_metrics=lambda: port.metrics)
        await server.start()
        try:
            async with httpx.AsyncClient(base_url=server.url, trust_env=False) as http:
                return (await http.get("/metrics")).text
        finally:
            await server.stop()


@pytest.mark.asyncio
async def test_every_metric_is_described_once(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    nowhere = f"host={tmp_path} dbname=none"
    copies = {"postgres_dsn": nowhere, "backup_repository": str(tmp_path / "repository")}
    witness = f"{VerifierKey('w', bytes(32))} http://127.0.0.1:{free_ports(1)[0]}"
    text = await metrics_of(msgspec.structs.replace(config, witnesses=(witness,), **copies))

    shown = re.findall(r"(?m)^# TYPE (\S+)", text)

    assert sorted(shown) == sorted(DESCRIBED)
    assert shown == re.findall(r"(?m)^# HELP (\S+) \S", text)


def test_alerts_name_an_action_and_use_metrics_that_exist():
    _, *alerts = ALERTS.split("- alert: ")
    assert alerts
    assert [] == [alert for alert in alerts if not re.search(r'summary: ".+: \w.+"', alert)]
    used = {name.removesuffix("_bucket") for name in re.findall(r"bitnexus_\w+", ALERTS + PAGE)}
    assert set() == used - set(DESCRIBED)


def test_every_alarm_has_a_remedy():
    assert set(re.findall(r"(?m)^\| `([A-Z]+)` \|", PAGE)) == alarm_codes()
