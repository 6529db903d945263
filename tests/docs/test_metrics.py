"""Checks the metrics' help texts and docs/operate/alarms.md against a running node."""

import json
import re
import subprocess
import time

import msgspec
import pytest

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.node.api.handlers.metric_help import METRIC_GROUPS
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.proofs.cosignatures import VerifierKey
from bitnexus.node.runtime.node import Node
from tests.node.cli_stage import run
from tests.node.real_nodes import cluster_folders, free_ports
from tests.programs import require_program
from tests.support.http_servers import http_api, http_client
from tests.support.manual import DOCS, text_of
from tools.public_api import alarm_codes

PAGE = text_of("operate/alarms.md")
ALERTS = text_of("alerts.yml")
DESCRIBED = [f"bitnexus_{name}" for group in METRIC_GROUPS.values() for name in group]


async def metrics_of(config):
    """Return /metrics of a node with PostgreSQL."""
    async with (
        Node(config) as running,
        http_api(running) as server,
        http_client(server.url) as http,
    ):
        return (await http.get("/metrics")).text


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


def test_every_alert_has_a_severity_and_a_link():
    """`test_links` checks that each link resolves."""
    for alert in ALERTS.split("- alert: ")[1:]:
        assert re.search(r"labels: \{severity: (critical|warning)\}", alert), alert
        assert re.search(r"runbook_url: docs/\S+\.md", alert), alert


@pytest.mark.asyncio
async def test_metrics_name_each_alarm_and_the_next_expiry_of_a_token(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    made = [
        run("token", "new", name, "--may", "read", *expiry).stdout
        for name, *expiry in (["a"], ["b", "--expires", "9d"], ["c", "--expires", "2d"])
    ]
    headers = {"authorization": "Bearer " + re.search(r"bnx_\S+", made[0])[0]}
    (config,) = cluster_folders(tmp_path, 1)
    config = msgspec.structs.replace(config, access_file=tmp_path / "access.toml")
    async with Node(config) as node:
        node._parts.core.loop.halt(AlarmCode.CORRUPT.alarm("for a test"))
        node._parts.halts.saved.append(Alarm("FATAL: a message from another program"))
        async with (
            http_api(node, credentials=Credentials(config)) as server,
            http_client(server.url) as http,
        ):
            text = (await http.get("/metrics", headers=headers)).text
    assert ["CORRUPT", "OTHER"] == re.findall(r'alarm_active\{code="(\w+)"\} 1', text)
    assert "\nbitnexus_alarms 2.0\n" in text
    expiry_s = float(re.search(r"(?m)^bitnexus_token_expiry_unix_s (\S+)", text)[1])
    assert 2 == round((expiry_s - time.time()) / 86_400)


_401 = 'bitnexus_http_answers_total{status="401"}'
_CERTIFICATE_DUE = 'bitnexus_certificate_ends_s bitnexus_alarm_active{code="CERTIFICATE"}'
FIRING = [
    ('bitnexus_alarm_active{code="ROLLEDBACK"}', "1x200", {"NodeHalted": "critical"}),
    ('bitnexus_alarm_active{code="COPY"}', "1x200", {}),
    ("bitnexus_alarms", "1x200", {"Alarm": "warning"}),
    ("bitnexus_token_expiry_unix_s", "0x200", {}),
    ("bitnexus_token_expiry_unix_s", "2000000x200", {}),
    ("bitnexus_token_expiry_unix_s", "500000x200", {"TokenExpires": "warning"}),
    (
        "bitnexus_token_expiry_unix_s",
        "50000x200",
        {"TokenExpires": "warning", "TokenExpiresSoon": "critical"},
    ),
    ("bitnexus_certificate_ends_s", "86400x200", {}),
    (_CERTIFICATE_DUE, "2000000x200", {"CertificateEnds": "warning"}),
    (
        _CERTIFICATE_DUE,
        "20000x200",
        {"CertificateEnds": "warning", "CertificateEndsSoon": "critical"},
    ),
    ("bitnexus_voters", "1x200", {}),
    ("bitnexus_voters bitnexus_forced_recoveries", "2x200", {"WithoutRedundancy": "warning"}),
    ("bitnexus_voters bitnexus_forced_recoveries", "1x100 3x100", {}),
    (_401, "0+10x200", {}),
    (_401, "0+10x160 1700+100x40", {"AuthenticationFails": "critical"}),
    (_401, "_x160 1+10x40", {"AuthenticationFails": "critical"}),
]


def test_alerts_tell_an_outage_from_a_nuisance(tmp_path):
    require_program("promtool")
    tests = [
        {
            "interval": "1m",
            "input_series": [
                {"series": 'up{job="bitnexus"}', "values": "1x200"},
                *({"series": one, "values": values} for one in series.split()),
            ],
            "promql_expr_test": [
                {
                    "expr": 'count by (alertname, severity) (ALERTS{alertstate="firing"})',
                    "eval_time": "3h",
                    "exp_samples": [
                        {
                            "labels": f'{{alertname="Ledger{name}",severity="{severity}"}}',
                            "value": 1,
                        }
                        for name, severity in firing.items()
                    ],
                }
            ],
        }
        for series, values, firing in FIRING
    ]
    file = tmp_path / "tests.yml"
    rules = {"rule_files": [str(DOCS / "alerts.yml")], "evaluation_interval": "5m"}
    file.write_text(json.dumps(rules | {"tests": tests}))
    subprocess.run(["promtool", "test", "rules", file], check=True)
