"""Generates the directory of a new cluster, with one subdirectory per node.

    ledger/                 stays with the administrator and can be moved
      README.md             setup instructions
      authority.key         signs the node certificates; absent with an external CA
      recovery.key          continues the ledger from a backup; to be moved offline
      ca.crt                the CA certificate that clients trust
      administrator.token   grants all rights except `force`
      .gitignore            keeps the whole directory out of git
      client.sh             sets the environment for `bitnexus` commands
      access.toml, genesis.json
      node1/                is copied to its machine; self-contained, with relative paths

A directory is created completely or not at all.
"""

import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.files import reading, write_new
from bitnexus.cluster.new.authority import NODE_DAYS, Authority, certified_hosts, is_issued_by
from bitnexus.cluster.new.machines import Machine
from bitnexus.cluster.new.node import Introduction, cluster_id
from bitnexus.cluster.offline.restore import Source, restore_chain, restore_errors
from bitnexus.consensus.membership.members import Genesis, Member, dump_genesis, load_genesis
from bitnexus.node.config import (
    CHAIN_DIRECTORY,
    GENESIS_FILE,
    IDENTITY_FILE,
    NODE_FILE,
    ConfigError,
    dump_toml,
    is_loopback,
    join_address,
    load_config,
    split_address,
)
from bitnexus.node.keys.access import add_client
from bitnexus.node.keys.identity import IdentityError, create_identity, create_key, unused_file
from bitnexus.node.protocol.rights import ALL_RIGHTS
from bitnexus.node.recovery.bootstrap import JOIN_FILE, MEMBER_FILE, dump_invitation, dump_member
from bitnexus.node.system.files.staged import staged_directory, write_atomically
from bitnexus.node.system.listen_address import ALL_ADDRESSES
from bitnexus.storage.paths import exists, in_subdirectories, is_file

ADMINISTRATOR: Final = "administrator"
ACCESS_FILE: Final = "access.toml"
AUTHORITY_KEY: Final = "authority.key"
CA_FILE: Final = "ca.crt"
CLIENT_SCRIPT: Final = "client.sh"
CERTIFICATE_FILE: Final = "tls.pem"
"""The file with both a node's certificate and its key, so that they are replaced atomically."""
GITIGNORE: Final = ".gitignore"
README: Final = "README.md"
NEW_CA_FILE: Final = "ca.new.crt"
RECOVERY_KEY: Final = "recovery.key"
TOKEN_FILE: Final = f"{ADMINISTRATOR}.token"
_COPIED: Final = ("bitnexus.service", "install-service.sh", "compose.yaml")
_UNUSED_FILE: Final = unused_file(Path(IDENTITY_FILE)).name
_CLUSTER_FILES: Final = (
    *(ACCESS_FILE, f"{ACCESS_FILE}.lock", AUTHORITY_KEY, CA_FILE, CLIENT_SCRIPT),
    *(GENESIS_FILE, GITIGNORE, README, RECOVERY_KEY, TOKEN_FILE),
)
_NODE_FILES: Final = (
    *(IDENTITY_FILE, _UNUSED_FILE, MEMBER_FILE, NODE_FILE, JOIN_FILE),
    *(GENESIS_FILE, ACCESS_FILE, CERTIFICATE_FILE, CA_FILE, *_COPIED),
    *(CHAIN_DIRECTORY, f"{CHAIN_DIRECTORY}.new"),
)
_CLIENT_ADDRESS: Final = re.compile(r"(?:BITNEXUS_NODES=|,)https://([\w.:\[\]-]+:[0-9]+)")
_PUBLIC: Final = 0o644
_SECRET: Final = 0o600
_SERVICE = """\
Alternatively, install each node as a service that starts at boot. This requires root:

```sh
{commands}
```

"""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFiles:
    """The inputs that all node directories of a cluster share."""

    authority: Authority
    access: str
    postgres_dsn: str | None
    shared_hosts: Sequence[str]
    """Additional subject alternative names for every node, such as a load balancer's."""
    settings: Mapping[str, object]
    """Further settings of node.toml, such as `backup_repository`."""
    is_strict: bool = False
    """Whether strict TLS clients must accept the certificate. A cluster that already runs with a
    lax authority must still be able to add nodes."""


class MemberFile(msgspec.Struct, frozen=True):
    name: str
    http: str


def make_cluster(
    directory: Path,
    name: str,
    machines: Sequence[Machine],
    *,
    authority: Authority | None,
    postgres_dsn: str | None,
    shared_hosts: Sequence[str] = (),
    backups: Mapping[str, object] | None = None,
    has_recovery_key: bool = False,
    restore: tuple[Genesis, Callable[[Path], None]] | None = None,
) -> Genesis:
    """Create the directories of a new cluster. If `authority` is None, create a new CA.

    With `restore`, the cluster has that genesis, and that function fills the first node directory.

    Raises:
        CommandError: the directory exists or cannot be written, or a setting is invalid. Nothing is
            left behind.
    """
    contents = (*_CLUSTER_FILES, *(one.name for one in machines))
    with _staged(directory, contents, last=GENESIS_FILE) as building:
        write_new(building / GITIGNORE, "# This directory holds secret keys.\n*\n", mode=_PUBLIC)
        token = add_client(building / ACCESS_FILE, ADMINISTRATOR, ALL_RIGHTS, all_accounts=True)
        (building / f"{ACCESS_FILE}.lock").unlink()
        if authority is None:
            authority = Authority.create(name)
            write_new(building / AUTHORITY_KEY, authority.key_pem, mode=_SECRET)
        access = (building / ACCESS_FILE).read_text(encoding="utf-8")
        settings = dict(backups or {})
        if has_recovery_key:
            settings["initial_recovery_key"] = create_key(building / RECOVERY_KEY).public_key.hex()
        files = NodeFiles(
            authority=authority,
            access=access,
            postgres_dsn=postgres_dsn,
            shared_hosts=shared_hosts,
            settings=settings,
            is_strict=True,
        )
        members = tuple(_make_node(building / one.name, one, files) for one in machines)
        genesis = Genesis(name=name, created_us=time.time_ns() // 1_000, members=members)
        genesis = genesis if restore is None else restore[0]
        for place in (building, *(building / one.name for one in machines)):
            write_new(place / GENESIS_FILE, dump_genesis(genesis), mode=_PUBLIC)
        write_new(building / CA_FILE, authority.certificate_pem, mode=_PUBLIC)
        write_new(building / TOKEN_FILE, f"{token}\n", mode=_SECRET)
        write_new(building / CLIENT_SCRIPT, client_script(members), mode=_PUBLIC)
        write_new(building / README, readme(genesis, machines, days=NODE_DAYS), mode=_PUBLIC)
        if restore is not None:
            restore[1](building / machines[0].name)
    return genesis


def add_node(
    directory: Path,
    machine: Machine,
    cluster: Introduction,
    *,
    authority: Authority,
    access: str,
    settings: Mapping[str, object],
    source: Source | None = None,
) -> Member:
    """Create the directory of a node that joins a running cluster, and return its Member.

    With `source`, the directory includes a chain with the verified blocks of that source.

    Raises:
        CommandError: in the same cases as `make_cluster`.
    """
    place = directory / machine.name
    with _staged(place, _NODE_FILES) as building:
        files = NodeFiles(
            authority=authority,
            access=access,
            postgres_dsn=None,
            shared_hosts=_shared_hosts(directory, authority),
            settings=settings,
        )
        if source is not None:
            with restore_errors(source):
                restore_chain(source, building / CHAIN_DIRECTORY)
        member = _make_node(building, machine, files)
        write_new(building / GENESIS_FILE, dump_genesis(cluster.genesis), mode=_PUBLIC)
        write_new(building / JOIN_FILE, dump_invitation(cluster.invitation), mode=_PUBLIC)
    write_atomically(
        directory / CLIENT_SCRIPT, client_script((*cluster.invitation.members, member))
    )
    return member


def load_authority(directory: Path, key_file: Path | None) -> Authority:
    """Load the CA of a cluster directory. `key_file` overrides the location of its key.

    Raises:
        CommandError: the directory is not a cluster directory, or the key is missing.
    """
    _check_directory(directory)
    own = directory / AUTHORITY_KEY
    if key_file is None and not exists(own):
        raise CommandError(f"{own} does not exist: pass the CA key with --ca-key", ExitCode.INPUT)
    return Authority.load(directory / CA_FILE, key_file or own)


def member_files(directory: Path) -> dict[Path, MemberFile]:
    """Return the parsed `member.json` of each node, keyed by the node's directory.

    Raises:
        CommandError: a file is invalid or unreadable.
    """
    found = {}
    for file in in_subdirectories(directory, MEMBER_FILE):
        with reading(file, "is not a valid member file: "):
            found[file.parent] = msgspec.json.decode(file.read_bytes(), type=MemberFile)
            split_address(found[file.parent].http)
    return found


def known_addresses(directory: Path) -> set[str]:
    """Return the HTTP addresses in the node directories and in client.sh. Raises CommandError."""
    addresses = {member.http for member in member_files(directory).values()}
    script = directory / CLIENT_SCRIPT
    if exists(script):
        with reading(script):
            addresses.update(_CLIENT_ADDRESS.findall(script.read_text(encoding="utf-8")))
    return addresses


def renew_certificates(
    directory: Path, authority: Authority, shared_hosts: Sequence[str] | None = None
) -> tuple[dict[str, str], list[str]]:
    """Write a new key and certificate for each node. Running nodes reload them automatically.

    Each certificate covers the node's host and `shared_hosts` (if None, the additional hosts of the
    old certificate). Returns the hosts of the renewed nodes by name, and the names of the nodes
    that were skipped because another CA signed their certificates.

    Raises:
        CommandError: a file is invalid or cannot be written.
    """
    hosts, others = {}, []
    # This renewal completes a rotation on the nodes, so their ca.crt omits the old CA.
    trusted = directory / (NEW_CA_FILE if exists(directory / NEW_CA_FILE) else CA_FILE)
    for place, member in member_files(directory).items():
        certificate = place / CERTIFICATE_FILE
        if not authority.has_signed(certificate):
            others.append(place.name)
            continue
        host = split_address(member.http)[0]
        shared = certified_hosts(certificate)[1:] if shared_hosts is None else shared_hosts
        pem = authority.certify(member.name, host, *shared)
        try:
            authority.check_handshake(pem, host, place, is_strict=False)
            write_atomically(certificate, pem)
            write_atomically(place / CA_FILE, trusted.read_text(encoding="utf-8"))
        except OSError as error:
            raise _unusable(certificate, error) from error
        hosts[place.name] = host
    return hosts, others


def replace_authority(directory: Path, *, may_discard: bool) -> list[str]:
    """Create a new CA, add it to `ca.crt`, and reissue the local copy of every node certificate.

    Returns the names of the nodes. The old CA's key is not needed.

    Raises:
        CommandError: a file is invalid. Without `may_discard`, also if a rotation is unfinished or
            a node has a certificate of another CA.
    """
    _check_directory(directory)
    with reading(directory / CA_FILE, "is not a PEM certificate: "):
        trusted = (directory / CA_FILE).read_text(encoding="utf-8")
    with reading(directory / GENESIS_FILE, "is not a genesis file: "):
        name = load_genesis((directory / GENESIS_FILE).read_text(encoding="utf-8")).name
    authority, members = Authority.create(name), member_files(directory)
    if not may_discard:
        _refuse_discarding(directory, members)
    shared = {place: certified_hosts(place / CERTIFICATE_FILE)[1:] for place in members}
    try:
        (directory / AUTHORITY_KEY).touch(mode=_SECRET)  # `write_atomically` keeps the mode
        write_atomically(directory / AUTHORITY_KEY, authority.key_pem)
        write_atomically(directory / NEW_CA_FILE, authority.certificate_pem)
        write_atomically(directory / CA_FILE, authority.certificate_pem + trusted)
        for place, member in members.items():
            pem = authority.certify(member.name, split_address(member.http)[0], *shared[place])
            write_atomically(place / CERTIFICATE_FILE, pem)
            write_atomically(place / CA_FILE, authority.certificate_pem)
    except OSError as error:
        raise _unusable(directory, error) from error
    return [place.name for place in members]


def _refuse_discarding(directory: Path, places: Iterable[Path]) -> None:
    """Raise CommandError if a new CA would discard keys that the operator still needs."""
    if exists(directory / NEW_CA_FILE):
        raise CommandError(
            f"{directory / NEW_CA_FILE} exists, so a rotation is unfinished, and clients may "
            "already trust its CA. Finish it with `bitnexus cluster renew` and "
            f"`mv {NEW_CA_FILE} {CA_FILE}`, or pass --replace to discard its key",
            ExitCode.ALREADY_THERE,
        )
    for place in places:
        if not is_issued_by(place / CERTIFICATE_FILE, directory / CA_FILE):
            raise CommandError(
                f"{place / CERTIFICATE_FILE} is from another CA. Pass --replace to overwrite that "
                "certificate and its key",
                ExitCode.ALREADY_THERE,
            )


def _check_directory(directory: Path) -> None:
    if not is_file(directory / CA_FILE) or not is_file(directory / GENESIS_FILE):
        detail = f"{directory} is not a directory created by `bitnexus cluster new`"
        raise CommandError(detail, ExitCode.FOLDER_FOREIGN)


def _shared_hosts(directory: Path, authority: Authority) -> list[str]:
    """Return the additional subject alternative names of the existing node certificates."""
    for place in member_files(directory):
        if authority.has_signed(place / CERTIFICATE_FILE):
            return certified_hosts(place / CERTIFICATE_FILE)[1:]
    return []


def _make_node(directory: Path, machine: Machine, files: NodeFiles) -> Member:
    """Create a node's directory, except for the genesis and join files."""
    directory.mkdir(mode=0o700, exist_ok=True)
    identity = create_identity(directory / IDENTITY_FILE)
    member = Member(machine.name, identity.public_key, machine.peer, machine.http)
    settings: dict[str, object] = {
        "name": machine.name,
        "http_host": machine.host,
        "http_port": machine.http_port,
        "access_file": ACCESS_FILE,
        "tls_certificate": CERTIFICATE_FILE,
    }
    if machine.is_named and not is_loopback(machine.host):
        # A host name may later resolve to another address, or to loopback on the host itself.
        settings["http_host"] = ALL_ADDRESSES
        settings["peer_bind"] = join_address(ALL_ADDRESSES, machine.peer_port)
    if files.postgres_dsn is not None:
        settings["postgres_dsn"] = files.postgres_dsn
    settings |= files.settings
    write_new(directory / MEMBER_FILE, dump_member(member), mode=_PUBLIC)
    write_new(directory / ACCESS_FILE, files.access, mode=_SECRET)
    certificate = files.authority.certify(machine.name, machine.host, *files.shared_hosts)
    files.authority.check_handshake(certificate, machine.host, directory, is_strict=files.is_strict)
    write_new(directory / CERTIFICATE_FILE, certificate, mode=_SECRET)
    write_new(directory / CA_FILE, files.authority.certificate_pem, mode=_PUBLIC)
    for name in _COPIED:
        text = Path(__file__).with_name(name).read_text(encoding="utf-8")
        write_new(directory / name, text, mode=_PUBLIC)
    write_new(directory / NODE_FILE, dump_toml(settings), mode=_SECRET)  # it may hold a password
    load_config(directory)
    return member


@contextmanager
def _staged(directory: Path, contents: Sequence[str], *, last: str | None = None) -> Iterator[Path]:
    """Yield a staging directory that is moved into place on success. Errors become CommandError."""
    try:
        with staged_directory(directory, contents=contents, last=last) as building:
            yield building
    except ConfigError as error:
        raise CommandError(f"{error.key}: {error.detail}", ExitCode.USAGE) from error
    except IdentityError as error:
        raise CommandError(str(error), ExitCode.FOLDER_UNWRITABLE) from error
    except OSError as error:
        raise _unusable(directory, error) from error


def _unusable(path: Path, error: OSError) -> CommandError:
    cause = (error.strerror or str(error)).lower()
    return CommandError(f"{error.filename or path}: {cause}", ExitCode.FOLDER_UNWRITABLE)


def readme(genesis: Genesis, machines: Sequence[Machine], *, days: int) -> str:
    is_remote = not is_loopback(machines[0].host)
    service = [line for one in machines for line in service_commands(one)]
    text = Path(__file__).with_name("readme.txt").read_text(encoding="utf-8")
    return text.format(
        name=genesis.name,
        id=cluster_id(genesis),
        rows="\n".join(f"| `{one.name}` | {one.name} | https://{one.http} |" for one in machines),
        start="\n".join(start_commands(machines)),
        service=_SERVICE.format(commands="\n".join(service)) if is_remote else "",
        days=days,
    )


def start_commands(machines: Iterable[Machine], *, directory: str = "") -> list[str]:
    """Return the shell commands that start the nodes manually. The path prefix must end in `/`."""
    machines = tuple(machines)
    local = [one for one in machines if is_loopback(one.host)]
    remote = [one for one in machines if one not in local]
    return [
        *(_copy_command(f"{directory}{one.name}", copy_host(one.host)) for one in remote),
        *(f"ssh -t {one.host} bitnexus node run --data-dir {one.name}" for one in remote),
        *(f"bitnexus node run --data-dir {directory}{one.name}" for one in local),
    ]


def service_commands(machine: Machine, *, directory: str = "") -> list[str]:
    """Return the shell commands that install a node as a systemd service."""
    return [
        _copy_command(f"{directory}{machine.name}", f"root@{copy_host(machine.host)}"),
        f"ssh root@{machine.host} sh {machine.name}/install-service.sh",
    ]


def _copy_command(directory: str, target: str) -> str:
    """Return the command that copies a node's directory and disables the local copy."""
    return f"scp -rp {directory} {target}: && rm {directory}/{_UNUSED_FILE}"


def copy_host(host: str) -> str:
    """Format a host for scp, which needs brackets around an IPv6 address."""
    return f"'[{host}]'" if ":" in host else host


def client_script(members: Iterable[Member]) -> str:
    """Return a shell script that sets the environment for connecting to these members."""
    urls = ",".join(f"https://{member.http}" for member in members)
    return f"""\
# Usage, in this directory: . ./client.sh
export BITNEXUS_NODES={urls}
export BITNEXUS_TOKEN="$(cat administrator.token)"
export SSL_CERT_FILE="$PWD/ca.crt"
"""
