"""An operator who follows docs/operate/kubernetes.md in a namespace of the stage."""

import json
import os
import secrets
import shutil
import signal
import subprocess
from contextlib import contextmanager, suppress
from decimal import Decimal
from pathlib import Path

from tests.cluster.kubernetes.control_plane import until
from tests.support.manual import examples

L0, L1, L2, L3, L4 = (f"ledger-{number}" for number in range(5))
THREE = (L0, L1, L2)


def page_blocks(heading, language="sh", page="operate/kubernetes.md"):
    """Return the code blocks under a heading of a page."""
    return examples(page, language, heading)


class Team:
    def __init__(self, stage, directory):
        self.stage, self.conditions, self.directory = stage, stage.conditions, directory
        self.namespace = f"team-{secrets.token_hex(3)}"
        self.domain = f"ledger.{self.namespace}.svc"
        self.replacements = {"payments": self.namespace}
        self.profile = ""
        self._shell = stage.write_shell(directory)

    def start(self, script, **options):
        for old, new in self.replacements.items():
            script = script.replace(old, new)
        command = [self._shell, "-euo", "pipefail", "-c", self.profile + script]
        return subprocess.Popen(command, cwd=self.directory, text=True, **options)

    def attempt(self, script, stdin=""):
        """Return the exit code, stdout and stderr of a script."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with self.start(script, **pipes, process_group=0) as process:
            try:
                output, errors = process.communicate(stdin)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        return process.returncode, output, errors

    def run(self, script, stdin=""):
        code, output, errors = self.attempt(script, stdin)
        assert 0 == code, f"{script}\n{output}{errors}"
        return output

    def refusal(self, script, expected_code):
        code, output, errors = self.attempt(script)
        assert expected_code == code, f"{script}\n{output}{errors}"
        return errors

    def json(self, command):
        return json.loads(self.run(f"{command} --json"))

    def follow(self, heading, *numbers):
        """Run some or all code blocks of a section."""
        blocks = page_blocks(heading)
        return self.run("".join([blocks[one] for one in numbers] or blocks))

    def client(self, command, pods=THREE):
        """Return a command line that connects as an application in another namespace does."""
        urls = ",".join(f"https://{pod}.{self.domain}:8001" for pod in pods)
        return f"BITNEXUS_NODES={urls} SSL_CERT_FILE=ca.crt {command}"

    def prepare(self):
        """Create the Secrets and the values."""
        self.follow("Install", 0, 1, 2, 3)
        self.profile = page_blocks("Run commands")[0] + page_blocks("Tokens")[2]
        self.run("kubectl label namespace payments pod-security.kubernetes.io/enforce=restricted")
        self.run("echo 'dnsCacheSeconds: 1' >> values.yaml")

    def install(self):
        """Create the ledger, and give Ada 100.00 EUR."""
        self.follow("Install", 4)
        self.follow("Run commands", 1)

    @property
    def pods(self):
        assert not self.stage.runner.done(), self.stage.runner.result()
        return {
            one.name: one for one in self.stage.pods.values() if one.namespace == self.namespace
        }

    def uids(self):
        return {name: pod.uid for name, pod in self.pods.items()}

    def wait_for(self, condition, *names):
        for name in names:
            until(lambda name=name: (pod := self.pods.get(name)) and condition(pod))

    def wait_ready(self, *names):
        self.wait_for(lambda pod: pod.is_ready, *names)

    def wait_in_gate(self, reason, *names):
        """Wait until the pods log a reason, and fail if they start their nodes instead."""

        def has_logged(pod):
            assert "node" != pod.container, f"{pod.name} has started its node"
            return pod.container and reason in pod.log("gate").strip().rpartition("\n")[2]

        self.wait_for(has_logged, *names)

    def voters(self):
        members = self.json(self.client("bitnexus member list"))["members"]
        return {one["name"]: one["public_key"] for one in members if one["role"] != "learner"}

    def balance(self, account):
        return Decimal(
            self.json(self.client(f"bitnexus balance {account} --timeout 60"))["balance"]
        )

    def power_off(self, *names):
        self.conditions.powered_off.update(names)
        self.wait_for(lambda pod: pod.container is None, *names)

    def power_on(self, *names):
        self.conditions.powered_off.difference_update(names)

    def snapshot(self, name):
        """Power a pod off, and return a copy of its volume."""
        self.power_off(name)
        copy = self.stage.base / "snapshots" / secrets.token_hex(4)
        return shutil.copytree(self.pods[name].volume, copy)

    @contextmanager
    def recreating(self, *names):
        """On exit, wait until the stage has replaced these pods."""
        before = self.uids()
        yield
        self.wait_for(lambda pod: pod.uid != before[pod.name], *names)

    def delete_pods(self, *names):
        """Delete pods. kubectl's own wait can hang if a pod is recreated at once."""
        pods = " ".join(names)
        columns = "--no-headers --output custom-columns=UID:.metadata.uid"
        show = f"kubectl get pod {pods} --ignore-not-found {columns}"
        before = set(self.run(show).split())
        self.run(f"kubectl delete pod {pods} --wait=false")
        until(lambda: before.isdisjoint(self.run(show).split()))

    def lose_volumes(self, *names):
        with self.recreating(*names):
            claims = " ".join(f"volume-{name}" for name in names)
            self.run(f"kubectl delete pvc {claims} --wait=false")
            self.delete_pods(*names)

    def restore(self, snapshots):
        """Give each named pod a new claim with a snapshot, as the page describes."""
        with self.recreating(*snapshots):
            self.run("kubectl delete statefulset ledger --cascade=orphan")
            for name, snapshot in snapshots.items():
                source = {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot"}
                claim = json.loads(self.run(f"kubectl get pvc volume-{name} --output json"))
                claim["metadata"] = {"name": f"volume-{name}"}
                claim["spec"] |= {"volumeName": "", "dataSource": source | {"name": snapshot.name}}
                self.run(f"kubectl delete pod/{name} pvc/volume-{name}")
                self.run("kubectl create --filename -", json.dumps(claim))
            self.run("configure")
        self.power_on(*snapshots)

    @contextmanager
    def paying(self, *, is_planned=True):
        """Pay throughout the block. No payment may be lost or doubled, and none fail if planned."""
        account, log = f"load-{secrets.token_hex(3)}", self.directory / "calls.jsonl"
        self.run(self.client(f"bitnexus account open {account} --currency EUR"))
        script = f"python -P {Path(__file__).with_name('run_steady_payer.py')} {account}"

        def wait_for_payment():
            paid = log.read_text().count("null]")
            until(lambda: payer.poll() is not None or log.read_text().count("null]") > paid)

        with (
            log.open("w") as stream,
            self.start(self.client(script), stdin=subprocess.PIPE, stdout=stream) as payer,
        ):
            wait_for_payment()
            yield
            wait_for_payment()
        assert 0 == payer.returncode
        calls = dict(map(json.loads, log.read_text().splitlines()))
        failed = {payment: error for payment, error in calls.items() if error}
        print(f"{len(calls)} calls, of which {len(failed)} failed")  # noqa: T201 - the report
        assert not (is_planned and failed), failed
        for payment in failed:  # the outcome is unknown, so an application repeats the call
            self.run(self.client(f"bitnexus transfer bank {account} 1.00 EUR --id {payment}"))
        assert len(calls) == self.balance(account)
