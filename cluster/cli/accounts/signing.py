"""`bitnexus key` and `bitnexus prepared`: signing keys, and the offline approval of a write."""

from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from bitnexus.cluster.cli.accounts.accounts import print_change
from bitnexus.cluster.cli.accounts.operations import (
    note_repeats,
    print_results,
    submit_after_status,
    warn_of_outdated,
)
from bitnexus.cluster.cli.accounts.periods import print_lock
from bitnexus.cluster.cli.accounts.transfers import print_recorded
from bitnexus.cluster.cli.group import OneLineGroup
from bitnexus.cluster.cli.ledger_values import print_receipt
from bitnexus.cluster.cli.node_options import JsonOption, NewFileOption, with_options
from bitnexus.cluster.cli.write_options import SigningOptions, print_prepared, read_signer
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.files import naming, reading, write_new
from bitnexus.cluster.output import confirm, print_result
from bitnexus.node.client.environment import pinned_cluster_id
from bitnexus.node.client.prepared import Prepared
from bitnexus.node.protocol.account_types import Account, PeriodLock, Transfer
from bitnexus.node.protocol.input.identifiers import IdSource
from bitnexus.node.protocol.input.signing import new_key_file
from bitnexus.node.system.files.staged import write_atomically

_MAX_FILE_BYTES: Final = 8 << 20
"""Indentation can expand a payload of 64 KiB about seventyfold."""

key_app = typer.Typer(cls=OneLineGroup, no_args_is_help=True, help="Manage keys that sign writes.")
prepared_app = typer.Typer(
    cls=OneLineGroup, no_args_is_help=True, help="Sign and submit a write that --prepare saved."
)

KeyFile = Annotated[Path, typer.Argument(metavar="FILE", help="The private key file.")]
PreparedFiles = Annotated[
    list[Path], typer.Argument(metavar="FILE...", help="Copies of one prepared file.")
]


@key_app.command("new")
def new_key(file: KeyFile, *, as_json: JsonOption = False) -> None:
    """Create an Ed25519 key in a new PKCS#8 PEM file, and print its public key.

    The file has mode 0600. An existing file is never overwritten.
    """
    with naming(file, code=ExitCode.CONFIG):
        write_new(file, new_key_file(), mode=0o600)
    show_key(file, as_json=as_json)


@key_app.command("show")
def show_key(file: KeyFile, *, as_json: JsonOption = False) -> None:
    """Print the public key of a key file."""
    key = read_signer(file).public_key
    print_result({"public_key": key, "file": str(file.absolute())}, key, as_json=as_json)


@prepared_app.command("show")
def show_prepared(files: PreparedFiles, *, as_json: JsonOption = False) -> None:
    """Verify the signatures of a prepared write, and show what they cover. Needs no network."""
    print_prepared(_read(files), as_json=as_json)


@prepared_app.command("sign")
def sign_prepared(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The prepared file to update.")],
    key_file: Annotated[Path, typer.Argument(metavar="KEYFILE", help="The private key file.")],
    *,
    yes: Annotated[bool, typer.Option("--yes", help="Sign without asking.")] = False,
    cluster_id: Annotated[
        str | None,
        typer.Option(
            metavar="HEX", help="Sign only for this cluster. (default: BITNEXUS_CLUSTER_ID)"
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Show a prepared write, ask for confirmation, and add a signature. Needs no network.

    Exits with code 9 if the write does not belong to the cluster in --cluster-id.
    """
    prepared, signer = _read([file]), read_signer(key_file)
    pinned = pinned_cluster_id() if cluster_id is None else cluster_id
    if pinned is not None and pinned.lower() != prepared.cluster_id:
        detail = f"{file} was prepared for cluster {prepared.cluster_id}, not for {pinned!r}"
        raise CommandError(f"{detail}. Nothing was signed", ExitCode.OTHER_CLUSTER)
    if not yes and not confirm(f"{prepared.describe()}\nSign this with key {signer.public_key}?"):
        raise CommandError("nothing was signed. Enter y, or pass --yes", ExitCode.USAGE)
    prepared = prepared.sign(signer)
    with naming(file):
        write_atomically(file, prepared.to_json())
    print_prepared(prepared, saved_to=file, as_json=as_json, is_brief=not yes)


@prepared_app.command("merge")
def merge_prepared(
    files: PreparedFiles,
    *,
    output: NewFileOption,
    as_json: JsonOption = False,
) -> None:
    """Combine the signatures of copies that were signed separately. Needs no network."""
    prepared = _read(files)
    with naming(output):
        write_new(output, prepared.to_json())
    print_prepared(prepared, saved_to=output, as_json=as_json)


@prepared_app.command("submit")
@with_options(timeout=30.0)
def submit_prepared(files: PreparedFiles, *, nodes: SigningOptions) -> None:
    """Record a prepared write, with the signatures of all copies. Repeating this is safe.

    If an account needs more signatures, nothing is sent, so the file remains usable.
    """
    prepared, sent = _read(files), datetime.now(UTC)
    result, index_before = nodes.call(
        partial(submit_after_status, lambda ledger: ledger.submit_prepared(prepared), nodes)
    )
    source = IdSource(prepared.key, prepared.text_id)
    if isinstance(result, list):
        note_repeats(result, index_before)
        warn_of_outdated(result, nodes, sent)
        print_results(result, nodes, getattr(prepared, "drafts", ()))
    elif isinstance(result, Transfer):
        print_recorded(result, nodes, source, sent)
    elif isinstance(result, Account):
        print_change(result, nodes, source)
    elif isinstance(result, PeriodLock):
        print_lock(result, nodes, source)
    else:
        print_receipt(result, nodes, source)


def _read(files: list[Path]) -> Prepared:
    """Read and merge prepared files. Raises CommandError."""
    merged = None
    for file in files:
        with reading(file), file.open("rb") as stream:
            if len(text := stream.read(_MAX_FILE_BYTES + 1)) > _MAX_FILE_BYTES:
                raise CommandError(f"{file} is too large for a prepared file", ExitCode.INPUT)
            prepared = Prepared.from_json(text)
            merged = prepared if merged is None else merged.merge(prepared)
    assert merged is not None, "the argument is required"
    return merged
