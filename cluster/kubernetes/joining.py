"""The steps of `bitnexus kubernetes join` that run in a pod.

The new node is built in a separate directory, whose existence keeps the gate closed. It becomes
the data directory only after the ledger has added its key, so every earlier step can be repeated.
"""

import os
import time
from dataclasses import replace
from pathlib import Path
from typing import Final

from bitnexus.cluster.calls import call
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.kubernetes.gate import POLL_S, prepare_volume
from bitnexus.cluster.kubernetes.messages import Join
from bitnexus.cluster.kubernetes.pod import Pod, move
from bitnexus.cluster.members import add_learner, read_member
from bitnexus.cluster.new.node import Introduction, cluster_id, introduce
from bitnexus.cluster.offline.adoption import adopt
from bitnexus.cluster.output import print_note
from bitnexus.consensus.membership.members import load_genesis
from bitnexus.node.client.environment import TOKEN_VARIABLE
from bitnexus.node.config import (
    CHAIN_DIRECTORY,
    GENESIS_FILE,
    IDENTITY_FILE,
    LOCK_FILE,
    load_config,
)
from bitnexus.node.keys.identity import is_unused
from bitnexus.node.recovery.bootstrap import MEMBER_FILE
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.storage.paths import entries, exists

TIMEOUT_S: Final = 30.0


def join(pod: Pod, request: Join) -> bool:
    """Make the pod a member with a new key. Return False if it needs none. Raises CommandError."""
    os.environ.update({TOKEN_VARIABLE: request.token, "SSL_CERT_FILE": f"{pod.config_dir}/ca.crt"})
    tail, claim = _tail_file(pod, request.save_tail), pod.claim.uid
    may_start = prepare_volume(pod, claim) is None
    urls = _urls_with_leader_first(pod)
    cluster = introduce(urls[0], cluster_id=_expected_cluster_id(pod), timeout_s=TIMEOUT_S)
    keys = {one.name: one.public_key.hex() for one in cluster.invitation.members}
    listed, new = keys.get(pod.name), pod.joining_dir(claim)
    # The volume of a held pod may have been reverted in place, unless its key has never run.
    is_current = may_start and (not pod.is_held or is_unused(pod.data_dir / IDENTITY_FILE))
    if is_current and not pod.may_be_reverted(pod.data_dir) and listed == _key_in(pod.data_dir):
        return False
    if request.adopts and not (exists(new) or exists(pod.data_dir / CHAIN_DIRECTORY)):
        raise CommandError(
            "the volume has no chain to adopt. Restore the snapshot, or omit --adopt",
            ExitCode.REFUSED,
        )
    is_stale = exists(new) and pod.may_be_reverted(new)
    if is_stale or not exists(new) or listed != _key_in(new):
        if listed is not None and not request.replaces:
            raise CommandError(
                "a member has this pod's name. Pass --replace to remove its key permanently",
                ExitCode.ALREADY_THERE,
            )
        if is_stale and not exists(pod.data_dir / IDENTITY_FILE):
            _install(pod, new, claim)  # it may have adopted the chain, so it becomes the donor
        if not (has_adopted := exists(new / CHAIN_DIRECTORY)):
            _create(pod, new, cluster)
        if request.adopts or has_adopted:
            _adopt(pod, new, urls[0], tail)
        if listed is not None:
            call(urls, lambda ledger: ledger.remove_member(pod.name), timeout_s=TIMEOUT_S)
        call(
            urls,
            lambda ledger: add_learner(ledger, read_member(new / MEMBER_FILE)),
            timeout_s=TIMEOUT_S,
        )
    _install(pod, new, claim)
    return True


def _install(pod: Pod, new: Path, claim: str) -> None:
    """Make the joining node the pod's data directory."""
    if exists(pod.data_dir):
        _retire(pod)
    pod.record_claim(claim)
    move(new, pod.data_dir)


def _tail_file(pod: Pod, name: str | None) -> Path | None:
    if name is None:
        return None
    if Path(name).name != name:
        detail = f"--save-tail: {name} must be a name without a directory, such as tail.jsonl"
        raise CommandError(detail, ExitCode.USAGE)
    return pod.volume / name


def _urls_with_leader_first(pod: Pod) -> list[str]:
    """Return the URLs of the other pods. In a cloned namespace, the chain lists production's."""
    release, deadline_s = pod.release, time.monotonic() + TIMEOUT_S
    names = [f"{release.name}-{number}" for number in range(release.replicas)]
    urls = {name: f"https://{release.http_address(name)}" for name in names if name != pod.name}
    order = list(urls.values())
    while time.monotonic() < deadline_s:
        leader = call(order, lambda ledger: ledger.members(), timeout_s=TIMEOUT_S).leader
        if leader in urls:
            return [urls.pop(leader), *urls.values()]
        order.append(order.pop(0))  # the first node may be isolated or removed
        time.sleep(POLL_S)
    raise CommandError(
        "no other pod is the leader. Start a majority of the voters, or force a recovery as in "
        "docs/operate/kubernetes.md",
        ExitCode.NO_LEADER,
    )


def _expected_cluster_id(pod: Pod) -> str | None:
    file = pod.config_dir / GENESIS_FILE
    return cluster_id(load_genesis(file.read_text(encoding="utf-8"))) if exists(file) else None


def _key_in(directory: Path) -> str:
    return read_member(directory / MEMBER_FILE).public_key


def _create(pod: Pod, new: Path, cluster: Introduction) -> None:
    """Create the joining node. The node of an earlier attempt may predate a forced recovery."""
    if exists(new):
        pod.discard(new)
    others = tuple(one for one in cluster.invitation.members if one.name != pod.name)
    pod.create_node(new, Introduction(cluster.genesis, replace(cluster.invitation, members=others)))


def _adopt(pod: Pod, new: Path, url: str, tail: Path | None) -> None:
    adopt(load_config(new), load_config(pod.data_dir), [url], save_tail=tail, timeout_s=TIMEOUT_S)
    if tail is not None and exists(tail):
        print_note(f"reconcile the transactions in {tail} of {pod.name}")


def _retire(pod: Pod) -> None:
    """Delete the old key. Keep its chain, which may have the last copy of a payment."""
    with DirectoryLock(pod.data_dir / LOCK_FILE):
        (pod.data_dir / IDENTITY_FILE).unlink(missing_ok=True)
        if not entries(pod.data_dir, f"{CHAIN_DIRECTORY}*"):
            pod.discard(pod.data_dir)
            return
        retired = pod.volume / f"retired-{time.time_ns()}"
        move(pod.data_dir, retired)
    print_note(f"{pod.name} keeps its previous chain in {retired}. Delete it to free the space")
