"""Validates the files of docs/deploy with the strictest checks that need no network.

A test is skipped if its validator is missing. `.ci/run` installs all validators.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from bitnexus.node.api.handlers.metric_help import METRIC_HELP
from tests.house_rules import ROOT
from tests.programs import require_program

DEPLOY = ROOT / "docs" / "deploy"
DASHBOARD = json.loads((DEPLOY / "grafana" / "dashboard.json").read_text(encoding="utf-8"))
QUERIES = [target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]]
OF_PROMETHEUS = {"up"}


def check(program, *arguments, cwd=DEPLOY):
    """Run a validator and return its output. Any warning fails the test."""
    command = [require_program(program), *map(str, arguments)]
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A copy of the files, after running the setup command that the page specifies."""
    docs = tmp_path_factory.mktemp("site") / "docs"
    shutil.copytree(DEPLOY, docs / "deploy", ignore=shutil.ignore_patterns("ledger"))
    shutil.copy(ROOT / "docs" / "alerts.yml", docs)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    script = ["sh", str(docs / "deploy" / "make-ledger.sh")]
    subprocess.run(script, cwd="/", env=os.environ | {"PATH": path}, check=True)
    return docs / "deploy"


def test_dockerfile_makes_the_image_that_the_others_run():
    text = (DEPLOY / "Dockerfile").read_text(encoding="utf-8")
    (image,) = re.findall(r"docker build --tag (\S+)", text)
    files = (DEPLOY / "compose.yaml", ROOT / "cluster" / "new" / "compose.yaml")
    for file in files:
        assert f"image: ${{BITNEXUS_IMAGE:-{image}}}" in file.read_text(encoding="utf-8")
    assert f"image: {image}\n" in (DEPLOY / "kubernetes.yaml").read_text(encoding="utf-8")
    check("hadolint", "--failure-threshold", "style", "Dockerfile")


def test_compose_files_are_valid_and_mount_what_is_there(site):
    everything = ("--profile", "client", "config", "--format", "json")
    services = json.loads(check("docker-compose", *everything, cwd=site))["services"]
    assert {"node1", "node2", "node3", "postgres", "prometheus", "grafana"} <= set(services)
    mounts = [mount for one in services.values() for mount in one.get("volumes", ())]
    sources = [Path(mount["source"]) for mount in mounts if mount["type"] == "bind"]
    assert [] == [source for source in sources if not source.exists()]
    check("docker-compose", "config", "--quiet", cwd=site / "ledger" / "node1")


def test_generated_compose_file_passes_the_documented_s3_variables(site, monkeypatch):
    pages = (ROOT / "docs" / name for name in ("operate/backups.md", "concepts/threat-model.md"))
    names = re.findall(r"AWS_\w+", "".join(page.read_text(encoding="utf-8") for page in pages))
    for name in names:
        monkeypatch.setenv(name, name.lower())
    found = check("docker-compose", "config", "--format", "json", cwd=site / "ledger" / "node1")
    passed = json.loads(found)["services"]["node"]["environment"]
    assert "AWS_SECRET_ACCESS_KEY" in names
    assert [name.lower() for name in names] == [passed.get(name) for name in names]


def test_containers_have_as_much_temporary_disk_space_as_verify_needs(site):
    for directory, name in (site, "node2"), (site / "ledger" / "node1", "node"):
        found = json.loads(check("docker-compose", "config", "--format", "json", cwd=directory))
        mounts = found["services"][name]["volumes"]
        assert ("volume", "/tmp") in [(one["type"], one["target"]) for one in mounts]  # noqa: S108 - in the container
    text = (DEPLOY / "kubernetes.yaml").read_text(encoding="utf-8")
    temporary, data = re.findall(r"{(?:sizeLimit|storage): (\w+)}", text)
    assert data == temporary


def test_prometheus_accepts_its_configuration_and_our_alerts(site, tmp_path):
    """The files are laid out as in the Prometheus container."""
    for source, name in (
        (site / "prometheus.yml", "prometheus.yml"),
        (site.parent / "alerts.yml", "alerts.yml"),
        (site / "ledger" / "ca.crt", "ca.crt"),
        (site / "ledger" / "prometheus.token", "bitnexus.token"),
    ):
        shutil.copy(source, tmp_path / name)
    check("promtool", "check", "config", "--lint-fatal", "prometheus.yml", cwd=tmp_path)


def test_prometheus_has_a_token_that_the_nodes_know(site):
    token = (site / "ledger" / "prometheus.token").read_text().strip()
    assert token.startswith("bnx_")
    clients = [
        tomllib.loads((site / "ledger" / name / "access.toml").read_text())
        for name in ("node1", "node2", "node3")
    ]
    assert "prometheus" in str(clients[0])
    assert clients[0] == clients[1] == clients[2]


def test_dashboard_asks_for_metrics_that_nodes_export():
    """`test_metrics` compares `METRIC_HELP` with what a running node shows."""
    exported = {f"bitnexus_{name}" for name in METRIC_HELP} | OF_PROMETHEUS
    asked = {name for query in QUERIES for name in re.findall(r"(\w+)\{", query)}
    assert {"bitnexus_is_leader"} <= asked
    assert set() == asked - exported


def test_prometheus_can_parse_what_the_dashboard_asks(tmp_path):
    rules = [
        {"record": f"panel:{number}", "expr": query.replace("$__rate_interval", "1m")}
        for number, query in enumerate(QUERIES)
    ]
    file = tmp_path / "rules.yml"
    file.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    assert f"{len(QUERIES)} rules found" in check("promtool", "check", "rules", file)


def test_kubernetes_accepts_the_manifests():
    check("kubernetes-validate", "--strict", "kubernetes.yaml")
