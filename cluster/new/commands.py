"""What the commands of `bitnexus cluster` do, and what they say about it.

Relies on `cluster.new.folders`, and on the nodes' HTTP where a cluster runs already.
"""

from __future__ import annotations

import os
import subprocess
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.new.authority import Authority
from bitnexus.cluster.new.folders import (
    CA_FILE,
    CERTIFICATE_FILE,
    README,
    TOKEN_FILE,
    add_node,
    copy_host,
    load_authority,
    make_cluster,
    member_files,
    postgres_of,
    renew_certificates,
    service_commands,
    start_commands,
)
from bitnexus.consensus.membership.members import GenesisError, load_genesis
from bitnexus.node.bootstrap import MEMBER_FILE
from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.files import naming
from bitnexus.node.cli.init import NewNode, cluster_id, introduce, refuse_taken
from bitnexus.node.cli.node_options import TOKEN_VARIABLE
from bitnexus.node.cli.output import say, write_json
from bitnexus.node.config import GENESIS_FILE, is_loopback
from bitnexus.storage.postgres.connection import ConnectionStringError, parameters_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from bitnexus.cluster.cli.cluster import NewCluster
    from bitnexus.cluster.new.machines import Machine
    from bitnexus.consensus.membership.members import Member
    from bitnexus.node.cli.init import Introduction

_ASK_S: Final = 5.0
"""How long a node of a running cluster may take to answer."""
_TRUST_VARIABLE: Final = "SSL_CERT_FILE"
_ON_THE_NODES: Final = ("env:", "file:/")
"""What names a connection string that is on the nodes' machines, not here."""


def make_new_cluster(
    new: NewCluster, machines: Sequence[Machine], *, shared_hosts: Sequence[str]
) -> None:
    """Make the folders of a new cluster and say what comes next.

    Raises:
        CommandError: a value is wrong, or the folder is there; nothing was made.
    """
    _check_postgres(new.postgres)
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
    )
    if new.as_json:
        folder = place.absolute()
        write_json(
            {
                "cluster": new.name,
                "cluster_id": cluster_id(genesis),
                "folder": str(folder),
                "ca_file": str(folder / CA_FILE),
                "token_file": str(folder / TOKEN_FILE),
                "nodes": [_node_document(place, one) for one in machines],
            }
        )
        return
    say(f"{place} is made for the cluster {new.name}, whose id is {cluster_id(genesis)}")
    say("next:")
    for line in start_commands(machines, folder=f"{place}/"):
        say(f"    {line}")
    say(f"{place / README} says how the nodes run as services, and how to use the cluster")


def add_new_node(
    folder: Path,
    plan: Callable[[Sequence[Member]], Machine],
    *,
    postgres_dsn: str | None,
    ca_key: Path | None,
    as_json: bool,
) -> None:
    """Make the folder of a node that joins the running cluster of `folder`; say what comes next.

    `plan` returns the node's name and addresses, given the current members. A node with the name or
    the address of a member is made to replace that one, which is lost.

    Raises:
        CommandError: a value is wrong, several members have it, or no node answers; nothing was
            made.
    """
    _check_postgres(postgres_dsn)
    authority = load_authority(folder, ca_key)
    postgres_dsn = postgres_dsn or postgres_of(folder)
    cluster = _ask_cluster(folder)
    machine = plan(cluster.invitation.members)
    new = NewNode(
        data_dir=folder / machine.name, name=machine.name, peer=machine.peer, http=machine.http
    )
    lost = _member_in_place_of(machine, cluster)
    if lost is not None:
        others = tuple(one for one in cluster.invitation.members if one != lost)
        cluster = replace(cluster, invitation=replace(cluster.invitation, members=others))
    refuse_taken(new, cluster.invitation)
    add_node(folder, machine, cluster, authority=authority, postgres_dsn=postgres_dsn)
    if as_json:
        write_json(_node_document(folder, machine))
        return
    what = f"{new.data_dir} is made for {machine.name}, which joins {cluster.genesis.name}"
    if lost is not None:
        what += f" in the place of {lost.name}, which must never run again"
    say(f"{what}; next:")
    for line in start_commands([machine], folder=f"{folder}/"):
        say(f"    {line}")
    if not is_loopback(machine.host):
        say("  or, as a service:")
        for line in service_commands(machine, folder=f"{folder}/"):
            say(f"    {line}")
    change = "add" if lost is None else f"replace {lost.name}"
    say("and, while it runs:")
    say(f"    (cd {folder} && . ./client.sh &&")
    say(f"     bitnexus member {change} --file {machine.name}/{MEMBER_FILE} --wait)")


def renew_all(
    folder: Path,
    *,
    copy_to: str | None,
    ca_key: Path | None,
    shared_hosts: tuple[str, ...] | None,
    as_json: bool,
) -> None:
    """Renew the certificates of a cluster's nodes, and copy them where `copy_to` says.

    Raises:
        CommandError: a file is wrong, or could not be copied; it names the nodes.
    """
    hosts, others = renew_certificates(folder, load_authority(folder, ca_key), shared_hosts)
    if copy_to is not None:
        _copy_certificates(folder, hosts, copy_to)
    if as_json:
        write_json({"renewed": list(hosts), "of_another_authority": others})
        return
    if hosts:
        say(f"renewed: {', '.join(hosts)}")
    if others:
        say(f"left as it is, for another authority has signed it: {', '.join(others)}")
    if copy_to is None:
        say(f"next: copy each node's {CERTIFICATE_FILE} to where it runs, or give --copy-to")


def _copy_certificates(folder: Path, hosts: Mapping[str, str], copy_to: str) -> None:
    failed = []
    for name, host in hosts.items():
        target = copy_to.replace("{name}", name).replace("{host}", copy_host(host).strip("'"))
        command = [
            "scp",
            "-q",
            "-o",
            "ConnectTimeout=10",
            "--",
            str(folder / name / CERTIFICATE_FILE),
            target,
        ]
        try:
            if subprocess.run(command, check=False).returncode != 0:
                failed.append(name)
        except OSError as error:
            raise CommandError(f"scp cannot be run: {error.strerror}", ExitCode.FAILED) from error
    if failed:
        detail = f"the new certificate was not copied to {', '.join(failed)}: run the same again"
        raise CommandError(detail, ExitCode.FAILED)


def _member_in_place_of(machine: Machine, cluster: Introduction) -> Member | None:
    """The one member whose name or address a new node has, if there is one."""
    members = [
        one
        for one in cluster.invitation.members
        if one.name == machine.name or one.peer == machine.peer
    ]
    return members[0] if len(members) == 1 else None


def _ask_cluster(folder: Path) -> Introduction:
    """Ask whichever node answers who the members are now, as the cluster's administrator."""
    try:
        genesis = load_genesis((folder / GENESIS_FILE).read_text(encoding="utf-8"))
    except (GenesisError, OSError, UnicodeDecodeError) as error:
        raise CommandError(f"{folder / GENESIS_FILE}: {error}", ExitCode.CONFIG) from error
    addresses = {member.http for member in genesis.members}
    addresses |= {member.http for member in member_files(folder).values()}
    silent = None
    with _as_administrator(folder):
        for address in sorted(addresses):
            try:
                return introduce(
                    f"https://{address}", cluster_id=cluster_id(genesis), timeout_s=_ASK_S
                )
            except CommandError as error:
                if error.exit_code != ExitCode.UNREACHABLE:
                    raise
                silent = error
    raise CommandError(f"no node of the cluster answers: {silent}", ExitCode.UNREACHABLE)


@contextmanager
def _as_administrator(folder: Path) -> Iterator[None]:
    """Set the environment as the folder's client.sh does, whatever other cluster it was for."""
    file = folder / TOKEN_FILE
    with naming(file):
        token = file.read_text(encoding="utf-8").strip()
    ours = {TOKEN_VARIABLE: token, _TRUST_VARIABLE: str(folder / CA_FILE)}
    before = {name: os.environ.get(name) for name in ours}
    os.environ.update(ours)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def _check_postgres(dsn: str | None) -> None:
    if dsn is None or dsn.startswith(_ON_THE_NODES):
        return
    try:
        parameters_of(dsn)
    except ConnectionStringError as error:
        raise CommandError(f"--postgres: {error}", ExitCode.USAGE) from error


def _node_document(folder: Path, machine: Machine) -> dict[str, object]:
    return {
        "name": machine.name,
        "peer": machine.peer,
        "http": machine.http,
        "data_dir": str((folder / machine.name).absolute()),
    }
