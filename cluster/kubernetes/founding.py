"""The steps of `bitnexus kubernetes init` that run in a pod."""

import time

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.files import checked_location
from bitnexus.cluster.kubernetes.gate import prepare_volume
from bitnexus.cluster.kubernetes.messages import MakeGenesis, Response
from bitnexus.cluster.kubernetes.pod import Pod
from bitnexus.cluster.local_node import certifies
from bitnexus.cluster.members import read_member, to_member
from bitnexus.cluster.new.authority import certified_hosts
from bitnexus.consensus.membership.members import Genesis, dump_genesis, genesis_of
from bitnexus.node.config import GENESIS_FILE
from bitnexus.node.recovery.bootstrap import MEMBER_FILE
from bitnexus.node.recovery.repository.repository import open_repository
from bitnexus.storage.paths import exists


def describe(pod: Pod) -> Response:
    """Return the volume's genesis, or its member if the volume is new. Raises CommandError."""
    claim = pod.claim.uid
    reason = prepare_volume(pod, claim)
    for directory in (pod.data_dir, pod.joining_dir(claim)):
        if exists(file := directory / GENESIS_FILE):
            return Response(genesis=file.read_text(encoding="utf-8"))
    if not pod.is_trusted(claim):
        raise CommandError(str(reason), ExitCode.REFUSED)
    return Response(member=read_member(pod.data_dir / MEMBER_FILE))


def make_genesis(pod: Pod, request: MakeGenesis) -> str:
    """Return the text of the genesis file, and change nothing. Raises CommandError."""
    _check_certificate(pod)
    if request.backup is not None:
        repository = open_repository(checked_location(request.backup, option="--from-backup"))
        if repository.manifest() is None:
            raise CommandError(f"{request.backup} contains no backup", ExitCode.NOT_FOUND)
        return dump_genesis(genesis_of(repository.first_of(0)))
    location = pod.release.settings.get("backup_repository")
    if location is not None and (manifest := open_repository(location).manifest()) is not None:
        raise CommandError(
            f"{location} contains the ledger {manifest.cluster_id}, so no ledger was created. Set "
            "another backup_repository, or restore that ledger as in docs/operate/kubernetes.md",
            ExitCode.OTHER_CLUSTER,
        )
    members = tuple(map(to_member, request.members))
    genesis = Genesis(name=pod.release.name, created_us=time.time_ns() // 1000, members=members)
    genesis.validate()
    return dump_genesis(genesis)


def _check_certificate(pod: Pod) -> None:
    """Raise CommandError if the certificate lacks the pod's name, which no probe would detect."""
    file, domain = pod.config_dir / "tls.crt", f"{pod.release.name}.{pod.release.namespace}.svc"
    hosts = ", ".join(certified_hosts(file)) or "no host"
    if not certifies(file, f"{pod.name}.{domain}"):
        raise CommandError(
            f"the certificate is valid for {hosts}, but clients need *.{domain}. Issue it with "
            "that name, allow two minutes for the Secret's delivery, and repeat the command",
            ExitCode.CONFIG,
        )
