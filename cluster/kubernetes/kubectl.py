"""Reads and changes the objects of one release by running `kubectl`."""

import json
import subprocess
import sys
import time
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

import msgspec

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.kubernetes.messages import HOLD_ANNOTATION, Claim, Request, Response

GATE: Final = "gate"
NODE: Final = "node"
USUAL_START_S: Final = 60
"""A healthy pod can need this long for its volume and its image."""


class KubectlError(CommandError):
    """`kubectl`, or the command that it ran in a pod, has failed."""

    def __init__(self, verb: str, done: subprocess.CompletedProcess[str]) -> None:
        cause = done.stderr.strip() or f"exit code {done.returncode}"
        super().__init__(f"kubectl {verb}: {cause}", ExitCode.FAILED)
        self.returncode = done.returncode

    def has_reason(self, *reasons: str) -> bool:
        """Return whether the API server reported one of these reasons, such as NotFound."""
        return any(f"({reason})" in str(self) for reason in reasons)


@dataclass(frozen=True, slots=True, kw_only=True)
class PodState:
    """A pod as the API server reports it. Only the name is set if it is missing or terminating."""

    name: str
    namespace: str = ""
    uid: str = ""
    revision: str = ""
    has_gate: bool = False
    """False for a pod of docs/deploy/kubernetes.yaml."""
    container: str | None = None
    """The container that is running."""
    is_ready: bool = False
    age_s: float = 0.0
    detail: str = "the pod is being created"
    """Kubernetes' explanation of why the pod does not run, if it has one."""


@dataclass(frozen=True, slots=True)
class ReleaseState:
    """The pods of the StatefulSet by name. `revision` is None until its controller has run."""

    revision: str | None
    pods: dict[str, PodState]


@dataclass(frozen=True, slots=True, kw_only=True)
class Kubectl:
    """Access to one release. Every method raises CommandError if `kubectl` fails."""

    release: str
    namespace: str | None
    context: str | None

    def run(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run `kubectl` in the release's namespace."""
        scope = {"namespace": self.namespace, "context": self.context}
        command = ["kubectl", *(f"--{key}={one}" for key, one in scope.items() if one), *words]
        try:
            done = subprocess.run(
                command,
                input=stdin,
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                check=False,
            )
        except OSError as error:
            detail = f"cannot run kubectl: {error.strerror}. Install it, and add it to PATH"
            raise CommandError(detail, ExitCode.FAILED) from error
        if done.returncode:
            raise KubectlError(words[0], done)
        return done

    def get(self, *words: str) -> dict[str, Any]:
        """Return an object or a list, or an empty dictionary if nothing was found."""
        text = self.run("get", *words, "--ignore-not-found", "--output=json").stdout
        return dict(json.loads(text or "{}"))

    def state(self) -> ReleaseState:
        """Return the current state of the release's pods."""
        items = self.get("statefulsets,pods", f"--selector=app={self.release}").get("items", ())
        found = {(one["kind"], one["metadata"]["name"]): one for one in items}
        if (owner := found.get(("StatefulSet", self.release))) is None:
            place = f"the namespace {self.namespace}" if self.namespace else "kubectl's namespace"
            raise CommandError(
                f"{place} has no StatefulSet {self.release}. Check --namespace and --release",
                ExitCode.NOT_FOUND,
            )
        names = [f"{self.release}-{number}" for number in range(owner["spec"]["replicas"])]
        is_observed = owner["status"].get("observedGeneration") == owner["metadata"]["generation"]
        return ReleaseState(
            owner["status"]["updateRevision"] if is_observed else None,
            {name: _pod_state(name, found.get(("Pod", name))) for name in names},
        )

    def values(self) -> dict[str, Any]:
        """Return the chart's `release.json`, or an empty dictionary for the plain manifest."""
        data = self.get("configmap", self.release).get("data", {})
        return dict(json.loads(data.get("release.json", "{}")))

    def claim(self, pod: str) -> Claim | None:
        """Return the claim of a pod's volume, or None if the claim does not exist."""
        return Claim.from_object(found) if (found := self.get(f"pvc/volume-{pod}")) else None

    def set_hold(self, pod: str, hold: str) -> None:
        """Annotate the claim of a pod's volume."""
        self.run("annotate", f"pvc/volume-{pod}", f"{HOLD_ANNOTATION}={hold}", "--overwrite")

    def release_hold(self, pod: str, hold: str) -> None:
        """Remove this hold from the claim of a pod's volume, but never a later hold."""
        path = "/metadata/annotations/" + HOLD_ANNOTATION.replace("/", "~1")
        patch = [{"op": "test", "path": path, "value": hold}, {"op": "remove", "path": path}]
        try:
            self.run("patch", f"pvc/volume-{pod}", "--type=json", f"--patch={json.dumps(patch)}")
        except KubectlError as error:
            if (claim := self.claim(pod)) is None or claim.hold == hold:
                raise
            if claim.hold is not None:  # otherwise a concurrent command has released it
                raise CommandError(
                    f"another command has held {pod} in the meantime, so the pod stays held. "
                    "Repeat this command when that procedure has finished",
                    ExitCode.REFUSED,
                ) from error

    def execute(
        self, pod: str, container: str, *command: str, stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run a command in a container."""
        place = ("--stdin", pod, f"--container={container}")
        return self.run("exec", *place, "--", *command, stdin=stdin)

    def request(self, pod: str, request: Request) -> Response:
        """Execute a request in a waiting pod, and print the pod's warnings."""
        command = ("python", "-m", "bitnexus.cluster.kubernetes", "request")
        done = self.execute(pod, GATE, *command, stdin=msgspec.json.encode(request).decode())
        sys.stderr.write(done.stderr)
        try:
            response = msgspec.json.decode(done.stdout, type=Response)
        except msgspec.DecodeError as error:
            detail = f"{pod} returned no complete response: {error}. Repeat the command"
            raise CommandError(detail, ExitCode.UNKNOWN_FATE) from error
        if response.exit_code:
            raise CommandError(f"{pod}: {response.error}", ExitCode(response.exit_code))
        return response

    def evict(self, pod: PodState) -> bool:
        """Evict this pod, but never its successor. Return False if the eviction has to wait."""
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name},
            "deleteOptions": {"preconditions": {"uid": pod.uid}},
        }
        path = f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}/eviction"
        try:
            self.run("create", f"--raw={path}", "--filename=-", stdin=json.dumps(eviction))
        except KubectlError as error:
            if error.has_reason("TooManyRequests", "Conflict", "NotFound"):
                return False
            raise
        return True

    def explain(self, pod: PodState) -> str:
        """Return why a pod is not ready."""
        detail = pod.detail
        if pod.container == GATE:
            try:
                log = self.run("logs", pod.name, f"--container={GATE}", "--tail=1").stdout
            except KubectlError as error:
                log = str(error)
            detail = log.strip().removeprefix("waiting: ")
        elif pod.container == NODE:
            detail = "its node is running. If the pod stays unready, see `kubectl logs`"
        elif detail in {"", "PodInitializing"}:
            detail = "its containers are starting"
            if pod.age_s > USUAL_START_S:
                detail = (
                    f"no container runs after {USUAL_START_S} s. `kubectl describe pod` "
                    "shows whether it waits for an image, a volume or a missing Secret"
                )
        return f"{pod.name} is not ready" + (f": {detail}" if detail else "")


def _pod_state(name: str, pod: dict[str, Any] | None) -> PodState:
    if pod is None:
        return PodState(name=name)
    metadata, status = pod["metadata"], pod["status"]
    if "deletionTimestamp" in metadata:
        return PodState(name=name, detail="the pod is terminating")
    conditions = {one["type"]: one for one in status.get("conditions", ())}
    containers = (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ()))
    states = {one["name"]: one.get("state", {}) for one in containers}
    waits = (one["waiting"].get("reason", "") for one in states.values() if "waiting" in one)
    return PodState(
        name=name,
        namespace=metadata["namespace"],
        uid=metadata["uid"],
        revision=metadata["labels"].get("controller-revision-hash", ""),
        has_gate=any(one["name"] == GATE for one in pod["spec"].get("initContainers", ())),
        container=next((one for one in (NODE, GATE) if "running" in states.get(one, ())), None),
        is_ready=conditions.get("Ready", {}).get("status") == "True",
        age_s=time.time() - datetime.fromisoformat(metadata["creationTimestamp"]).timestamp(),
        detail=conditions.get("PodScheduled", {}).get("message") or next(waits, ""),
    )
