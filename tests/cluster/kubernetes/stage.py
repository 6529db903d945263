"""A Kubernetes cluster whose pods are processes. It starts no kubelet and no container engine.

To try the manual by hand, run `python -m tests.cluster.kubernetes.stage DIRECTORY` as root,
and then `DIRECTORY/shell` in another terminal. Each volume is in `DIRECTORY/volumes`. A claim whose
`dataSource` is the VolumeSnapshot NAME starts as a copy of `DIRECTORY/snapshots/NAME`.
"""

import os
import shlex
import shutil
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path

from tests.cluster.kubernetes.control_plane import API_PORT, DRIVER, ControlPlane
from tests.cluster.kubernetes.network import Hub
from tests.cluster.kubernetes.pod_process import PodProcess
from tests.programs import require_program

DOCS = Path(__file__).resolve().parents[3] / "docs"
CHART = DOCS / "deploy" / "chart"


@dataclass
class Conditions:
    """Conditions that a test can change. The sets contain names of pods."""

    powered_off: set = field(default_factory=set)
    unreported: set = field(default_factory=set)
    """Pods whose status in the API server stays as it is."""
    api_port: int = API_PORT
    ipv6: bool = False
    client_namespace: str = "default"
    """The namespace whose short names the commands of a test can resolve."""


class Stage:
    """Starts the cluster, and registers its end with the ExitStack `stack`."""

    def __init__(self, base, stack):
        self.base, self.conditions, self.pods = base, Conditions(), {}
        self.images = {}
        """Further environment variables by image, which can select another release."""
        for program in ("helm", "ip", "kube-apiserver", "nsenter", "openssl"):
            require_program(program)
        for name in ("bin", "volumes", "snapshots", "tmp"):
            (base / name).mkdir(parents=True)
        imitation = [sys.executable, "-IS", Path(__file__).with_name("run_kubectl.py")]
        _write_script(base / "bin/kubectl", *imitation, require_program("kubectl"), base / "pods")
        path = f"{base}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environment = {"PATH": path, "HOME": str(base), "TMPDIR": str(base / "tmp")}
        self.hub = stack.enter_context(closing(Hub(base / "hosts")))
        self.plane = ControlPlane(base / "control-plane", self.hub, stack)
        self._stopped = threading.Event()
        pool = stack.enter_context(ThreadPoolExecutor(1, initializer=self.hub.enter))
        self.runner = pool.submit(self._run)
        stack.callback(self.runner.result)
        stack.callback(self._stopped.set)

    def write_shell(self, directory):
        """Write a script that runs bash with access to this cluster only, and return its path."""
        (kubeconfig := directory / "kubeconfig").touch(mode=0o600)
        kubeconfig.write_text(self.plane.kubeconfig)
        env = self.environment | {"KUBECONFIG": kubeconfig, "CHART": CHART}
        variables = (f"{name}={value}" for name, value in env.items())
        _write_script(directory / "shell", *self.hub.prefix, "env", "-i", *variables, "bash")
        return directory / "shell"

    def _run(self):
        try:
            while not self._stopped.wait(0.4):
                for claim in self.plane.request("GET", "persistentvolumeclaims")["items"]:
                    self._provision(claim["metadata"], claim["spec"])
                self._sync_pods()
        finally:
            for pod in self.pods.values():
                pod.close()

    def _provision(self, metadata, claim):
        if "volumeName" in claim or (volume := self.base / "volumes" / metadata["uid"]).exists():
            return
        if "dataSource" in claim:
            shutil.copytree(self.base / "snapshots" / claim["dataSource"]["name"], volume)
        volume.mkdir(exist_ok=True)
        spec = {key: claim[key] for key in ("accessModes", "storageClassName")} | {
            "capacity": claim["resources"]["requests"],
            "claimRef": {key: metadata[key] for key in ("name", "namespace", "uid")},
            "csi": {"driver": DRIVER, "volumeHandle": volume.name},
        }
        body = {"metadata": {"name": volume.name}, "spec": spec}
        self.plane.request("POST", "persistentvolumes", body)

    def _sync_pods(self):
        listed = self.plane.request("GET", "pods")["items"]
        scheduled = {one["metadata"]["uid"]: one for one in listed if "nodeName" in one["spec"]}
        for uid in self.pods.keys() - scheduled.keys():
            self.pods[uid].close()
        self.pods = {
            uid: self.pods.get(uid) or PodProcess(self, one) for uid, one in scheduled.items()
        }
        self.hub.resolve(self._addresses(self.conditions.client_namespace))
        for uid, pod in self.pods.items():
            pod.host.resolve(self._addresses(pod.namespace))
            pod.tick(is_deleted="deletionTimestamp" in scheduled[uid]["metadata"])

    def _addresses(self, namespace):
        """Return the names that resolve in a namespace."""
        addresses = {}
        for pod in self.pods.values():
            short = f"{pod.name}.{pod.spec['subdomain']}"
            addresses[f"{short}.{pod.namespace}.svc"] = pod.address
            if pod.namespace == namespace:
                addresses[short] = pod.address
        return addresses


def _write_script(file, *command):
    file.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    file.chmod(0o755)


def main(directory):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with ExitStack() as stack:
        stage = Stage(directory, stack)
        sys.stderr.write(f"ready: run {stage.write_shell(directory)}\n")
        stage.runner.result()


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
