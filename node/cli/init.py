"""How a cluster of several machines begins: `node init` on each, then `node genesis` once.

    node init         makes a data folder: identity.key (secret), member.json, node.toml
    node genesis      makes genesis.json out of all the member.json; a copy goes into each folder
    node init --join  makes the folder of a node that joins a running cluster: genesis.json and
                      join.json, which says whom to ask for blocks, are in it from the start

The access file, the certificate and its key are copied into the folder where a relative path names
them, so that the folder can move to another path, user or machine. An absolute path is for a file
that somebody else keeps up to date in its place, as certbot does: it is written down as it is.

Nothing is ever overwritten. A running cluster is asked over HTTP and without trust: the genesis is
rebuilt from block 0 and must make the very cluster id that the node tells. Whether that is the
cluster which was meant is for a person, or for `--cluster-id`, to say.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from bitnexus.consensus.block import InvalidBlockError
from bitnexus.consensus.membership.members import (
    Genesis,
    GenesisError,
    Member,
    check_members,
    dump_genesis,
    genesis_block,
    genesis_of,
    load_genesis,
)
from bitnexus.node.bootstrap import (
    JOIN_FILE,
    MEMBER_FILE,
    Invitation,
    dump_invitation,
    dump_member,
    load_bootstrap,
)
from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.files import reading, write_new
from bitnexus.node.cli.node_options import NodeOptions
from bitnexus.node.cli.output import say, write_json
from bitnexus.node.client.http import hide_passwords
from bitnexus.node.config import (
    CHAIN_FOLDER,
    GENESIS_FILE,
    IDENTITY_FILE,
    NODE_FILE,
    ConfigError,
    NodeConfig,
    dump_toml,
    load_config,
    split_address,
)
from bitnexus.node.files.staged import is_unfinished, names_in, staged_directory, write_atomically
from bitnexus.node.files.text import read_text
from bitnexus.node.identity import IdentityError, create_identity, unused_file
from bitnexus.node.peers.http_place import share_http

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from bitnexus.node.api.shapes import BlockDetail, Cluster
    from bitnexus.node.client.ledger import LedgerClient
    from bitnexus.node.offline.chain_builder import ChainEnd

_OWNER_ONLY: Final = 0o700
COPIES: Final = {"access_file": "access.toml", "tls_certificate": "tls.pem", "tls_key": "tls.key"}
"""What a file is called in the folder that it is copied into, by the option that names it."""
_CONTENTS: Final = frozenset(
    {
        *COPIES.values(),
        CHAIN_FOLDER,
        f"{CHAIN_FOLDER}.new",
        IDENTITY_FILE,
        unused_file(Path(IDENTITY_FILE)).name,
        MEMBER_FILE,
        GENESIS_FILE,
        JOIN_FILE,
        NODE_FILE,
    }
)
"""All that a data folder holds which is only being made."""
_OPTIONAL: Final = (
    *("access_file", "tls_certificate", "tls_key", "insecure_http", "postgres_dsn"),
    *("client_bind", "client_keys", "insecure_clients"),
)
"""What `node.toml` has where it was given."""
ASK_S: Final = 10.0
"""How long the node of a running cluster may take to answer."""


class NewNode(NodeOptions):
    """What a new node is told."""

    @property
    def copied(self) -> dict[str, Path]:
        """The files that the folder gets copies of, by their keys in `node.toml`."""
        files = {key: getattr(self, key) for key in COPIES}
        return {key: file for key, file in files.items() if file and not file.is_absolute()}


@dataclass(frozen=True, slots=True)
class Introduction:
    """What a node that joins a running cluster was told of it."""

    genesis: Genesis
    invitation: Invitation


def init_node(new: NewNode, cluster: Introduction | None = None) -> Member:
    """Make a new node's data folder, for a running `cluster` or one to be; return its member."""
    settings, copies = _checked_settings(new), _read_copies(new)
    _refuse_content(new.data_dir, may_have_genesis=cluster is None)
    if cluster is not None:
        refuse_taken(new, cluster.invitation)
    return _make_files(new, settings, copies, cluster)


def init_restored(
    new: NewNode, fill: Callable[[Path], Introduction]
) -> tuple[Member, Introduction]:
    """As `init_node`, with a chain from the start, which `fill` makes in the folder it is told.

    The data folder is there with all of it or not at all, wherever this is interrupted.
    """
    settings, copies = _checked_settings(new), _read_copies(new)
    try:
        if not is_unfinished(new.data_dir, last=NODE_FILE):
            _refuse_content(new.data_dir, may_have_genesis=False)
        # No node runs without its settings.
        with staged_directory(new.data_dir, contents=_CONTENTS, last=NODE_FILE) as building:
            cluster = fill(building / CHAIN_FOLDER)
            refuse_taken(new, cluster.invitation)
            made = replace(new, data_dir=building)
            return _make_files(made, settings, copies, cluster), cluster
    except OSError as error:
        raise _unwritable(new.data_dir, error) from error


def _make_files(
    new: NewNode, settings: str, copies: Mapping[str, bytes], cluster: Introduction | None
) -> Member:
    try:
        new.data_dir.mkdir(mode=_OWNER_ONLY, parents=True, exist_ok=True)
        identity = create_identity(new.data_dir / IDENTITY_FILE)
        member = Member(name=new.name, public_key=identity.public_key, peer=new.peer, http=new.http)
        write_new(new.data_dir / MEMBER_FILE, dump_member(member))
        if cluster is not None:
            write_new(new.data_dir / GENESIS_FILE, dump_genesis(cluster.genesis))
            write_new(new.data_dir / JOIN_FILE, dump_invitation(cluster.invitation))
        for name, content in copies.items():
            write_new(new.data_dir / name, content, mode=0o600)
        write_new(new.data_dir / NODE_FILE, settings, mode=0o600)  # it may hold a password
    except OSError as error:
        raise _unwritable(new.data_dir, error) from error
    except IdentityError as error:
        raise CommandError(str(error), ExitCode.FOLDER_UNWRITABLE) from error
    return member


def make_genesis(cluster: str, members: Sequence[Path], output: Path) -> Genesis:
    """Make the genesis file of a new cluster from the member files of all its nodes."""
    created = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    documents = [_load_json(file) for file in members]
    document = {"name": cluster, "created": created, "members": documents}
    try:
        genesis = load_genesis(json.dumps(document))
    except GenesisError as error:
        raise _name_file(error, members) from error
    _refuse_shared_http(genesis, members, [str(one["name"]) for one in documents])
    try:
        write_new(output, dump_genesis(genesis))
    except OSError as error:
        raise _unwritable(output, error) from error
    return genesis


def cluster_id(genesis: Genesis) -> str:
    """The id of the cluster that begins so, in hex."""
    return genesis_block(genesis).hash.hex()


def _checked_settings(new: NewNode) -> str:
    """The text of `node.toml`, after every value has been checked."""
    try:
        split_address(new.peer)
        http_host, http_port = split_address(new.http)
    except ValueError as error:
        raise CommandError(str(error), ExitCode.USAGE) from error
    probe = Member(name=new.name, public_key=bytes(32), peer=new.peer, http=new.http)
    must: dict[str, Any] = {"name": new.name, "http_host": http_host, "http_port": http_port}
    given = {key: value for key in _OPTIONAL if (value := getattr(new, key)) is not None}
    try:
        NodeConfig(data_dir=new.data_dir, **must, **given)
        Genesis(name=new.name, created_us=0, members=(probe,)).validate()
    except GenesisError as error:
        field = error.path.rpartition(".")[2]
        raise CommandError(f"--{field}: {error.detail}", ExitCode.USAGE) from error
    except ConfigError as error:
        code, detail = ExitCode.USAGE, error.detail
        if error.key == "http_host" and "insecure_http" in error.detail:
            code = ExitCode.INSECURE_HTTP
            detail += " (here: --access and --tls-certificate, or --insecure-http)"
        elif error.key == "client_bind" and "insecure_clients" in error.detail:
            code = ExitCode.INSECURE_CLIENTS
        raise CommandError(f"{error.key}: {detail}", code) from error
    given = {key: value for key, value in given.items() if value}
    paths = {key: str(value) for key, value in given.items() if isinstance(value, Path)}
    return dump_toml(must | given | paths | {key: COPIES[key] for key in new.copied})


def _read_copies(new: NewNode) -> dict[str, bytes]:
    """What the files of the folder will hold that are copies, by their names there."""
    copies = {}
    for key, file in new.copied.items():
        with reading(file):
            copies[COPIES[key]] = file.read_bytes()
    return copies


def refuse_taken(new: NewNode, invitation: Invitation) -> None:
    """Refuse what shares its name or an address with a member: the cluster would as well."""
    for member in invitation.members:
        if member.name == new.name:
            raise CommandError(
                f"--name: {new.name} is a member already: choose another name, or remove that "
                f"member first (`bitnexus member remove {new.name}`)",
                ExitCode.ALREADY_THERE,
            )
    probe = Member(name=new.name, public_key=bytes(32), peer=new.peer, http=new.http)
    try:
        check_members((*invitation.members, probe))
    except GenesisError as error:
        field = error.path.rpartition(".")[2]
        what = f"--peer: {new.peer} is that of a member" if field == "peer" else error.detail
        raise CommandError(what, ExitCode.ALREADY_THERE) from error
    if any(share_http(member, probe) for member in invitation.members):
        raise CommandError(f"--http: {new.http} is that of a member", ExitCode.ALREADY_THERE)


def _refuse_shared_http(genesis: Genesis, files: Sequence[Path], names: Sequence[str]) -> None:
    """The chain has no rule for it, but the nodes would send clients to the wrong one."""
    for one, other in combinations(genesis.members, 2):
        if share_http(one, other):
            file, first = (files[names.index(member.name)] for member in (other, one))
            raise CommandError(f"{file}: http: is also that of {first}", ExitCode.INPUT)


def _refuse_content(folder: Path, *, may_have_genesis: bool) -> None:
    """Only an absent or empty folder, or one with the genesis alone, becomes a node's."""
    try:
        names = names_in(folder)
    except FileNotFoundError:
        return
    except OSError as error:
        raise _unwritable(folder, error) from error
    if names & {IDENTITY_FILE, NODE_FILE, MEMBER_FILE}:
        raise CommandError(
            f"{folder} is a node's data folder already: nothing was changed",
            ExitCode.ALREADY_THERE,
        )
    if GENESIS_FILE in names and not may_have_genesis:
        raise CommandError(
            f"{folder / GENESIS_FILE} is there already: a node that joins is told its genesis by "
            "the cluster",
            ExitCode.ALREADY_THERE,
        )
    if names - {GENESIS_FILE}:
        raise CommandError(
            f"{folder} is not empty and is no node's data folder: choose another --data-dir",
            ExitCode.FOLDER_FOREIGN,
        )


def _load_json(file: Path) -> dict[str, object]:
    with reading(file):
        text = read_text(file)
    with reading(file, "is not JSON: "):
        document = json.loads(text)
    if not isinstance(document, dict):
        raise CommandError(f"{file}: is no member file", ExitCode.INPUT)
    return document


def _name_file(error: GenesisError, files: Sequence[Path]) -> CommandError:
    """The error in the words of whoever gave the files: `$.members[1]` is one of them."""
    prefix, _, rest = error.path.partition("]")
    if not prefix.startswith("$.members["):
        option = "--cluster: " if error.path == "$.name" else ""
        return CommandError(f"{option}{error.detail}", ExitCode.USAGE)
    file = files[int(prefix.removeprefix("$.members["))]
    field = rest.lstrip(".")
    what = f"{field}: {error.detail}" if field else error.detail
    return CommandError(f"{file}: {what}", ExitCode.INPUT)


def _unwritable(path: Path, error: OSError) -> CommandError:
    cause = (error.strerror or str(error)).lower()
    return CommandError(f"{path} cannot be written: {cause}", ExitCode.FOLDER_UNWRITABLE)


def make_node(new: NewNode, *, join_url: str | None, cluster_id: str | None, as_json: bool) -> None:
    """Make the folder of `new` and say what comes next; `cluster_id` refuses another cluster."""
    cluster = None
    if join_url is not None:
        cluster = introduce(join_url, cluster_id=cluster_id)
    member = init_node(new, cluster)
    tell_made(new, member, cluster, join_url=join_url, head=None, as_json=as_json)


def tell_made(
    new: NewNode,
    member: Member,
    cluster: Introduction | None,
    *,
    join_url: str | None,
    head: ChainEnd | None,
    as_json: bool,
) -> None:
    """Say what was made, and which commands come next."""
    file = new.data_dir / MEMBER_FILE
    if as_json:
        made: dict[str, object] = {
            "name": member.name,
            "public_key": member.public_key.hex(),
            "peer": member.peer,
            "http": member.http,
            "data_dir": str(new.data_dir.absolute()),
            "member_file": str(file.absolute()),
        }
        made |= {} if cluster is None else _cluster_document(cluster)
        write_json(
            made if head is None else made | {"through": head.index, "hash": head.hash.hex()}
        )
        return
    say(f"{new.data_dir} is made for {member.name}, public key {member.public_key.hex()}")
    for key, source in new.copied.items():
        say(f"the node reads {new.data_dir / COPIES[key]}, which is a copy of {source}")
    if head is not None:
        say(f"its chain holds through block {head.index}, {head.hash.hex()}")
    if cluster is None:
        say(f"next: hand {file} to whoever runs `bitnexus node genesis`,")
        say(f"      put the genesis.json you get into {new.data_dir},")
        say(f"      then `bitnexus node run --data-dir {new.data_dir}`")
        return
    _say_joining(new.data_dir, file, join_url, cluster)


def rejoin(data_dir: Path, url: str, *, as_json: bool) -> None:
    """Tell the node of a folder anew who the members are and where, as the node at `url` knows."""
    config = load_config(data_dir)
    try:
        bootstrap = load_bootstrap(config)
    except GenesisError as error:
        raise CommandError(f"{config.genesis_file}: {error}", ExitCode.CONFIG) from error
    cluster = introduce(url, cluster_id=cluster_id(bootstrap.genesis))
    members = cluster.invitation.members
    if bootstrap.identity.public_key not in {member.public_key for member in members}:
        detail = (
            f"{data_dir} is of no member of this cluster: to come back, make a new folder "
            f"(`bitnexus node init --join {url}`) and add that one"
        )
        raise CommandError(detail, ExitCode.REFUSED)
    file = data_dir / JOIN_FILE
    try:
        write_atomically(file, dump_invitation(cluster.invitation))
    except OSError as error:
        raise _unwritable(file, error) from error
    if as_json:
        write_json(_cluster_document(cluster))
        return
    say(f"{file} names {', '.join(member.name for member in members)}")
    say("it holds from the next start of the node until its chain has come that far")


def _cluster_document(cluster: Introduction) -> dict[str, object]:
    return {
        "cluster_id": cluster_id(cluster.genesis),
        "incarnation": cluster.invitation.incarnation.hex(),
        "cluster": cluster.genesis.name,
        "members": [member.name for member in cluster.invitation.members],
    }


def _say_joining(data_dir: Path, file: Path, join_url: str | None, cluster: Introduction) -> None:
    names = ", ".join(member.name for member in cluster.invitation.members)
    if join_url is None:
        say(f"it is of the cluster {cluster.genesis.name} of {names}, whose id is")
        say(f"      {cluster_id(cluster.genesis)}")
        say("      compare that with what you know it should be; it is no member, and reads alone")
        say(f"next: bitnexus verify --data-dir {data_dir}, or bitnexus export, or see")
        say("      docs/operating.md, Backups, for how to go on")
        return
    say(f"it joins the cluster {cluster.genesis.name} of {names}, whose id is")
    say(f"      {cluster_id(cluster.genesis)}")
    say("      compare that with what another node's `bitnexus status --json` shows")
    say(f"next: bitnexus node run --data-dir {data_dir}")
    say(f"      bitnexus member add --file {file} --node {hide_passwords(join_url)}")


def introduce(url: str, *, cluster_id: str | None, timeout_s: float = ASK_S) -> Introduction:
    """Ask the node at `url` for its cluster; `cluster_id`, in hex, refuses every other one."""

    async def ask(ledger: LedgerClient) -> tuple[Cluster, BlockDetail]:
        return await ledger.cluster(), await ledger.block(0)

    from bitnexus.node.cli.calls import call
    from bitnexus.node.offline.audit import rebuild_block

    cluster, detail = call([url], ask, timeout_s=timeout_s)
    try:
        first = rebuild_block(detail)
        genesis = genesis_of(first)
        members = tuple(
            Member(one.name, bytes.fromhex(one.public_key), one.peer, one.http)
            for one in cluster.members
        )
        check_members(members)
        invitation = Invitation(bytes.fromhex(cluster.incarnation), cluster.commit_index, members)
    except (InvalidBlockError, GenesisError, ValueError) as error:
        raise CommandError(f"{url} tells no genesis: {error}", ExitCode.VERIFY_FAILED) from error
    found = first.hash.hex()
    if found != cluster.cluster_id:
        detail_text = f"{url} says it is of cluster {cluster.cluster_id}, its block 0 makes {found}"
        raise CommandError(detail_text, ExitCode.VERIFY_FAILED)
    if cluster_id is not None and found != cluster_id.lower():
        raise CommandError(f"{url} is of cluster {found}, not {cluster_id}", ExitCode.OTHER_CLUSTER)
    return Introduction(genesis, invitation)


def refuse_other_chain(url: str, head: ChainEnd) -> None:
    """Ask the node at `url` whether the cluster's chain is the one that `head` ends.

    It is not where the cluster has gone on without some of those blocks: a node that holds them
    would take it for an attacker.
    """

    async def ask(ledger: LedgerClient) -> tuple[Cluster, BlockDetail | None]:
        cluster = await ledger.cluster()
        if cluster.applied_index < head.index:
            return cluster, None
        return cluster, await ledger.block(head.index)

    from bitnexus.node.cli.calls import call

    cluster, found = call([url], ask, timeout_s=ASK_S)
    if found is None:
        detail = f"{url} has come to block {cluster.applied_index}, and what is restored to"
        what = f"{detail} {head.index}: ask a node that has all of it"
        raise CommandError(what, ExitCode.REFUSED)
    if found.hash != head.hash.hex():
        detail = f"block {head.index} of {url} is {found.hash}, not {head.hash.hex()}: the cluster"
        raise CommandError(f"{detail} has gone on without it", ExitCode.OTHER_CLUSTER)
