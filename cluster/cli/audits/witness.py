"""`bitnexus witness`: runs an auditor's witness, and verifies the evidence of a fork."""

import asyncio
import re
import signal
import socket
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import typer
import uvloop

from bitnexus.cluster.cli.group import OneLineGroup
from bitnexus.cluster.cli.key_options import key_or_file
from bitnexus.cluster.cli.node_options import JsonOption
from bitnexus.cluster.errors import CommandError, ExitCode, exit_on
from bitnexus.cluster.files import naming, read_genesis, write_new
from bitnexus.cluster.output import print_fields, print_line, print_result, write_json
from bitnexus.consensus.membership.members import genesis_block
from bitnexus.node.api.http import listener
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.config import LOCK_FILE, dump_toml, join_address, load_config, split_address
from bitnexus.node.keys.identity import create_key, load_identity
from bitnexus.node.proofs.cosignatures import VerifierKey, parse_vkey, verify_cosignatures
from bitnexus.node.proofs.signed_head import ED25519, HeadError, origin_of
from bitnexus.node.proofs.witness.client import shared_signer
from bitnexus.node.proofs.witness.protocol import MAX_FORK_BYTES, parse_fork
from bitnexus.node.proofs.witness.server import WitnessServer
from bitnexus.node.proofs.witness.witness import KEY_FILE, SETTINGS_FILE, Witness
from bitnexus.node.system.aio.hangup import on_hangup
from bitnexus.node.system.files.directory_sync import sync_directory
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.node.system.files.staged import staged_directory
from bitnexus.node.system.log import configure_log
from bitnexus.storage.paths import exists

DEFAULT_ADDRESS: Final = "127.0.0.1:7380"

DirectoryArgument = Annotated[Path, typer.Argument(metavar="DIR", help="The witness's directory.")]
LogKeysOption = Annotated[
    list[str] | None,
    typer.Option(
        "--log-key",
        metavar="KEY",
        help="A key that signs the cluster's heads: a vkey or, with --genesis, a PEM or DER file. "
        "Repeatable.",
    ),
]
GenesisKeysOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="Use the keys of all members in this genesis file."),
]
witness_app = typer.Typer(
    cls=OneLineGroup,
    no_args_is_help=True,
    help="Run an outside witness, which cosigns only heads that extend the previous head.",
)


@witness_app.command()
def init(
    directory: DirectoryArgument,
    *,
    name: Annotated[
        str, typer.Option(help="The witness's public name, such as auditor.example/witness.")
    ],
    log_keys: LogKeysOption = None,
    genesis: GenesisKeysOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a witness with a new key, and print its verifier key (vkey)."""
    settings = {"name": name, "log_keys": [str(key) for key in _log_keys(log_keys, genesis)]}
    with (
        naming(directory, code=ExitCode.FOLDER_UNWRITABLE),
        staged_directory(
            directory, contents=(KEY_FILE, SETTINGS_FILE), last=SETTINGS_FILE
        ) as staged,
    ):
        with exit_on(ValueError, code=ExitCode.USAGE, prefix="--name: "):
            key = VerifierKey(name, create_key(staged / KEY_FILE).public_key)
        write_new(staged / SETTINGS_FILE, dump_toml(settings))
    print_result({"vkey": str(key)}, str(key), as_json=as_json)


@witness_app.command()
def run(
    directory: DirectoryArgument,
    *,
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="The HTTP address. Port 0 picks a free port.")
    ] = DEFAULT_ADDRESS,
    as_json: JsonOption = False,
) -> None:
    """Serve the C2SP tlog-witness protocol until SIGTERM or Ctrl-C."""
    with exit_on(ValueError, code=ExitCode.USAGE, prefix="--listen: "):
        host, port = split_address(listen, least_port=0)
    Witness(directory)  # report a wrong directory before a lock file is created in it
    with exit_on(listener.ListenError, code=ExitCode.PORT_IN_USE):
        bound = listener.listen("HTTP", host, port)
    with bound, naming(directory, code=ExitCode.DISK_FAILED), DirectoryLock(directory / LOCK_FILE):
        sync_directory(directory)  # a killed process may have left its last rename unsynced
        configure_log()
        url = f"http://{join_address(host, bound.getsockname()[1])}"
        uvloop.run(_serve(Witness(directory), bound, url, as_json=as_json))


@witness_app.command()
def status(directory: DirectoryArgument, *, as_json: JsonOption = False) -> None:
    """Show a witness's vkey and the latest head of each log. Exits with code 19 after a fork."""
    witness = Witness(directory)
    logs = [_log_facts(witness, origin) for origin in witness.logs]
    if as_json:
        write_json({"vkey": str(witness.key), "logs": logs})
    else:
        print_line(str(witness.key))
        for facts in logs:
            print_line("")
            print_fields(
                (name.replace("_", " "), "none" if value is None else str(value))
                for name, value in facts.items()
            )
    if forks := [str(facts["fork"]) for facts in logs if facts["fork"]]:
        detail = f"a log signed two different histories. The evidence is in {', '.join(forks)}"
        raise CommandError(detail, ExitCode.VERIFY_FAILED)


@witness_app.command()
def log_key(
    data_dir: Annotated[Path, typer.Argument(help="The node's data directory.")] = Path(),
    *,
    as_json: JsonOption = False,
) -> None:
    """Print the origin and the vkey that a witness needs to accept a node's heads.

    The key is the node's witness_key_file if it is set, or else the node's own key.
    """
    config = load_config(data_dir)
    origin = origin_of(genesis_block(read_genesis(config.genesis_file)).hash)
    if (shared := shared_signer(config)) is None:
        public_key = load_identity(config.identity_file).public_key
    else:
        public_key = bytes.fromhex(shared.public_key)
    facts = {"origin": origin, "vkey": str(VerifierKey(origin, public_key, ED25519))}
    if as_json:
        write_json(facts)
    else:
        print_fields(facts.items())


@witness_app.command()
def verify_fork(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A witness's .fork.json file.")],
    *,
    log_keys: LogKeysOption = None,
    genesis: GenesisKeysOption = None,
    as_json: JsonOption = False,
) -> None:
    """Verify offline that a cluster's keys signed two conflicting heads.

    Exits with 0 if the file proves a fork, and with code 19 if it does not.
    """
    keys = _log_keys(log_keys, genesis)
    with naming(file), file.open("rb") as opened:
        raw = opened.read(MAX_FORK_BYTES)
    try:
        heads = parse_fork(raw)
        origin, size = heads[0].head.origin, heads[0].head.size
        known = {key.public_key: key for key in keys if key.name == origin}
        found = [
            {"root": one.head.root.hex(), "signer": str(known[one.verify(known)])} for one in heads
        ]
    except HeadError as error:
        detail = f"{file} does not prove a fork: {error}"
        raise CommandError(detail, ExitCode.VERIFY_FAILED) from error
    print_result(
        {"origin": origin, "size": size, "heads": found},
        f"The fork is proved: {origin} has two different heads of size {size}.",
        *(f"root {one['root']} signed by {one['signer']}" for one in found),
        as_json=as_json,
    )


async def _serve(witness: Witness, bound: socket.socket, url: str, *, as_json: bool) -> None:
    serving = asyncio.create_task(WitnessServer(witness).run(bound))
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, serving.cancel)
    on_hangup(serving.cancel)
    facts = {"url": url, "vkey": str(witness.key)}
    print_result(facts, f"The witness {witness.key} is listening on {url}", as_json=as_json)
    with suppress(asyncio.CancelledError):
        await serving


def _log_keys(texts: list[str] | None, genesis: Path | None) -> list[VerifierKey]:
    """Return the keys of `--log-key` and `--genesis`. Raises CommandError if there is none."""
    keys, origin = [], None
    if genesis is not None:
        loaded = read_genesis(genesis)
        origin = origin_of(genesis_block(loaded).hash)
        keys = [VerifierKey(origin, member.public_key, ED25519) for member in loaded.members]
    for text in texts or ():
        if re.fullmatch("[0-9a-f]{64}", bare := key_or_file(text, "--log-key")):
            if origin is None:
                detail = "a public key does not name its log. Add --genesis, or pass a vkey"
                raise CommandError(f"--log-key: {detail}", ExitCode.USAGE)
            keys.append(VerifierKey(origin, bytes.fromhex(bare), ED25519))
            continue
        with exit_on(ValueError, code=ExitCode.USAGE, prefix=f"--log-key: {text!r} "):
            keys.append(parse_vkey(text, ED25519))
    if not keys:
        raise CommandError("specify the cluster's keys with --genesis or --log-key", ExitCode.USAGE)
    return list(dict.fromkeys(keys))


def _log_facts(witness: Witness, origin: str) -> dict[str, object]:
    latest, fork = witness.latest.get(origin), witness.fork_file(origin)
    own = () if latest is None else verify_cosignatures(latest, [witness.key])
    return {
        "origin": origin,
        "size": 0 if latest is None else latest.head.size,
        "root": None if latest is None else latest.head.root.hex(),
        "cosigned_at": time_text(own[0].timestamp_us) if own else None,
        "fork": str(fork) if exists(fork) else None,
    }
