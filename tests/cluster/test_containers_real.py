"""Nodes and offline commands under the restrictions of containers."""

import json
import os
import shutil
import subprocess

import pytest

from bitnexus.node.config import load_config
from tests.cluster.hosts import NAMESPACE, may_mount
from tests.node.access_stage import CERTIFICATE
from tests.node.cli_stage import run
from tests.node.real_nodes import free_ports
from tests.support.node_process import PYTHON, NodeProcess
from tests.support.secured_cluster import AS_NOBODY, NOBODY, SUBMIT, TIMEOUT_S

pytestmark = [
    pytest.mark.skipif(not may_mount(), reason="needs root and mount namespaces"),
]

VOLUME = "/mnt"
NAMELESS = 12_345
FS_GROUP = 2_000
CONTAINER = """
set -eu
cd /
mount --bind "$1" /mnt
mount -t tmpfs -o size=4k,mode=1777 tmpfs /media
dd if=/dev/zero of=/media/full bs=4k count=1 status=none
mount -o remount,bind,ro /
shift
exec unshare --pid --fork --mount-proc --kill-child \
    setpriv --pdeathsig=KILL --reuid=12345 --regid=12345 --groups=2000 \
    --inh-caps=+dac_read_search --ambient-caps=+dac_read_search \
    env -i PATH="$PATH" TMPDIR=/media "$@"
"""
"""Runs a command as PID 1 under a user without a name or a home directory.

Only the volume is writable, and the temporary directory is full. The capability lets the user read
a Python that is installed in root's home.
"""


def container(volume):
    return *NAMESPACE, "sh", "-c", CONTAINER, "sh", volume


def run_in(volume, *arguments):
    command = [*container(volume), *PYTHON, "-m", "bitnexus.cluster", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stderr
    return done.stdout


def apply_fs_group(volume):
    """Change a volume's group and modes as Kubernetes does for `fsGroup` at each mount."""
    for place in (volume, *volume.rglob("*")):
        is_folder = place.is_dir()
        os.chown(place, -1, FS_GROUP)
        place.chmod(place.stat().st_mode | (0o2770 if is_folder else 0o660))


def test_containers_share_a_fresh_volume(base):
    volume = base / "volume"
    (volume / "lost+found").mkdir(parents=True, mode=0o700)
    os.chown(volume, NAMELESS, NAMELESS)
    peer, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    init = ("--data-dir", VOLUME, "--name", "node1", "--peer", peer, "--http", http)
    run_in(volume, "node", "init", *init)
    genesis = f"{VOLUME}/genesis.json"
    run_in(volume, "node", "genesis", "--cluster", "a", f"{VOLUME}/member.json", "-o", genesis)
    apply_fs_group(volume)
    (volume / "in.jsonl").write_text('{"user_id": "ada", "kind": "a", "payload": 1}\n')
    with NodeProcess(VOLUME, prefix=container(volume), log=base / "log") as node:
        url = ("--node", f"http://{http}")
        run_in(volume, "submit", "--file", f"{VOLUME}/in.jsonl", *url, "--timeout", TIMEOUT_S)
        # Each command runs as PID 1, like the node.
        run_in(volume, "backup", "--data-dir", VOLUME, "--output", f"{VOLUME}/backup")
        run_in(volume, "verify", "--data-dir", VOLUME)
        run_in(volume, "export", "--data-dir", VOLUME, "--output", f"{VOLUME}/out.jsonl")
        status = json.loads(run_in(volume, "status", "--json", *url))
        node.kill()  # unshare does not forward SIGTERM
    assert [] == status["nodes"][0]["alarms"]
    assert '"ada"' in (volume / "out.jsonl").read_text()


def test_folder_of_node_init_moves_to_another_path_and_user(base, monkeypatch):
    shutil.copy(CERTIFICATE, base / "site.pem")
    monkeypatch.chdir(base)
    token = run("token", "new", "ops", "--may", "record", "--json").document["token"]
    peer, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    files = ("--access", "access.toml", "--tls-certificate", "site.pem")
    made = run(
        *("node", "init", "--data-dir", "first", "--name", "node1", "--peer", peer),
        *("--http", http, *files),
    )
    assert "reads first/tls.pem, which is a copy of site.pem" in made.stdout, made.stderr
    run("node", "genesis", "--cluster", "a", "first/member.json", "-o", "first/genesis.json")
    for name in ("access.toml", "site.pem"):
        (base / name).unlink()
    moved = (base / "first").rename(base / "second")
    for place in (moved, *moved.iterdir()):
        os.chown(place, NOBODY, NOBODY)
    assert moved / "access.toml" == load_config(moved).access_file
    with NodeProcess(moved, prefix=AS_NOBODY):
        env = {"SSL_CERT_FILE": str(CERTIFICATE), "BITNEXUS_TOKEN": token}
        sent = run(*SUBMIT, "--node", f"https://{http}", "--timeout", TIMEOUT_S, env=env)
    assert 0 == sent.code, sent.stderr
