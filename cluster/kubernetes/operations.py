"""The operations of `bitnexus kubernetes`, which run on the operator's machine.

They keep no state of their own. Each step follows from the objects in Kubernetes and the files on
the volumes, so an operation can be interrupted and repeated.
"""

import json
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.kubernetes.kubectl import GATE, NODE, Kubectl, KubectlError, PodState
from bitnexus.cluster.kubernetes.messages import (
    CLAIM_FILE,
    Describe,
    Join,
    MakeGenesis,
    Trust,
)
from bitnexus.cluster.output import print_note
from bitnexus.consensus.membership.history import RECOVERY_KEY_FORMAT
from bitnexus.consensus.membership.members import genesis_block, load_genesis
from bitnexus.node.config import GENESIS_FILE

POLL_S: Final = 2.0
_VOLUME: Final = "/volume"
_RECORD_CLAIM: Final = 'grep -qs "^$1" "$2" || { echo "$1" >"$2" && sync "$2" && echo changed; }'
"""A shell script, because a pod of the plain manifest may run a version without this package."""


class Waiter:
    """Paces a polling loop, and reports each new reason for the wait on stderr."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._deadline_s = time.monotonic() + timeout_s
        self._reason = ""

    def pause(self, reason: str, *, is_quiet: bool = False) -> None:
        """Sleep until the next attempt. Raises CommandError with the reason after the timeout."""
        if time.monotonic() >= self._deadline_s:
            raise CommandError(
                f"timed out after {self._timeout_s:g} s: {reason.rstrip('.')}. Repeat the command "
                "to continue",
                ExitCode.UNREACHABLE,
            )
        if reason != self._reason and not is_quiet:
            print_note(reason)
        self._reason = reason
        time.sleep(POLL_S)


def init(kubectl: Kubectl, *, backup: str | None, timeout_s: float) -> tuple[str, bool]:
    """Create the genesis ConfigMap. Return the genesis, and whether this call has recorded it."""
    genesis, changed = _record_genesis(kubectl, backup, timeout_s=timeout_s)
    if backup is not None:
        _check_restorable(kubectl, genesis, backup, timeout_s=timeout_s)
    return genesis, changed


def _check_restorable(kubectl: Kubectl, genesis: str, backup: str, *, timeout_s: float) -> None:
    """Raise CommandError unless a pod waits, and the repository has the release's ledger."""
    pods = _wait_for(kubectl, lambda pod: pod.container is not None, timeout_s=timeout_s)
    if (waiting := next((pod for pod in pods if pod.container == GATE), None)) is None:
        raise CommandError(
            f"every pod of {kubectl.release} already runs a node, but a restore needs empty "
            "volumes. Check --namespace and --release, or see docs/operate/kubernetes.md",
            ExitCode.REFUSED,
        )
    saved = kubectl.request(waiting.name, MakeGenesis([], backup)).genesis
    assert saved is not None
    own_id, saved_id = (genesis_block(load_genesis(one)).hash.hex() for one in (genesis, saved))
    if own_id != saved_id:
        raise CommandError(
            f"{backup} contains the ledger {saved_id}, but {kubectl.release} has the ledger "
            f"{own_id}. Check --from-backup, or restore into a new namespace",
            ExitCode.OTHER_CLUSTER,
        )


def _record_genesis(kubectl: Kubectl, backup: str | None, *, timeout_s: float) -> tuple[str, bool]:
    name = f"{kubectl.release}-genesis"
    if not (found := kubectl.get("configmap", name)):
        pods = _wait_for(kubectl, lambda pod: pod.container is not None, timeout_s=timeout_s)
        try:
            genesis = _find_genesis(kubectl, pods, backup)
            kubectl.run("create", "configmap", name, f"--from-literal={GENESIS_FILE}={genesis}")
        except KubectlError:
            if not (found := kubectl.get("configmap", name)):  # a concurrent call may have won
                raise
        else:
            return genesis, True
    return found["data"][GENESIS_FILE], False


def wait_ready(kubectl: Kubectl, *, timeout_s: float) -> None:
    """Wait until every pod is a ready voter."""
    _wait_for(kubectl, lambda pod: pod.is_ready, timeout_s=timeout_s)


def wait_joined(kubectl: Kubectl, name: str, *, timeout_s: float) -> None:
    """Wait until a pod that has just joined is a ready voter.

    Until the gate exits, its log still advises the join. Only a timeout reports that line.
    """
    waiter = Waiter(timeout_s)
    while not (pod := select_pods(kubectl, name)[0]).is_ready:
        waiter.pause(kubectl.explain(pod), is_quiet=pod.container == GATE)


def roll(kubectl: Kubectl, *, token: str, timeout_s: float) -> Iterator[str]:
    """Evict each outdated pod and yield its name. End when all pods are current and ready."""
    waiter = Waiter(timeout_s)
    while (step := _next_eviction(kubectl, token)) is not None:
        if isinstance(step, str):
            waiter.pause(step)
        elif kubectl.evict(step):
            yield step.name
            waiter = Waiter(timeout_s)
        else:
            waiter.pause(f"the disruption budget does not allow the eviction of {step.name}")


def join(kubectl: Kubectl, name: str, request: Join, *, timeout_s: float) -> tuple[bool, bool]:
    """Make a pod a member, and release its claim's hold.

    Return whether the pod has a new key, and whether the chart's `hold` lists it.
    """
    (pod,) = _wait_for(kubectl, lambda pod: pod.container is not None, name, timeout_s=timeout_s)
    if pod.container == GATE:
        response = kubectl.request(name, request)
        if response.claim_hold is not None:
            kubectl.release_hold(name, response.claim_hold)
        return response.changed, response.is_held
    if (claim := kubectl.claim(name)) is not None and claim.hold is not None:
        raise CommandError(
            f"the claim of {name} has a hold, but the pod still runs its node. Repeat `bitnexus "
            "kubernetes hold` to stop the node, or run `trust` to cancel the hold",
            ExitCode.REFUSED,
        )
    if not isinstance(status := _strict_status(kubectl, pod, request.token), str):
        _check_members(status, [pod])
    if not pod.is_ready:
        print_note(
            f"{name} already runs a node, which keeps its key. If that member was removed or is "
            "damaged, delete the pod's claim or hold the pod, as in docs/operate/kubernetes.md"
        )
    return False, False


def trust(kubectl: Kubectl, name: str, *, timeout_s: float) -> bool:
    """Record a pod's claim on its volume, and release its hold. Return whether either is new."""
    (pod,) = _wait_for(kubectl, lambda pod: pod.container is not None, name, timeout_s=timeout_s)
    if (claim := kubectl.claim(name)) is None:
        raise CommandError(f"the claim volume-{name} does not exist", ExitCode.NOT_FOUND)
    if pod.container == GATE:
        changed = kubectl.request(name, Trust(claim.uid, claim.hold)).changed
    else:
        script = ("sh", "-c", _RECORD_CLAIM, "sh", claim.uid, f"{_VOLUME}/{CLAIM_FILE}")
        changed = bool(kubectl.execute(name, NODE, *script).stdout)
    if claim.hold is not None:
        kubectl.release_hold(name, claim.hold)
    return changed or claim.hold is not None


def select_pods(kubectl: Kubectl, name: str | None) -> list[PodState]:
    """Return the pod `name`, or all pods. Raises CommandError if the release has no such pod."""
    known = kubectl.state().pods
    if not (pods := [pod for pod in known.values() if name in {None, pod.name}]):
        detail = f"{kubectl.release} has {len(known)} replicas, and no pod {name or 'at all'}"
        raise CommandError(detail, ExitCode.NOT_FOUND)
    return pods


def _wait_for(
    kubectl: Kubectl,
    condition: Callable[[PodState], bool],
    name: str | None = None,
    *,
    timeout_s: float,
) -> list[PodState]:
    """Return the pod `name`, or all pods, once they meet the condition."""
    waiter = Waiter(timeout_s)
    while True:
        pods = select_pods(kubectl, name)
        if (late := next((pod for pod in pods if not condition(pod)), None)) is None:
            return pods
        waiter.pause(kubectl.explain(late))


def _find_genesis(kubectl: Kubectl, pods: Sequence[PodState], backup: str | None) -> str:
    """Return a volume's genesis, or make one."""
    members = []
    for pod in pods:
        if pod.container == NODE:
            file = f"{_VOLUME}/node/{GENESIS_FILE}"
            return kubectl.execute(pod.name, NODE, "cat", file).stdout
        volume = kubectl.request(pod.name, Describe())
        if volume.genesis is not None:
            return volume.genesis
        assert volume.member is not None
        members.append(volume.member)
    made = kubectl.request(pods[0].name, MakeGenesis(members, backup))
    assert made.genesis is not None
    return made.genesis


def _next_eviction(kubectl: Kubectl, token: str) -> PodState | str | None:
    """Return the pod to evict, a reason to wait, or None if the rollout is complete."""
    state = kubectl.state()
    if state.revision is None:
        return "the StatefulSet's controller has not processed the change yet"
    pods = list(state.pods.values())
    outdated = [pod for pod in pods if pod.uid and pod.revision != state.revision]
    if unready := [pod for pod in pods if not pod.is_ready]:
        # The new revision may be the fix that an unready pod needs.
        return next((pod for pod in unready if pod in outdated), kubectl.explain(unready[0]))
    leader = None
    if (checker := next((pod for pod in pods if pod.has_gate), None)) is not None:
        status = _strict_status(kubectl, checker, token)  # Kubernetes' readiness lags by seconds
        if isinstance(status, str):
            return status
        _check_members(status, pods)
        leader = status["leader"]
        if not outdated:
            _check_recovery_key(kubectl, status)
    return min(outdated, key=lambda pod: pod.name == leader, default=None)


def _check_members(status: dict[str, Any], pods: Sequence[PodState]) -> None:
    """Raise CommandError if a pod runs a removed member, which stays ready for three probes."""
    members = {node["name"] for node in status["nodes"]}
    for pod in pods:
        if pod.name not in members:
            raise CommandError(
                f"{pod.name} runs a node that is no longer a member. Delete its claim and join "
                "the pod, as for a lost volume in docs/operate/kubernetes.md, or reduce `replicas`",
                ExitCode.REFUSED,
            )


def _check_recovery_key(kubectl: Kubectl, status: dict[str, Any]) -> None:
    """Raise CommandError if the chain cannot have the recovery key of the chart's values."""
    configured = kubectl.values().get("settings", {}).get("initial_recovery_key")
    if configured and status["chain_format"] < RECOVERY_KEY_FORMAT:
        raise CommandError(
            "every pod is up to date, but the chain's format cannot register `recoveryPublicKey`. "
            "Run `bitnexus cluster upgrade` (docs/operate/upgrading.md#switch-the-chain-format)",
            ExitCode.CONFIG,
        )
    if (registered := status["recovery_key"]) and configured not in {None, registered}:
        raise CommandError(
            f"every pod is up to date, but `recoveryPublicKey` is {configured}, and a restore "
            f"needs the registered key {registered}. To replace the registered key, run `bitnexus "
            "cluster recovery-key FILE --replace` as in docs/operate/kubernetes.md. To keep it, "
            "set `recoveryPublicKey` to it",
            ExitCode.CONFIG,
        )


def _strict_status(kubectl: Kubectl, pod: PodState, token: str) -> dict[str, Any] | str:
    """Return the result of `bitnexus status --strict` in a pod, or why that command has failed."""
    command = ("sh", "/etc/ledger/client.sh", "status", "--strict", "--json")
    try:
        return dict(json.loads(kubectl.execute(pod.name, NODE, *command, stdin=token).stdout))
    except KubectlError as error:
        if error.returncode == ExitCode.NOT_ALLOWED:
            raise CommandError(str(error), ExitCode.NOT_ALLOWED) from error
        if error.has_reason("Forbidden"):
            raise
        return f"`bitnexus status --strict` fails in {pod.name}: {error}"
