"""The folders of a new cluster, one for each machine, and what stays where they are made.

    ledger/                 stays, and may move
      README.md             what to copy where, and what to type
      authority.key         signs the nodes' certificates; absent where the authority is one's own
      ca.crt                what clients trust
      administrator.token   lets its owner do everything
      .gitignore            keeps the whole folder out of git
      client.sh             sets the environment of `bitnexus` commands
      access.toml, genesis.json
      node1/                goes to its machine, and has all that the node needs; all paths relative

A folder is there whole or not at all. Relies on `node.files.staged`, and on
`cluster.new.authority`.
"""

from __future__ import annotations

import time
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.cluster.new.authority import NODE_DAYS, Authority, certified_hosts
from bitnexus.consensus.membership.members import Genesis, Member, dump_genesis
from bitnexus.node.access import add_client
from bitnexus.node.bootstrap import JOIN_FILE, MEMBER_FILE, dump_invitation, dump_member
from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.files import reading, write_new
from bitnexus.node.cli.init import cluster_id
from bitnexus.node.config import (
    GENESIS_FILE,
    IDENTITY_FILE,
    NODE_FILE,
    ConfigError,
    dump_toml,
    is_loopback,
    join_address,
    load_config,
    read_toml,
    split_address,
)
from bitnexus.node.files.staged import staged_folder, write_whole
from bitnexus.node.identity import IdentityError, create_identity, unused_file
from bitnexus.node.rights import Right

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from bitnexus.cluster.new.machines import Machine
    from bitnexus.node.cli.init import Introduction

ADMINISTRATOR: Final = "administrator"
ACCESS_FILE: Final = "access.toml"
AUTHORITY_KEY: Final = "authority.key"
CA_FILE: Final = "ca.crt"
CLIENT_SCRIPT: Final = "client.sh"
CERTIFICATE_FILE: Final = "tls.pem"
"""A node's certificate and its key in one file, so that both change in one step."""
GITIGNORE: Final = ".gitignore"
README: Final = "README.md"
TOKEN_FILE: Final = f"{ADMINISTRATOR}.token"
_COPIED: Final = ("bitnexus.service", "install-service.sh", "compose.yaml")
_UNUSED_FILE: Final = unused_file(Path(IDENTITY_FILE)).name
_CLUSTER_FILES: Final = (
    *(ACCESS_FILE, f"{ACCESS_FILE}.lock", AUTHORITY_KEY, CA_FILE, CLIENT_SCRIPT),
    *(GENESIS_FILE, GITIGNORE, README, TOKEN_FILE),
)
_NODE_FILES: Final = (
    *(IDENTITY_FILE, _UNUSED_FILE, MEMBER_FILE, NODE_FILE, JOIN_FILE),
    *(GENESIS_FILE, ACCESS_FILE, CERTIFICATE_FILE, CA_FILE, *_COPIED),
)
EVERYWHERE: Final = "0.0.0.0"  # noqa: S104 - clients need a token there, and peers a member's key
_PUBLIC: Final = 0o644
_SECRET: Final = 0o600
_SERVICE = """\
As a service, which starts with its machine and needs root there, instead:

```sh
{commands}
```

"""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFiles:
    """What the folder of every node is made with."""

    authority: Authority
    access: str
    postgres_dsn: str | None
    shared_hosts: Sequence[str]
    """What every node's certificate is for beside the node's own host, as a load balancer."""
    is_strict: bool = False
    """Whether strict TLS clients must accept the certificate. A cluster that already runs with a
    lax authority must still be able to add nodes."""


class MemberFile(msgspec.Struct, frozen=True):
    name: str
    http: str


def make_cluster(
    folder: Path,
    name: str,
    machines: Sequence[Machine],
    *,
    authority: Authority | None,
    postgres_dsn: str | None,
    shared_hosts: Sequence[str] = (),
) -> Genesis:
    """Make the folders of a new cluster; without an `authority` it gets one of its own.

    Raises:
        CommandError: the folder is there, or cannot be written, or a setting is wrong; nothing is
            left of it.
    """
    contents = (*_CLUSTER_FILES, *(one.name for one in machines))
    with _whole_folder(folder, contents, last=GENESIS_FILE) as building:
        write_new(building / GITIGNORE, "# This directory holds secret keys.\n*\n", mode=_PUBLIC)
        token = add_client(building / ACCESS_FILE, ADMINISTRATOR, frozenset(Right))
        (building / f"{ACCESS_FILE}.lock").unlink()
        if authority is None:
            authority = Authority.create(name)
            write_new(building / AUTHORITY_KEY, authority.key_pem, mode=_SECRET)
        access = (building / ACCESS_FILE).read_text(encoding="utf-8")
        files = NodeFiles(
            authority=authority,
            access=access,
            postgres_dsn=postgres_dsn,
            shared_hosts=shared_hosts,
            is_strict=True,
        )
        members = tuple(_make_node(building / one.name, one, files) for one in machines)
        genesis = Genesis(name=name, created_us=time.time_ns() // 1_000, members=members)
        for place in (building, *(building / one.name for one in machines)):
            write_new(place / GENESIS_FILE, dump_genesis(genesis), mode=_PUBLIC)
        write_new(building / CA_FILE, authority.certificate_pem, mode=_PUBLIC)
        write_new(building / TOKEN_FILE, f"{token}\n", mode=_SECRET)
        write_new(building / CLIENT_SCRIPT, client_script(members), mode=_PUBLIC)
        write_new(building / README, readme(genesis, machines, days=NODE_DAYS), mode=_PUBLIC)
    return genesis


def add_node(
    folder: Path,
    machine: Machine,
    cluster: Introduction,
    *,
    authority: Authority,
    postgres_dsn: str | None,
) -> Member:
    """Make the folder of a node that joins the running cluster of `folder`; return its member.

    Raises:
        CommandError: as `make_cluster`.
    """
    place = folder / machine.name
    with _whole_folder(place, _NODE_FILES) as building:
        access = (folder / ACCESS_FILE).read_text(encoding="utf-8")
        files = NodeFiles(
            authority=authority,
            access=access,
            postgres_dsn=postgres_dsn,
            shared_hosts=_shared_hosts(folder, authority),
        )
        member = _make_node(building, machine, files)
        write_new(building / GENESIS_FILE, dump_genesis(cluster.genesis), mode=_PUBLIC)
        write_new(building / JOIN_FILE, dump_invitation(cluster.invitation), mode=_PUBLIC)
    write_whole(folder / CLIENT_SCRIPT, client_script((*cluster.invitation.members, member)))
    return member


def load_authority(folder: Path, key_file: Path | None) -> Authority:
    """Return the authority of a cluster's folder; `key_file` has its key where that is elsewhere.

    Raises:
        CommandError: `folder` is no cluster's, or has no key.
    """
    if not (folder / CA_FILE).is_file() or not (folder / GENESIS_FILE).is_file():
        detail = f"{folder} is no folder that `bitnexus cluster new` has made"
        raise CommandError(detail, ExitCode.FOLDER_FOREIGN)
    own = folder / AUTHORITY_KEY
    if key_file is None and not own.exists():
        raise CommandError(f"{own} is not there: name the key by --ca-key", ExitCode.INPUT)
    return Authority.load(folder / CA_FILE, key_file or own)


def member_files(folder: Path) -> dict[Path, MemberFile]:
    """Return what `member.json` in each node's folder says, by that folder.

    Raises:
        CommandError: one is wrong or cannot be read.
    """
    found = {}
    for file in sorted(folder.glob(f"*/{MEMBER_FILE}")):
        with reading(file, "is no member file: "):
            found[file.parent] = msgspec.json.decode(file.read_bytes(), type=MemberFile)
            split_address(found[file.parent].http)
    return found


def postgres_of(folder: Path) -> str | None:
    """Return where the nodes of a cluster's folder keep checkpoints, for one that joins them.

    Raises:
        ConfigError: a `node.toml` cannot be read.
    """
    for place in member_files(folder):
        if (dsn := read_toml(place / NODE_FILE).get("postgres_dsn")) is not None:
            return str(dsn)
    return None


def renew_certificates(
    folder: Path, authority: Authority, shared_hosts: Sequence[str] | None = None
) -> tuple[dict[str, str], list[str]]:
    """Write a new key and certificate for each node; a running one takes them up by itself.

    Each is for the node's own host and for `shared_hosts`; None are those of the old certificate.
    Returns the hosts of these nodes by name, and who has a certificate of another authority, which
    stays.

    Raises:
        CommandError: a file is wrong or cannot be written.
    """
    hosts, others = {}, []
    for place, member in member_files(folder).items():
        certificate = place / CERTIFICATE_FILE
        if not authority.has_signed(certificate):
            others.append(place.name)
            continue
        host = split_address(member.http)[0]
        shared = certified_hosts(certificate)[1:] if shared_hosts is None else shared_hosts
        pem = authority.certify(member.name, host, *shared)
        try:
            authority.check_handshake(pem, host, place, is_strict=False)
            write_whole(certificate, pem)
        except OSError as error:
            raise _unusable(certificate, error) from error
        hosts[place.name] = host
    return hosts, others


def _shared_hosts(folder: Path, authority: Authority) -> list[str]:
    """What the certificates of a cluster's nodes are for beside their own hosts."""
    for place in member_files(folder):
        if authority.has_signed(place / CERTIFICATE_FILE):
            return certified_hosts(place / CERTIFICATE_FILE)[1:]
    return []


def _make_node(folder: Path, machine: Machine, files: NodeFiles) -> Member:
    """Make a node's folder, but for what it must be told of its cluster."""
    folder.mkdir(mode=0o700, exist_ok=True)
    identity = create_identity(folder / IDENTITY_FILE)
    member = Member(machine.name, identity.public_key, machine.peer, machine.http)
    settings: dict[str, object] = {
        "name": machine.name,
        "http_host": machine.host,
        "http_port": machine.http_port,
        "access_file": ACCESS_FILE,
        "tls_certificate": CERTIFICATE_FILE,
    }
    if machine.is_named and not is_loopback(machine.host):
        # A name may get another address while the node runs, and be a loopback one on its machine.
        settings["http_host"] = EVERYWHERE
        settings["peer_bind"] = join_address(EVERYWHERE, machine.peer_port)
    if files.postgres_dsn is not None:
        settings["postgres_dsn"] = files.postgres_dsn
    write_new(folder / MEMBER_FILE, dump_member(member), mode=_PUBLIC)
    write_new(folder / ACCESS_FILE, files.access, mode=_SECRET)
    certificate = files.authority.certify(machine.name, machine.host, *files.shared_hosts)
    files.authority.check_handshake(certificate, machine.host, folder, is_strict=files.is_strict)
    write_new(folder / CERTIFICATE_FILE, certificate, mode=_SECRET)
    write_new(folder / CA_FILE, files.authority.certificate_pem, mode=_PUBLIC)
    for name in _COPIED:
        text = Path(__file__).with_name(name).read_text(encoding="utf-8")
        write_new(folder / name, text, mode=_PUBLIC)
    write_new(folder / NODE_FILE, dump_toml(settings), mode=_SECRET)  # it may hold a password
    load_config(folder)
    return member


@contextmanager
def _whole_folder(
    folder: Path, contents: Sequence[str], *, last: str | None = None
) -> Iterator[Path]:
    """Yield a folder that becomes `folder` at the end, with every error as a command ends by it."""
    try:
        with staged_folder(folder, contents=contents, last=last) as building:
            yield building
    except ConfigError as error:
        raise CommandError(f"{error.key}: {error.detail}", ExitCode.USAGE) from error
    except IdentityError as error:
        raise CommandError(str(error), ExitCode.FOLDER_UNWRITABLE) from error
    except OSError as error:
        raise _unusable(folder, error) from error


def _unusable(path: Path, error: OSError) -> CommandError:
    cause = (error.strerror or str(error)).lower()
    return CommandError(f"{error.filename or path}: {cause}", ExitCode.FOLDER_UNWRITABLE)


def readme(genesis: Genesis, machines: Sequence[Machine], *, days: int) -> str:
    """Return the page that says what to do with the folders of a new cluster."""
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


def start_commands(machines: Iterable[Machine], *, folder: str = "") -> list[str]:
    """Return what to type to run nodes by hand; `folder` leads to their folders, with its `/`."""
    machines = tuple(machines)
    local = [one for one in machines if is_loopback(one.host)]
    remote = [one for one in machines if one not in local]
    return [
        *(_copy_command(f"{folder}{one.name}", copy_host(one.host)) for one in remote),
        *(f"ssh -t {one.host} bitnexus node run --data-dir {one.name}" for one in remote),
        *(f"bitnexus node run --data-dir {folder}{one.name}" for one in local),
    ]


def service_commands(machine: Machine, *, folder: str = "") -> list[str]:
    """Return what to type to make a node a service of its machine."""
    return [
        _copy_command(f"{folder}{machine.name}", f"root@{copy_host(machine.host)}"),
        f"ssh root@{machine.host} sh {machine.name}/install-service.sh",
    ]


def _copy_command(directory: str, target: str) -> str:
    """Return the command that copies a node's directory and disables the local copy."""
    return f"scp -rp {directory} {target}: && rm {directory}/{_UNUSED_FILE}"


def copy_host(host: str) -> str:
    """Return a host as scp wants it, which takes a colon for the end of it."""
    return f"'[{host}]'" if ":" in host else host


def client_script(members: Iterable[Member]) -> str:
    """Return what sets the environment of the commands that speak to these members."""
    urls = ",".join(f"https://{member.http}" for member in members)
    return f"""\
# In this folder: . ./client.sh
export BITNEXUS_NODES={urls}
export BITNEXUS_TOKEN="$(cat administrator.token)"
export SSL_CERT_FILE="$PWD/ca.crt"
"""
