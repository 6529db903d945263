"""The `bitnexus cluster` commands that create the directories and certificates of nodes."""

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.cli.node_options import (
    LOCATION,
    FromBackupOption,
    JsonOption,
    ReadReplicaOption,
    with_options,
)
from bitnexus.cluster.errors import CommandError, ExitCode, cleaning_up, exit_on
from bitnexus.cluster.files import checked_location
from bitnexus.cluster.new.authority import NODE_DAYS, Authority, expiry_of
from bitnexus.cluster.new.certificate_copy import CertificateCopy
from bitnexus.cluster.new.directories import (
    CA_FILE,
    CERTIFICATE_FILE,
    NEW_CA_FILE,
    README,
    RECOVERY_KEY,
    TOKEN_FILE,
    add_node,
    known_addresses,
    load_authority,
    make_cluster,
    member_files,
    renew_certificates,
    replace_authority,
    service_commands,
    start_commands,
)
from bitnexus.cluster.new.joining import RequestedNode, place_node
from bitnexus.cluster.new.machines import Machine, check_name, checked_host, plan_machines
from bitnexus.cluster.new.node import NewNode, cluster_id, refuse_taken
from bitnexus.cluster.new.settings import INDIRECT_PREFIXES, inherited_settings
from bitnexus.cluster.new.tokens import access_for_new_node
from bitnexus.cluster.offline.restore import open_source
from bitnexus.cluster.output import print_line, print_result, warn, write_json
from bitnexus.consensus.membership.members import Member
from bitnexus.node.config import NODE_FILE, is_loopback, split_bucket
from bitnexus.node.recovery.bootstrap import MEMBER_FILE
from bitnexus.storage.postgres.connection import ConnectionStringError, parameters_of

DirectoryArgument = Annotated[
    Path,
    typer.Argument(metavar="DIRECTORY", help="The directory created by `bitnexus cluster new`."),
]
PeerPortOption = Annotated[
    str,
    typer.Option(
        metavar="PORT", help="Port for traffic between nodes, or a list with one port per node."
    ),
]
HttpPortOption = Annotated[
    str,
    typer.Option(metavar="PORT", help="HTTPS port for clients, or a list with one port per node."),
]
PostgresOption = Annotated[
    str | None,
    typer.Option(
        metavar="DSN",
        help="libpq connection string of the PostgreSQL database for checkpoints. Use env:NAME or "
        "file:/PATH to read it from a variable or file. (default: no checkpoints)",
        show_default=False,
    ),
]
InheritedPostgresOption = Annotated[
    str | None,
    typer.Option(
        metavar="DSN",
        help="PostgreSQL connection string for checkpoints. (default: same as the other nodes)",
        show_default=False,
    ),
]
CaKeyOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="Private key of your own certificate authority (PEM)."),
]
TlsSanOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST,HOST,…",
        help="Additional host names and IP addresses for every certificate, such as those of a "
        "load balancer.",
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class NewCluster:
    """Options of `bitnexus cluster new`."""

    name: Annotated[
        str, typer.Argument(help="Cluster name: 1 to 63 characters from a-z, 0-9 and -.")
    ]
    nodes: Annotated[
        str, typer.Option(metavar="HOST,HOST,…", help="Host name or IP address of each node.")
    ]
    names: Annotated[
        str | None,
        typer.Option(metavar="NAME,NAME,…", help="The nodes' names. (default: node1, node2, …)"),
    ] = None
    peer_port: PeerPortOption = "7001"
    http_port: HttpPortOption = "8001"
    postgres: PostgresOption = None
    backup_repository: Annotated[
        str | None,
        typer.Option(
            metavar=LOCATION, help="Back up continuously to this repository. (default: no backups)"
        ),
    ] = None
    ca_certificate: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Sign the node certificates with this CA certificate (PEM). Requires --ca-key.",
        ),
    ] = None
    ca_key: CaKeyOption = None
    tls_san: TlsSanOption = None
    folder: Annotated[
        Path | None, typer.Option(help="The directory to create. (default: the cluster name)")
    ] = None
    no_recovery_key: Annotated[
        bool,
        typer.Option(
            "--no-recovery-key",
            help="Create no recovery key.",
        ),
    ] = False
    as_json: JsonOption = False


@dataclass(frozen=True, slots=True, kw_only=True)
class AddedNode:
    """Options of `bitnexus cluster add`."""

    node: Annotated[
        str, typer.Option(metavar="HOST", help="Host name or IP address of the new node.")
    ]
    name: Annotated[
        str | None, typer.Option(help="The node's name. (default: the first unused nodeN)")
    ] = None
    peer_port: Annotated[
        str | None,
        typer.Option(
            metavar="PORT",
            help="Port for traffic between nodes. (default: based on the other members)",
        ),
    ] = None
    http_port: Annotated[
        str | None,
        typer.Option(
            metavar="PORT", help="HTTPS port for clients. (default: based on the other members)"
        ),
    ] = None
    postgres: InheritedPostgresOption = None
    from_backup: FromBackupOption = None
    read_replica: ReadReplicaOption = False
    ca_key: CaKeyOption = None
    as_json: JsonOption = False


@with_options()
def new(*, options: NewCluster) -> None:
    """Create a ready-to-run directory for each node, and print the next steps.

    Each directory contains the node's key and certificate, the genesis file, an access file that
    lists the administrator's token, node.toml, a systemd unit and a compose.yaml.
    """
    check_name(options.name, option="NAME")
    machines = plan_machines(
        _words(options.nodes),
        names=_words(options.names or ""),
        peer_ports=parse_ports(options.peer_port, "--peer-port"),
        http_ports=parse_ports(options.http_port, "--http-port"),
    )
    if (options.ca_certificate is None) != (options.ca_key is None):
        raise CommandError("--ca-certificate and --ca-key must be used together", ExitCode.USAGE)
    shared_hosts = parse_hosts(options.tls_san or "")
    check_postgres(options.postgres)
    place = options.folder or Path(options.name)
    authority = None
    if options.ca_certificate is not None and options.ca_key is not None:
        authority = Authority.load(options.ca_certificate, options.ca_key)
    genesis = make_cluster(
        place,
        options.name,
        machines,
        authority=authority,
        postgres_dsn=options.postgres,
        shared_hosts=shared_hosts,
        backups=backup_settings(options.backup_repository),
        has_recovery_key=not options.no_recovery_key,
    )
    _print_created(options, place, machines, cluster_id(genesis))


@with_options()
@cleaning_up()
def add(directory: DirectoryArgument, *, options: AddedNode) -> None:
    """Create the directory for a node that joins the running cluster, and print the next steps.

    The node gets the shared settings of the running members. With the name or the
    address of a member that is down, it becomes that member's replacement. If administrator.token
    is missing or rejected, the command uses BITNEXUS_TOKEN.
    """
    requested = RequestedNode(
        host=checked_host(options.node),
        name=options.name,
        peer_ports=parse_ports(options.peer_port or "", "--peer-port"),
        http_ports=parse_ports(options.http_port or "", "--http-port"),
    )
    check_postgres(options.postgres)
    authority = load_authority(directory, options.ca_key)
    source = None if options.from_backup is None else open_source(options.from_backup)
    cluster, machine, lost, running_access = place_node(directory, requested, source)
    assert cluster.status is not None, "a running node introduced the cluster"
    given = {} if options.postgres is None else {"postgres_dsn": options.postgres}
    settings, missing = inherited_settings(cluster.status, given, directory)
    settings |= {"read_replica": True} if options.read_replica else {}
    new = NewNode(
        data_dir=directory / machine.name, name=machine.name, peer=machine.peer, http=machine.http
    )
    if lost is not None:
        others = tuple(one for one in cluster.invitation.members if one != lost)
        cluster = replace(cluster, invitation=replace(cluster.invitation, members=others))
    refuse_taken(new, cluster.invitation)
    access = access_for_new_node(directory, running_access)
    add_node(
        directory,
        machine,
        cluster,
        authority=authority,
        access=access,
        settings=settings,
        source=source,
    )
    for warning in missing:
        warn(f"{machine.name} {warning} in {new.data_dir / NODE_FILE}")
    if options.as_json:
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


def renew(
    directory: DirectoryArgument,
    *,
    copy_to: Annotated[
        str | None,
        typer.Option(
            metavar="TARGET",
            help="Copy each certificate to its node with scp, and update the ca.crt next to it. "
            "{host} and {name} are replaced for each node, as in "
            "'root@{host}:/var/lib/bitnexus/node/tls.pem'.",
        ),
    ] = None,
    tls_san: TlsSanOption = None,
    ca_key: CaKeyOption = None,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace", help="With --copy-to: also replace certificates of another CA or host."
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Renew all node certificates. A running node loads its new certificate within a second."""
    shared_hosts = None if tls_san is None else parse_hosts(tls_san)
    authority = load_authority(directory, ca_key)
    with tempfile.TemporaryDirectory() as scratch:
        nodes = CertificateCopy(directory, authority, Path(scratch))
        if copy_to is not None:
            nodes.fetch(copy_to)
        if not replace:
            nodes.refuse_outdated(sets_names=tls_san is not None)
        before = {place.name: nodes.expiry(place.name) for place in member_files(directory)}
        hosts, others = renew_certificates(directory, authority, shared_hosts)
        warn_of_missing_directories(directory)
        nodes.install()
    if any(expiry_of(directory / name / CERTIFICATE_FILE) == authority.expiry for name in hosts):
        is_futile = tls_san is None and all(before[name] == authority.expiry for name in hosts)
        _report_expiring_authority(authority, is_futile=is_futile)
    if as_json:
        write_json({"renewed": list(hosts), "of_another_authority": others})
        return
    if hosts:
        print_line(f"renewed: {', '.join(hosts)}")
    if others:
        print_line(f"not renewed (signed by another CA): {', '.join(others)}")
    if copy_to is None:
        print_line(f"next: copy {CERTIFICATE_FILE} and {CA_FILE} to each node, or pass --copy-to")


def new_authority(
    directory: DirectoryArgument,
    *,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace", help="Discard an unfinished rotation, and certificates of other CAs."
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Start rotating the certificate authority, and print the next steps.

    Replaces authority.key and the node certificates in DIRECTORY. Afterwards ca.crt contains the
    new and the old CA, and ca.new.crt contains only the new CA.
    """
    names = replace_authority(directory, may_discard=replace)
    warn_of_missing_directories(directory)
    print_result(
        {"renewed": names, "ca_file": str((directory / CA_FILE).absolute())},
        f"created a new CA and certificates for {', '.join(names)}; next:",
        f"    1. give every client {directory / CA_FILE}, which contains both CAs",
        f"    2. bitnexus cluster renew {directory} --copy-to TARGET",
        f"    3. mv {directory / NEW_CA_FILE} {directory / CA_FILE}, and give it to every client",
        as_json=as_json,
    )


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


def _print_created(
    options: NewCluster, place: Path, machines: Sequence[Machine], id_hex: str
) -> None:
    if options.as_json:
        directory = place.absolute()
        key_file = None if options.no_recovery_key else str(directory / RECOVERY_KEY)
        write_json(
            {
                "cluster": options.name,
                "cluster_id": id_hex,
                "folder": str(directory),
                "ca_file": str(directory / CA_FILE),
                "token_file": str(directory / TOKEN_FILE),
                "recovery_key_file": key_file,
                "nodes": [_node_document(place, one) for one in machines],
            }
        )
        return
    print_line(f"created {place} for the cluster {options.name} with cluster id {id_hex}")
    print_line("next:")
    for line in start_commands(machines, directory=f"{place}/"):
        print_line(f"    {line}")
    if not options.no_recovery_key:
        print_line(f"move {place / RECOVERY_KEY} to offline storage: it restores a lost cluster")
    print_line(f"see {place / README} for how to run the nodes as services and use the cluster")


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


def warn_of_missing_directories(directory: Path) -> None:
    """Warn about the nodes in client.sh that get no certificate, because they have no directory."""
    present = {member.http for member in member_files(directory).values()}
    if missing := ", ".join(sorted(known_addresses(directory) - present)):
        warn(
            f"no certificate was issued for {missing}, because {directory} has no node directory "
            f"with that address. Unless that member was removed or moved, copy its {MEMBER_FILE} "
            f"and {CERTIFICATE_FILE} into {directory}/NAME and repeat the command"
        )


def _report_expiring_authority(authority: Authority, *, is_futile: bool) -> None:
    """Warn that the CA's expiry limits the certificates, or fail if it prevents any extension."""
    cause = (
        f"because their CA expires on {authority.expiry:%Y-%m-%d}. Renew the CA's certificate in "
        f"{CA_FILE}, or run `bitnexus cluster new-authority`"
    )
    if is_futile:
        detail = f"the certificates were reissued but not extended, {cause}"
        raise CommandError(detail, ExitCode.INPUT)
    warn(f"the new certificates last less than {NODE_DAYS} days, {cause}")


def check_postgres(dsn: str | None) -> None:
    """Raise CommandError if the value of `--postgres` is malformed."""
    if dsn is None or dsn.startswith(INDIRECT_PREFIXES):
        return
    with exit_on(ConnectionStringError, code=ExitCode.USAGE, prefix="--postgres: "):
        parameters_of(dsn)


def _node_document(directory: Path, machine: Machine) -> dict[str, object]:
    return {
        "name": machine.name,
        "peer": machine.peer,
        "http": machine.http,
        "data_dir": str((directory / machine.name).absolute()),
    }


def _words(text: str) -> list[str]:
    return [word.strip() for word in text.split(",")] if text else []


def parse_hosts(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of hosts. Raises CommandError."""
    return tuple(checked_host(word) for word in _words(text))


def parse_ports(text: str, option: str) -> list[int]:
    """Parse the comma-separated ports that `option` specifies. Raises CommandError."""
    words = _words(text)
    for word in words:
        if not (word.isascii() and word.isdigit()):
            raise CommandError(f"{option}: {word!r} is not a port number", ExitCode.USAGE)
    return [int(word) for word in words]
