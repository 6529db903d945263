"""Renders the chart with Helm, without a cluster."""

import json
import os
import re
import shutil
import subprocess
import textwrap

import pytest

from bitnexus.node.config import NodeConfig
from tests.cluster.kubernetes.stage import CHART
from tests.cluster.kubernetes.team import page_blocks
from tests.programs import require_program
from tests.support.subprocesses import run_captured

NOT_SETTINGS = {
    *("data_dir", "name", "genesis_file", "identity_file", "http_host", "http_port", "peer_bind"),
    *("access_file", "tls_certificate", "tls_key", "insecure_http", "read_replica"),
    "initial_recovery_key",
}
"""The keys of node.toml that the chart sets, or that contradict it."""


def render(*changes, values="", name="books", chart=CHART):
    required = ("image=registry.example:5000/ledger:v1", f"recoveryPublicKey={'ab' * 32}")
    command = [require_program("helm"), "template", name, chart, "--namespace=pay", "--values=-"]
    command += [f"--set={one}" for one in (*required, *changes)]
    env = {"KUBECONFIG": os.devnull}
    return run_captured(command, input=values, env=env)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("replica=5", "replica"),
        ("replicas=4", "replicas"),
        ("image=registry.example:5000/ledger", "image"),
        ("image=ledger:latest", "latest"),
        ("recoveryPublicKey=recovery.key", "recoveryPublicKey"),
        ("memory=2GB", "memory"),
        ("storage.class=fast", "class"),
        ("settings.index_filter_byte=1", "index_filter_byte"),
        ("settings.backup_repository=/volume/backups", "backup_repository"),
        ("hold={ledger-1}", "such as books-0"),
        ("podTemplate.labels.team=a", "labels"),
        ("podTemplate.metadata.labels.app=a", "label `app`"),
        ("podTemplate.metadata.annotations.port=8001", "port"),
        ("podTemplate.spec.containers[0].name=sidecar", "spec.containers"),
    ],
)
def test_mistyped_value_is_refused(change, named):
    done = render(change)
    assert (1, "") == (done.returncode, done.stdout)
    assert named in done.stderr


def test_release_name_must_fit_into_the_labels_of_its_pods():
    assert 0 == render(name="n" * 52).returncode
    assert "at most 52" in render(name="n" * 53).stderr


def test_pod_template_is_merged_with_the_other_values():
    changes = ("nodeSelector.disk=ssd", "podTemplate.spec.securityContext.fsGroup=2000")
    text = render(*changes, values=page_blocks("Customize the pods", "yaml")[0]).stdout
    template = " ".join(text.split("  template:")[1].split())
    assert "labels: app: books team: treasury " in template
    assert "nodeSelector: disk: ssd priorityClassName: ledger " in template
    assert re.search(r'checksum/settings: \w+ karpenter\S+ "true"', template)
    assert re.search("fsGroup: 2000 .* runAsNonRoot: true", template)
    assert "10001" not in template


def test_ids_for_openshift_survive_a_parent_chart(tmp_path):
    values = f"image: ledger:v1\nrecoveryPublicKey: {'ab' * 32}\n"
    values += page_blocks("Customize the pods", "yaml")[0]
    shutil.copytree(CHART, tmp_path / "charts/bitnexus-ledger")
    (tmp_path / "Chart.yaml").write_text("apiVersion: v2\nname: platform\nversion: 1.0.0\n")
    (tmp_path / "values.yaml").write_text("bitnexus-ledger:\n" + textwrap.indent(values, "  "))
    text = render(chart=tmp_path).stdout
    assert ["1000680000"] * 3 == re.findall(r"(?:runAsUser|runAsGroup|fsGroup): (\S+)", text)


def test_schema_lists_the_keys_of_node_toml():
    listed = json.loads((CHART / "values.schema.json").read_text())["properties"]["settings"]
    assert set(NodeConfig.__struct_fields__) - NOT_SETTINGS == set(listed["properties"])


def test_optional_values_give_valid_objects(tmp_path):
    changes = ("memory=3Gi", "secretMounts={db.ca}", "storage.className=fast", "replicas=5")
    values = "settings: {index_filter_bytes: 1000000000}"
    text = render(*changes, f"image=ledger@sha256:{'0' * 64}", values=values).stdout
    assert ["3Gi"] * 4 == re.findall(r"memory: (\w+)", text)
    assert '"index_filter_bytes":1000000000,' in text
    assert "name: SSL_CERT_FILE" not in text
    (file := tmp_path / "objects.yaml").write_text(text)
    subprocess.run([require_program("kubernetes-validate"), "--strict", file], check=True)


def test_client_script_of_a_copy_addresses_its_own_namespace():
    text = render().stdout
    (line,) = re.findall(r"export BITNEXUS_NODES=.*", text)
    command = ["/bin/sh", "-c", f"{line}; echo $BITNEXUS_NODES"]
    urls = subprocess.check_output(command, env={"POD_NAMESPACE": "drill"}, text=True).strip()
    assert [f"https://books-{one}.books.drill.svc:8001" for one in range(3)] == urls.split(",")
    assert 2 == text.count("name: POD_NAMESPACE")


def test_certificate_covers_the_name_that_prometheus_verifies():
    blocks = page_blocks("Certificates", "yaml") + page_blocks("Prometheus", "yaml")
    text = render(values="".join(blocks)).stdout
    assert 'dnsNames:\n    - "*.books.pay.svc"\n    - "localhost"\n' in text
    assert 'targetLabel: ledger, replacement: "pay/books"' in text
    assert "serverName: books-0.books.pay.svc " in text
