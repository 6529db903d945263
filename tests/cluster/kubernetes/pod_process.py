"""Runs the commands of one pod as ordinary processes, and reports the pod's status.

Imitated: mounts (directories, with rewritten paths), variables, DNS (a hosts file), and the startup
and readiness probes. Not imitated: the image, user ids, resource limits and the liveness probe.
"""

import base64
import json
import os
import shutil
import signal
import ssl
import subprocess
import time
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection

from bitnexus.cluster.local.child import launcher
from tests.cluster.kubernetes.network import HUB, Host
from tests.cluster.kubernetes.run_kubectl import relocated

_UNVERIFIED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_UNVERIFIED.check_hostname, _UNVERIFIED.verify_mode = False, ssl.CERT_NONE  # as in a kubelet
_SYNC_S = 2


class PodProcess:
    """A scheduled pod. Only the stage's thread calls `tick` and `close`."""

    def __init__(self, stage, pod):
        self._stage, self._request, self.spec = stage, stage.plane.request, pod["spec"]
        self.name, self.namespace, self.uid = map(pod["metadata"].get, ("name", "namespace", "uid"))
        self._scope = f"namespaces/{self.namespace}"
        self.root = stage.base / "pods" / self.namespace / self.name
        shutil.rmtree(self.root, ignore_errors=True)
        self.root.mkdir(parents=True)
        self.host = Host(self.root / "hosts")
        self.address = stage.hub.connect(self.host, ipv6=stage.conditions.ipv6)
        claim = self._request("GET", f"{self._scope}/persistentvolumeclaims/volume-{self.name}")
        self.volume = stage.base / "volumes" / claim["spec"]["volumeName"]
        (self.root / "volume").symlink_to(self.volume)
        self._containers = [*self.spec["initContainers"], *self.spec["containers"]]
        self._step = self._failures = self._started_s = self._synced_s = 0
        self._process = self._startup = self._kill_s = self._reported = self._token = None
        self._files, self._passes = {}, False
        self.container, self.is_ready = None, False

    def log(self, container):
        file = self.root / f"{container}.log"
        return file.read_text() if file.exists() else ""

    def tick(self, *, is_deleted):
        if is_deleted:
            self._terminate()
            return
        if time.monotonic() > self._synced_s + _SYNC_S:
            if not all(self._project(one) for one in self.spec["volumes"] if "projected" in one):
                return  # a Secret is missing
            self._synced_s = time.monotonic()
        if self.name in self._stage.conditions.powered_off:
            self._kill()
            self._step = 0  # init containers run again after a reboot
        elif self._is_running():
            self._probe()
        elif time.monotonic() > self._started_s + 1:
            self._start_next()
        if self.name not in self._stage.conditions.unreported:
            self._report()

    def close(self):
        self._kill()
        self.host.close()

    def _is_running(self):
        return self._process is not None and self._process.poll() is None

    def _terminate(self):
        if self._is_running() and self._kill_s is None:
            self._kill_s = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
            self._process.terminate()
        if not self._is_running() or time.monotonic() > self._kill_s:
            self._kill()
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
            self._request("DELETE", f"{self._scope}/pods/{self.name}", options)

    def _kill(self):
        (self.root / "container.json").unlink(missing_ok=True)
        for process in filter(None, (self._process, self._startup)):
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        self._process, self._startup, self._passes = None, None, False

    def _start_next(self):
        if self._process is not None and self._process.returncode == 0:
            self._step = min(self._step + 1, len(self._containers) - 1)
        self._kill()
        container, self._started_s = self._containers[self._step], time.monotonic()
        mounts = {
            one["mountPath"]: str(self.root / one["name"])
            for one in container["volumeMounts"]
            if one["name"] != "tmp"
        }
        env = self._environment(container, mounts)
        state = {"name": container["name"], "mounts": mounts, "env": env}
        (self.root / "container.json").write_text(json.dumps(state | {"prefix": self.host.prefix}))

        def spawn(words):
            command = [*launcher(), *self.host.prefix, *(relocated(one, mounts) for one in words)]
            with (self.root / f"{container['name']}.log").open("a") as log:
                return subprocess.Popen(
                    command, cwd=self.root, env=env, stdout=log, stderr=log, process_group=0
                )

        self._process = spawn(container.get("command", ["bitnexus"]) + container.get("args", []))
        if "startupProbe" in container:
            self._startup = spawn(container["startupProbe"]["exec"]["command"])

    def _environment(self, container, mounts):
        env = self._stage.environment | self._stage.images.get(container["image"], {})
        env["KUBERNETES_SERVICE_HOST"] = HUB
        env["KUBERNETES_SERVICE_PORT"] = str(self._stage.conditions.api_port)
        for source in container.get("envFrom", ()):
            env |= self._data("secret", source["secretRef"]["name"])
        fields = {f"metadata.{one}": getattr(self, one) for one in ("name", "namespace", "uid")}
        for one in container.get("env", ()):
            value = one.get("value") or fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
            env[one["name"]] = relocated(value, mounts)
        return env

    def _data(self, kind, name):
        data = (self._request("GET", f"{self._scope}/{kind.lower()}s/{name}") or {}).get("data", {})
        if kind == "secret":
            return {key: base64.b64decode(value).decode() for key, value in data.items()}
        return data

    def _project(self, volume):
        """Update a projected volume through the link `..data`. Return False if it is incomplete."""
        files, place = {}, self.root / volume["name"]
        for ((kind, source),) in map(dict.items, volume["projected"]["sources"]):
            if kind == "serviceAccountToken":
                path = f"{self._scope}/serviceaccounts/{self.spec['serviceAccountName']}/token"
                self._token = self._token or self._request("POST", path, {"spec": {}})
                files[source["path"]] = self._token["status"]["token"]
                continue
            data = self._data(kind, source["name"])
            paths = {one["key"]: one["path"] for one in source.get("items", ())}
            if not (source.get("optional") or (data and paths.keys() <= data.keys())):
                return False
            files |= {path: data[key] for key, path in paths.items()} or data
        if files != self._files.get(place):
            (version := place / f"..{time.time_ns()}").mkdir(parents=True)
            for name, text in files.items():
                (version / name).write_text(text)
                (version / name).chmod(volume["projected"]["defaultMode"])
            links = {"..data": version.name} | {name: f"..data/{name}" for name in files}
            for name, target in links.items():
                (place / "..new").symlink_to(target)
                (place / "..new").replace(place / name)
            self._files[place] = files
        return True

    def _probe(self):
        container = self._containers[self._step]
        if self._startup is None or self._startup.poll() != 0:
            return
        probe = container["readinessProbe"]
        if time.monotonic() < self._started_s + probe.get("initialDelaySeconds", 0):
            return
        ports = {one["name"]: one["containerPort"] for one in container["ports"]}
        port, timeout_s = ports[probe["httpGet"]["port"]], probe["timeoutSeconds"]
        connection = HTTPSConnection(self.address, port, context=_UNVERIFIED, timeout=timeout_s)
        self._failures += 1
        with suppress(OSError, HTTPException), closing(connection):
            connection.request("GET", probe["httpGet"]["path"])
            if connection.getresponse().status == 200:
                self._failures, self._passes = 0, True
        # A tick takes a fraction of the probe's period, so an election would fail several probes.
        self._passes &= self._failures < probe["failureThreshold"] * probe["periodSeconds"]

    def _report(self):
        running = self._containers[self._step]["name"] if self._is_running() else None
        if self._reported == (current := (running, self._passes)):
            return
        states = [
            {"name": one["name"], "state": {"running" if one["name"] == running else "waiting": {}}}
            for one in self._containers
        ]
        status = {
            "phase": "Running" if self._step else "Pending",
            "conditions": [{"type": "Ready", "status": str(self._passes)}],
            "initContainerStatuses": states[:-1],
            "containerStatuses": states[-1:],
        }
        self._request("PATCH", f"{self._scope}/pods/{self.name}/status", {"status": status})
        self.container, self.is_ready = self._reported = current
