"""Implementation and output of `bitnexus cluster new`, `add` and `renew`."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from bitnexus.cluster.new.authority import Authority
from bitnexus.cluster.new.directories import (
    CA_FILE,
    CERTIFICATE_FILE,
    README,
    RECOVERY_KEY,
    TOKEN_FILE,
    add_node,
    copy_host,
    known_addresses,
    load_authority,
    make_cluster,
    member_files,
    renew_certificates,
    service_commands,
    start_commands,
)
from bitnexus.cluster.new.joining import INDIRECT_PREFIXES, inherited_settings, place_node
from bitnexus.node.bootstrap import MEMBER_FILE
from bitnexus.node.cli.errors import CommandError, ExitCode, cleaning_up
from bitnexus.node.cli.init import NewNode, cluster_id, refuse_taken
from bitnexus.node.cli.output import print_line, warn, write_json
from bitnexus.node.cli.repository import checked_location
from bitnexus.node.cli.restore import open_source
from bitnexus.node.config import NODE_FILE, is_loopback, split_bucket
from bitnexus.storage.postgres.connection import ConnectionStringError, parameters_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from bitnexus.cluster.cli.cluster import NewCluster
    from bitnexus.cluster.new.joining import RequestedNode
    from bitnexus.cluster.new.machines import Machine
    from bitnexus.consensus.membership.members import Member


def backup_settings(location: str | None) -> dict[str, str]:
    """Return the node.toml settings for `--backup-repository`. Raises CommandError."""
    if location is None:
        return {}
    location = checked_location(location, option="--backup-repository")
    if split_bucket(location) is None and not Path(location).is_absolute():
        detail = f"each node would store {location} inside its own data directory"
        advice = "Specify an absolute path or an s3:// URL"
        raise CommandError(f"--backup-repository: {detail}. {advice}", ExitCode.USAGE)
    return {"backup_repository": location}


def make_new_cluster(
    new: NewCluster, machines: Sequence[Machine], *, shared_hosts: Sequence[str]
) -> None:
    """Create the directories of a new cluster and print the next steps.

    Raises:
        CommandError: a value is invalid or the directory exists. Nothing is created.
    """
    check_postgres(new.postgres)
    place = new.folder or Path(new.name)
    authority = None
    if new.ca_certificate is not None and new.ca_key is not None:
        authority = Authority.load(new.ca_certificate, new.ca_key)
    genesis = make_cluster(
        place,
        new.name,
        machines,
        authority=authority,
        postgres_dsn=new.postgres,
        shared_hosts=shared_hosts,
        backups=backup_settings(new.backup_repository),
        has_recovery_key=not new.no_recovery_key,
    )
    if new.as_json:
        directory = place.absolute()
        write_json(
            {
                "cluster": new.name,
                "cluster_id": cluster_id(genesis),
                "folder": str(directory),
                "ca_file": str(directory / CA_FILE),
                "token_file": str(directory / TOKEN_FILE),
                "recovery_key_file": None if new.no_recovery_key else str(directory / RECOVERY_KEY),
                "nodes": [_node_document(place, one) for one in machines],
            }
        )
        return
    print_line(f"created {place} for the cluster {new.name} with cluster id {cluster_id(genesis)}")
    print_line("next:")
    for line in start_commands(machines, directory=f"{place}/"):
        print_line(f"    {line}")
    if not new.no_recovery_key:
        print_line(f"move {place / RECOVERY_KEY} to offline storage: it restores a lost cluster")
    print_line(f"see {place / README} for how to run the nodes as services and use the cluster")


@cleaning_up()
def add_new_node(
    directory: Path,
    requested: RequestedNode,
    *,
    postgres_dsn: str | None,
    backup: str | None = None,
    is_read_replica: bool = False,
    ca_key: Path | None,
    as_json: bool,
) -> None:
    """Create the directory of a node that joins the running cluster, and print the next steps.

    A node with the name or the address of a silent member replaces that member. With `backup`, the
    directory includes the verified blocks of that backup or repository.

    Raises:
        CommandError: a value is invalid or conflicts with a running member, or no node responds.
            Nothing is created.
    """
    check_postgres(postgres_dsn)
    authority = load_authority(directory, ca_key)
    source = None if backup is None else open_source(backup)
    cluster, machine, lost = place_node(directory, requested, source)
    assert cluster.status is not None, "a running node introduced the cluster"
    settings, missing = inherited_settings(directory, cluster.status, postgres_dsn)
    settings |= {"read_replica": True} if is_read_replica else {}
    new = NewNode(
        data_dir=directory / machine.name, name=machine.name, peer=machine.peer, http=machine.http
    )
    if lost is not None:
        others = tuple(one for one in cluster.invitation.members if one != lost)
        cluster = replace(cluster, invitation=replace(cluster.invitation, members=others))
    refuse_taken(new, cluster.invitation)
    add_node(directory, machine, cluster, authority=authority, settings=settings, source=source)
    for setting in missing:
        warn(f"{machine.name} lacks the cluster's {setting}. Set it in {new.data_dir / NODE_FILE}")
    if as_json:
        write_json(_node_document(directory, machine))
        return
    what = f"created {new.data_dir} for {machine.name}, which joins {cluster.genesis.name}"
    if lost is not None:
        what += f" in place of {lost.name}, which must never run again"
    if source is not None:
        what += f", with blocks 0 to {source.head.index} from {source.where}"
    print_line(f"{what}; next:")
    _print_joining(directory, machine, lost)
    if "backup_repository" in settings:
        print_line(f"the node needs access to the backups in {settings['backup_repository']}")
    if "witnesses" in settings and not any("witness_key_file" in one for one in missing):
        print_line(f"send each witness the output of `bitnexus witness log-key {new.data_dir}`")


def _print_joining(directory: Path, machine: Machine, lost: Member | None) -> None:
    """Print the commands that start a new node and add it, in place of `lost` if that is set."""
    for line in start_commands([machine], directory=f"{directory}/"):
        print_line(f"    {line}")
    if not is_loopback(machine.host):
        print_line("  or, as a service:")
        for line in service_commands(machine, directory=f"{directory}/"):
            print_line(f"    {line}")
    change = "add" if lost is None else f"replace {lost.name}"
    print_line("then, while the node is running:")
    print_line(f"    (cd {directory} && . ./client.sh &&")
    print_line(f"     bitnexus member {change} --file {machine.name}/{MEMBER_FILE} --wait)")


def renew_all(
    directory: Path,
    *,
    copy_to: str | None,
    ca_key: Path | None,
    shared_hosts: tuple[str, ...] | None,
    as_json: bool,
) -> None:
    """Renew the node certificates, and copy them to `copy_to` if it is set.

    Raises:
        CommandError: a file is invalid or could not be copied.
    """
    hosts, others = renew_certificates(directory, load_authority(directory, ca_key), shared_hosts)
    warn_of_missing_directories(directory)
    if copy_to is not None:
        _copy_certificates(directory, hosts, copy_to)
    if as_json:
        write_json({"renewed": list(hosts), "of_another_authority": others})
        return
    if hosts:
        print_line(f"renewed: {', '.join(hosts)}")
    if others:
        print_line(f"not renewed (signed by another CA): {', '.join(others)}")
    if copy_to is None:
        print_line(f"next: copy each node's {CERTIFICATE_FILE} to its machine, or pass --copy-to")


def warn_of_missing_directories(directory: Path) -> None:
    """Warn about the nodes in client.sh that get no certificate, because they have no directory."""
    present = {member.http for member in member_files(directory).values()}
    if missing := ", ".join(sorted(known_addresses(directory) - present)):
        warn(
            f"no certificate was issued for {missing}, because {directory} has no node directory "
            f"with that address. Unless that member was removed or moved, copy its {MEMBER_FILE} "
            f"and {CERTIFICATE_FILE} into {directory}/NAME and repeat the command"
        )


def _copy_certificates(directory: Path, hosts: Mapping[str, str], copy_to: str) -> None:
    failed = []
    for name, host in hosts.items():
        target = copy_to.replace("{name}", name).replace("{host}", copy_host(host).strip("'"))
        command = [
            "scp",
            "-q",
            "-o",
            "ConnectTimeout=10",
            "--",
            str(directory / name / CERTIFICATE_FILE),
            target,
        ]
        try:
            if subprocess.run(command, check=False).returncode != 0:
                failed.append(name)
        except OSError as error:
            raise CommandError(f"cannot run scp: {error.strerror}", ExitCode.FAILED) from error
    if failed:
        detail = f"the new certificate was not copied to {', '.join(failed)}: run the command again"
        raise CommandError(detail, ExitCode.FAILED)


def check_postgres(dsn: str | None) -> None:
    """Raise CommandError if the value of `--postgres` is malformed."""
    if dsn is None or dsn.startswith(INDIRECT_PREFIXES):
        return
    try:
        parameters_of(dsn)
    except ConnectionStringError as error:
        raise CommandError(f"--postgres: {error}", ExitCode.USAGE) from error


def _node_document(directory: Path, machine: Machine) -> dict[str, object]:
    return {
        "name": machine.name,
        "peer": machine.peer,
        "http": machine.http,
        "data_dir": str((directory / machine.name).absolute()),
    }
