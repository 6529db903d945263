"""A real etcd, API server, controller manager and scheduler in a private network namespace.

The ports are fixed, because no other program shares that namespace.
"""

import json
import os
import ssl
import subprocess
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPSConnection

from bitnexus.cluster.local.child import launcher
from tests.cluster.kubernetes.network import HUB
from tests.programs import require_program
from tests.support.waiting import block_until

API_PORT = 6443
DRIVER = "directories.example"
MACHINES = ("a1", "a2", "a3", "b1", "b2", "c1")
"""The letter is the zone. Zone a has the largest machines, so the scheduler prefers it."""
_TOKEN = "dummy"
_ETCD = "http://127.0.0.1:2379"
_API_SERVER = f"""
    --etcd-servers={_ETCD} --bind-address={HUB} --advertise-address={HUB} --secure-port={API_PORT}
    --endpoint-reconciler-type=none --cert-dir=. --token-auth-file=tokens --authorization-mode=RBAC
    --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
    --service-account-issuer=https://{HUB} --service-cluster-ip-range=10.96.0.0/24
    --disable-admission-plugins=TaintNodesByCondition
"""
_CLIENT = "--kubeconfig=kubeconfig --secure-port=0 --leader-elect=false"
_CONTROLLERS = (
    "--root-ca-file=apiserver.crt --flex-volume-plugin-dir=flex --pvclaimbinder-sync-period=1s "
    "--controllers=statefulset,disruption,persistentvolume-binder,pvc-protection,garbagecollector,"
    "serviceaccount,root-ca-cert-publisher"
)


until = partial(block_until, timeout_s=300, every_s=0.2)  # each check runs kubectl


class ControlPlane:
    """Starts the programs, and registers their end with the ExitStack `stack`."""

    def __init__(self, directory, hub, stack):
        self._directory, self._hub, self._stack = directory, hub, stack
        self._ca_file, self._processes = directory / "apiserver.crt", {}
        directory.mkdir()
        server = {
            "server": f"https://{HUB}:{API_PORT}",
            "certificate-authority": str(self._ca_file),
        }
        self.kubeconfig = json.dumps(
            {
                "current-context": "stage",
                "contexts": [{"name": "stage", "context": {"cluster": "stage", "user": "admin"}}],
                "clusters": [{"name": "stage", "cluster": server}],
                "users": [{"name": "admin", "user": {"token": _TOKEN}}],
            }
        )
        (directory / "kubeconfig").write_text(self.kubeconfig)
        (directory / "tokens").write_text(f"{_TOKEN},admin,1,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", directory / "accounts.key"], check=True)
        self._start("etcd", f"--listen-client-urls={_ETCD} --advertise-client-urls={_ETCD}")
        self._start("kube-apiserver", _API_SERVER)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._connection = HTTPSConnection(HUB, API_PORT, context=self._tls, timeout=120)
        stack.callback(self._connection.close)
        hub.call(until, self._is_ready)
        self._start("kube-controller-manager", f"{_CLIENT} {_CONTROLLERS}")
        self._start("kube-scheduler", _CLIENT)
        hub.call(self._add_machines_and_storage)

    def request(self, method, path, body=None):
        """Return the response, or None for 404 and 409. Only the stage's thread may call it."""
        status, content = self._send(method, path if path[0] == "/" else f"/api/v1/{path}", body)
        if status in {404, 409}:
            return None
        assert status < 300, content
        return json.loads(content)

    def _send(self, method, path, body=None):
        for log, process in self._processes.items():
            assert process.poll() is None, log.read_text()[-2000:]
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {_TOKEN}", "Content-Type": f"application/{kind}"}
        self._connection.request(method, path, body and json.dumps(body), headers)
        response = self._connection.getresponse()
        return response.status, response.read()

    def _start(self, program, options):
        command = [*launcher(), *self._hub.prefix, require_program(program), *options.split()]
        with (log := self._directory / f"{program}.log").open("w") as stream:
            process = subprocess.Popen(
                command, cwd=self._directory, env={"PATH": os.defpath}, stdout=stream, stderr=stream
            )
        self._processes[log] = self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def _is_ready(self):
        with suppress(OSError), closing(self._connection):
            self._tls.load_verify_locations(self._ca_file)
            return self._send("GET", "/readyz")[0] == 200
        return False

    def _add_machines_and_storage(self):
        for name in MACHINES:
            size = {"cpu": "64" if name[0] == "a" else "4", "memory": "32Gi", "pods": "99"}
            labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name[0]}
            machine = {"metadata": {"name": name, "labels": labels}, "status": {"capacity": size}}
            self.request("POST", "nodes", machine)
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        storage = {"provisioner": DRIVER, "allowVolumeExpansion": True}
        storage["metadata"] = {"name": "standard", "annotations": default}
        self.request("POST", "/apis/storage.k8s.io/v1/storageclasses", storage)
