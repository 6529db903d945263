"""The manual's recipes for members, keys and a total loss, on three network namespaces.

Each test types the commands of its recipe as the manual prints them. Run it as root:

    ./tools/dev test tests/cluster/test_recipes_real.py --thorough -s
"""

import ctypes
import json
import re
import shlex
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.disasters.machines import script
from tests.cluster.hosts import NAMES, NEEDS_NAMESPACES
from tests.cluster.operator_shell import (
    ADDRESSES,
    SUBMIT,
    TODAY,
    Machines,
    Terminal,
    begin,
    check,
    load,
    say,
)
from tests.s3_fixture import BUCKET, KEY, SECRET, S3Proxy
from tests.support.waiting import block_until

pytestmark = [*NEEDS_NAMESPACES, pytest.mark.thorough, pytest.mark.timeout(1_800)]

REPOSITORY = f"s3://{BUCKET}/ledger"
WRITER = shlex.join((sys.executable, str(Path(__file__).with_name("run_payer.py"))))


def recipe(page, heading):
    """Return the commands under a heading, with the test's addresses. node3 stands in for node4."""
    block = "".join(script(page, heading)).rstrip().replace("node4", "node3")
    block = re.sub(r"10\.0\.[01]\.", "10.77.0.", block.replace("10.0.0.4", "10.0.0.3"))
    block = block.replace("s3://acme-backups/ledger", REPOSITORY)
    return [line.strip() for line in block.splitlines()]


def follow(machines, desk, page, heading):
    with machines.step(heading):
        # These clusters have no PostgreSQL, and the disasters cover the deferred verification.
        commands = (
            command.replace('--postgres "$DSN"', "--ignore-postgres").replace(" --defer-audit", "")
            for command in recipe(page, heading)
        )
        return "\n".join(map(desk.type, commands))


def keys(desk):
    members = json.loads(desk.ask("bitnexus member list --json"))["members"]
    return {one["name"]: one["public_key"] for one in members if one["role"] != "learner"}


def test_nodes_are_removed_added_and_replaced_under_load(base):
    with ExitStack() as stack:
        machines = Machines(stack, base, {"bitnexus": TODAY})
        desk = Terminal(stack, machines)

        def change_members(heading):
            *commands, status = recipe("operate/members.md", heading)
            with machines.step(heading):
                for command in commands:
                    desk.type(command)
                # A member's first status report can arrive after the change has returned.
                desk.type(f"timeout 120 sh -c 'until {status}; do :; done'")
            return keys(desk)

        begin(machines, desk, "ledger")
        before = keys(desk)
        with load(machines, desk) as recorded:
            desk.ask("bitnexus transfer-leadership --to node3 --if-needed")
            desk.ask("sed -i 's|,https://10.77.0.3:8001||' client.sh")
            assert {"node1", "node2"} == change_members("Remove a node").keys()
            machines.make_fresh("node3")
            assert set(NAMES) == change_members("Add a node").keys()
            machines.make_fresh("node2")
            after = change_members("Replace a node")
        assert ["node2", "node3"] == [name for name in NAMES if before[name] != after[name]]
        check(desk, recorded)


def test_a_node_key_and_the_authority_are_rotated_under_load(base):
    with ExitStack() as stack:
        machines = Machines(stack, base, {"bitnexus": TODAY})
        desk = Terminal(stack, machines)
        begin(machines, desk, "ledger")
        before = keys(desk)
        with load(machines, desk) as recorded:
            follow(machines, desk, "operate/members.md", "Rotate a node's key")
        after = keys(desk)
        assert ["node2"] == [name for name in NAMES if before[name] != after[name]]

        desk.ask("cp ca.crt old.crt")
        first, *rest = recipe("operate/deploying.md", "Rotate the certificate authority")
        with machines.step("Rotate the certificate authority"):
            desk.type(first)
            with load(machines, desk) as more:  # this client has loaded both authorities
                for command in rest:
                    desk.type(command)
                for address in ADDRESSES:
                    fetch = f"curl -s --fail https://{address}:8001/livez --cacert"
                    desk.ask(f"until {fetch} ca.crt; do :; done; ! {fetch} old.crt")
                desk.ask(SUBMIT)
        check(desk, recorded + more)


def serve_s3(stack, namespace, upstream):
    """Serve the test's S3 server on the loopback of a namespace, and return the settings."""

    def listen():  # a socket stays in the namespace of the thread that created it
        with Path("/run/netns", namespace).open("rb") as file:
            assert 0 == ctypes.CDLL(None).setns(file.fileno(), 0)
        return S3Proxy(upstream)

    with ThreadPoolExecutor(1) as pool:
        proxy = stack.enter_context(pool.submit(listen).result())
    threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
    stack.callback(proxy.shutdown)
    endpoint = f"AWS_ENDPOINT_URL=http://127.0.0.1:{proxy.server_port}"
    return [endpoint, f"AWS_ACCESS_KEY_ID={KEY}", f"AWS_SECRET_ACCESS_KEY={SECRET}"]


def install_fresh_machines(machines, s3):
    for name, address in zip(NAMES, ADDRESSES, strict=True):
        machines.make_fresh(name)
        directory = machines.base / "disks" / address / "etc/bitnexus"
        directory.mkdir(exist_ok=True)
        (directory / "backup.env").write_text("\n".join(s3[name]) + "\n")


def await_backup(desk, beyond):
    """Wait until the repository has a block after `beyond`, and return its last block."""

    def later_block():
        nodes = json.loads(desk.ask("bitnexus status --json --timeout 20"))["nodes"]
        through = max(node["backup"]["index"] for node in nodes if node["reachable"])
        return through if through > beyond else None

    return block_until(later_block, timeout_s=600, every_s=1)


def test_the_ledger_survives_the_loss_of_all_machines(base, s3_port):
    with ExitStack() as stack:
        machines = Machines(stack, base, {"bitnexus": TODAY})
        s3 = {name: serve_s3(stack, ns, s3_port) for name, ns in machines.hosts.places.items()}
        install_fresh_machines(machines, s3)
        desk = Terminal(stack, machines)
        every_2_s = "for n in ledger/*/node.toml; do echo 'backup_interval_s = 2' >> $n; done"
        begin(machines, desk, "ledger", f"--backup-repository {REPOSITORY} && {every_2_s}")
        cluster_id = json.loads(desk.ask("bitnexus status --json"))["cluster_id"]
        desk.ask(f"{{ {WRITER} pay ../receipts.jsonl & }} > ../writer.log 2>&1")
        backed_up = await_backup(desk, 300)

        machines.end_processes()
        install_fresh_machines(machines, s3)
        desk = Terminal(stack, machines)
        desk.ask(f"mv ledger/recovery.key . && rm -r ledger && export {' '.join(s3['client0'])}")
        assert cluster_id in follow(machines, desk, "operate/restoring.md", "From a backup")
        desk.ask(". ./client.sh && until bitnexus status; do :; done")  # the node is starting
        follow(machines, desk, "operate/restoring.md", "Connect")
        follow(machines, desk, "operate/restoring.md", "Add members")

        # A member's first status report can arrive after `member add --wait` has returned.
        desk.ask("until bitnexus status | grep -q 'All 3 nodes in sync'; do :; done")
        found = json.loads(desk.ask(f"{WRITER} check ../receipts.jsonl {cluster_id}"))
        say(f"\n{found}\n{machines.table()}")
        assert found["recovered_at"] > backed_up
        assert found["receipts_proved"] > 100
        assert found["lost_s"] < 30
        await_backup(desk, found["recovered_at"])
        report = desk.ask(f"bitnexus verify --repository {REPOSITORY} --cluster-id {cluster_id}")
        assert "forced a recovery with the recovery key" in report
