"""The init container `gate`, which exits only when the pod's node may start."""

import time
from typing import Final

from bitnexus.cluster.errors import CommandError, ExitCode, known_errors
from bitnexus.cluster.kubernetes.pod import Pod
from bitnexus.cluster.output import print_line
from bitnexus.node.config import (
    CHAIN_DIRECTORY,
    GENESIS_FILE,
    IDENTITY_FILE,
    LOCK_FILE,
    load_config,
)
from bitnexus.node.keys.identity import is_unused
from bitnexus.node.recovery.bootstrap import load_bootstrap
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.storage.lmdb.environment import has_environment
from bitnexus.storage.paths import exists

POLL_S: Final = 1.0
_HOLD_FILE: Final = "hold"
"""The file of a volume with the value of its last hold. A revert to an earlier state loses it."""
_EXIT_DELAY_S: Final = 2.0
"""The container's exit kills the command that has released the pod, so it gets time to finish."""


def run_gate() -> None:
    """Return when the node may start. Until then, log each new reason for the wait."""
    logged = None
    while (reason := check()) is not None or logged is not None:
        if reason not in {None, logged}:
            print_line(f"waiting: {reason}")
        logged = reason
        time.sleep(_EXIT_DELAY_S if reason is None else POLL_S)
    print_line("starting the node")


def check() -> str | None:
    """Prepare the volume. Return why the node must not start, or None."""
    try:
        with known_errors(includes_os_errors=True), Pod.load().locked():
            pod = Pod.load()  # the values may have changed during the wait for the lock
            reason = prepare_volume(pod, pod.claim.uid)
            if pod.is_held_by_values:
                return f"the chart's `hold` lists {pod.name}"
            if pod.is_held:
                join = pod.release.command(f"join {pod.name}")
                return (
                    f"the claim has a hold. After a revert, run `{join} --replace --adopt`. To "
                    "release a volume that was not reverted, see docs/operate/kubernetes.md"
                )
            if reason is None:
                with DirectoryLock(pod.data_dir / LOCK_FILE):  # fails during `node recover`
                    pod.record_start()
                    return None
            return reason
    except CommandError as error:
        return str(error)


def prepare_volume(pod: Pod, claim: str) -> str | None:
    """Create or configure the data directory. Return why its key must not run, or None."""
    join = pod.release.command(f"join {pod.name}")
    if exists(pod.joining_dir(claim)):
        return f"a join has not finished. Repeat `{join}` with its options"
    if not exists(pod.data_dir):
        pod.record_claim(claim)
        pod.create_node(pod.data_dir)
    pod.configure(pod.data_dir)
    if not pod.is_trusted(claim):
        return (
            "the volume was restored or cloned from another claim, so its key must not run. Run "
            f"`{join} --replace --adopt`. For a volume that was only moved, see "
            "docs/operate/kubernetes.md"
        )
    if not exists(pod.data_dir / GENESIS_FILE):
        if not exists(genesis := pod.config_dir / GENESIS_FILE):
            init = pod.release.command("init")
            return f"no ledger exists yet. Run `{init}`, or wait for its ConfigMap"
        write_atomically(pod.data_dir / GENESIS_FILE, genesis.read_text(encoding="utf-8"))
    config = load_config(pod.data_dir)
    bootstrap = load_bootstrap(config)
    founders = {member.public_key for member in bootstrap.genesis.members}
    is_listed = bootstrap.identity.public_key in founders or bootstrap.invitation is not None
    if has_environment(config.chain_dir) or (is_listed and is_unused(config.identity_file)):
        return None
    return f"the volume is empty, but the ledger exists. Run `{join}`"


def confirm_hold(pod: Pod) -> str | None:
    """Record the claim's hold on the volume, and return it. Return None if the pod is not held."""
    if (hold := pod.claim.hold) is not None:
        write_atomically(pod.volume / _HOLD_FILE, hold)
    return hold


def trust(pod: Pod, claim: str, hold: str | None = None) -> bool:
    """Let the volume's key run under `claim`, and cancel a join. Return whether that is new."""
    joining = pod.joining_dir(claim if pod.release.claim_check else "")
    has_key = exists(pod.data_dir / IDENTITY_FILE)
    if not (has_key and has_environment(pod.data_dir / CHAIN_DIRECTORY)):
        join = pod.release.command(f"join {pod.name}")
        raise CommandError(
            f"the volume has no node that has run, so nothing was changed. Run `{join}`",
            ExitCode.REFUSED,
        )
    record = pod.volume / _HOLD_FILE
    if hold is not None and not (exists(record) and record.read_bytes() == hold.encode()):
        join = pod.release.command(f"join {pod.name} --replace --adopt")
        raise CommandError(
            "the volume has no record of its hold, so it was reverted or `hold` did not finish. "
            f"Its key must not run after a revert. Run `{join}`, or see docs/operate/kubernetes.md",
            ExitCode.REFUSED,
        )
    changed = exists(joining) or not pod.is_trusted(claim)
    if exists(joining):
        pod.discard(joining)
    pod.record_claim(claim)
    return changed
