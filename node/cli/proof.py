"""`bitnexus proof` and `bitnexus head`: proofs of transactions, and the signed head of the chain.

Options and help, and what people see; `bitnexus proof ID` is short for `proof get ID`. The members
are followed from the cluster id on, so that no node is believed about who they are. Relies on
`node.proofs`, imported only by the command that needs it.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final
from uuid import UUID

import typer

from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.files import naming, read_genesis, reading, write_new
from bitnexus.node.cli.group import OneLineGroup
from bitnexus.node.cli.node_options import JsonOption, Nodes, with_options
from bitnexus.node.cli.output import counted, one_line, print_fields, say, write_json
from bitnexus.node.files.text import decode_text

if TYPE_CHECKING:
    from bitnexus.node.proofs.verify import ProvedTransaction

_GET: Final = "get"
GenesisOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="The cluster's genesis file, which the proof must lead to."),
]
ClusterIdOption = Annotated[
    str | None,
    typer.Option(metavar="HEX", help="The cluster's id instead, by `bitnexus status --json`."),
]
head_app = typer.Typer(
    cls=OneLineGroup,
    no_args_is_help=True,
    help="Keep the signed head of the chain, and check later that the chain has only grown since.",
)


class ProofGroup(OneLineGroup):
    """A group whose first command may be left out: a transaction's id is none of their names."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:  # noqa: ANN401 - the base's signature
        """Find the command; what is an id is for `get`."""
        return super().resolve_command(ctx, [_GET, *args] if _is_id(args[0]) else args)


proof_app = typer.Typer(
    cls=ProofGroup,
    no_args_is_help=True,
    help="Prove that a transaction is in the chain, or verify such a proof without any node.",
)


@proof_app.command(_GET)
@with_options()
def get(
    transaction_id: Annotated[str, typer.Argument(metavar="ID", help="The transaction's id.")],
    *,
    out: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Keep the proof in a new file, for `proof verify`."),
    ] = None,
    genesis: GenesisOption = None,
    cluster_id: ClusterIdOption = None,
    nodes: Nodes,
) -> None:
    """Get the proof that a transaction is in the chain, verify it, and show what it proves.

    With --json the proof itself, as the file holds it.
    """
    from bitnexus.node.cli.ledger import parse_id

    wanted = parse_id(transaction_id, "ID")
    known = known_cluster(genesis, cluster_id)

    proved = nodes.call(lambda ledger: ledger.proof(wanted, cluster_id=known))
    if out is not None:
        keep_file(out, proved.document)
    if nodes.as_json:
        say(proved.document.decode())
    else:
        _show(proved, is_known=known is not None)


@proof_app.command()
def verify(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A proof, as --out keeps it.")],
    *,
    genesis: GenesisOption = None,
    cluster_id: ClusterIdOption = None,
    as_json: JsonOption = False,
) -> None:
    """Verify a proof without asking any node; exits with code 19 where it does not hold.

    Without --genesis or --cluster-id it is whole, and its cluster id is for you to compare.
    """
    from bitnexus.node.proofs.verify import MAX_PROOF_BYTES, ProofError, verify_proof

    known = known_cluster(genesis, cluster_id)
    with reading(file), file.open("rb") as opened:
        raw = decode_text(opened.read(MAX_PROOF_BYTES + 1)).encode()
    try:
        proved = verify_proof(raw, cluster_id=known)
    except ProofError as error:
        raise CommandError(f"{file} proves nothing: {error}", ExitCode.VERIFY_FAILED) from error
    if as_json:
        write_json(dict(_facts(proved)))
    else:
        _show(proved, is_known=known is not None)


@proof_app.command()
def checker(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A new file, which ends in .html.")],
    *,
    as_json: JsonOption = False,
) -> None:
    """Write the checker: a page that verifies proofs in a browser, opened from disk.

    Nodes of this version serve the very same file: compare its SHA-256 where it came from one.
    """
    from hashlib import sha256

    from bitnexus.node.api.explorer import make_checker

    page = make_checker()
    keep_file(file, page)
    digest = sha256(page).hexdigest()
    if as_json:
        write_json({"file": str(file), "bytes": len(page), "sha256": digest})
    else:
        print_fields([("file", str(file)), ("sha256", digest)])


def _is_id(text: str) -> bool:
    try:
        UUID(text)
    except ValueError:
        return False
    return True


def known_cluster(genesis: Path | None, cluster_id: str | None) -> bytes | None:
    """The cluster id to be proved against, if one was given; raises CommandError."""
    from bitnexus.consensus.block import HASH_BYTES
    from bitnexus.consensus.membership.members import genesis_block

    if genesis is not None and cluster_id is not None:
        raise CommandError("--genesis and --cluster-id say the same: give one", ExitCode.USAGE)
    if genesis is not None:
        return genesis_block(read_genesis(genesis)).hash
    if cluster_id is None:
        return None
    try:
        known = bytes.fromhex(cluster_id)
    except ValueError:
        known = b""
    if len(known) != HASH_BYTES:
        raise CommandError(f"--cluster-id: {cluster_id!r} is no cluster id", ExitCode.USAGE)
    return known


def keep_file(out: Path, document: bytes) -> None:
    """Write a new file; raises CommandError where there is one."""
    with naming(out, code=ExitCode.FAILED):
        write_new(out, document)


def _facts(proved: ProvedTransaction) -> list[tuple[str, object]]:
    import msgspec

    from bitnexus.node.api.answers import time_text

    return [
        ("cluster_id", proved.cluster_id.hex()),
        ("id", str(UUID(bytes=proved.transaction.id))),
        ("user_id", proved.transaction.user_id),
        ("kind", proved.transaction.kind),
        ("payload", msgspec.msgpack.decode(proved.transaction.payload)),
        ("index", proved.index),
        ("position", proved.position),
        ("block_hash", proved.block_hash.hex()),
        ("timestamp", time_text(proved.timestamp_us)),
        ("size", proved.head.size),
        ("root", proved.head.root.hex()),
        ("signer", proved.signer.name),
        ("signer_key", proved.signer.public_key.hex()),
    ]


def _show(proved: ProvedTransaction, *, is_known: bool) -> None:
    rows = [
        (name.replace("_", " "), one_line(value) if name == "payload" else str(value))
        for name, value in _facts(proved)
    ]
    print_fields(rows)
    say("")
    say("It is in the chain of this cluster, under the head that the signer vouches for.")
    if not is_known:
        say("Compare the cluster id with one you know, or give it: --cluster-id, --genesis.")


@head_app.command("get")
@with_options()
def head_get(
    *,
    out: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Keep the head in a new file, for `head verify`."),
    ] = None,
    genesis: GenesisOption = None,
    cluster_id: ClusterIdOption = None,
    nodes: Nodes,
) -> None:
    """Show the signed head of the chain, once it is proved that a member has signed it.

    It is C2SP tlog-checkpoint text and commits to every block so far: keep it.
    """
    from bitnexus.node.client.kept_head import latest_head

    known = known_cluster(genesis, cluster_id)
    proved = nodes.call(lambda ledger: latest_head(ledger, cluster_id=known))
    if out is not None:
        keep_file(out, proved.note.encode())
    if nodes.as_json:
        write_json(proved.facts)
    elif out is None:
        for line in proved.note.removesuffix("\n").split("\n"):
            say(line)
    else:
        blocks = counted(proved.head.size, "block")
        say(f"{out} is the head of {blocks}, signed by {proved.signer.name}")


@head_app.command("verify")
@with_options()
def head_verify(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A head, as `head get` shows it.")],
    *,
    genesis: GenesisOption = None,
    cluster_id: ClusterIdOption = None,
    nodes: Nodes,
) -> None:
    """Check that today's chain begins with the blocks of a kept head: it has only grown since.

    Exits with code 19 where it was changed or cut, or is another ledger's.
    """
    from bitnexus.node.client.kept_head import KeptHeadError, check_kept_head
    from bitnexus.node.proofs.signed_head import MAX_NOTE_BYTES

    known = known_cluster(genesis, cluster_id)
    with reading(file, "is no head: "), file.open("rb") as opened:
        note = opened.read(MAX_NOTE_BYTES + 1).decode()
    try:
        kept, latest = nodes.call(lambda ledger: check_kept_head(ledger, note, cluster_id=known))
    except KeptHeadError as error:
        raise CommandError(f"{file}: {error}", ExitCode.VERIFY_FAILED) from error
    if nodes.as_json:
        write_json({"ok": True, "kept": kept.facts, "latest": latest.facts})
        return
    grown = counted(latest.head.size - kept.head.size, "block")
    say(f"The chain has only grown since: {grown} after the {kept.head.size:,} of {file}.")
    say(f"Signed by {kept.signer.name} then, and by {latest.signer.name} now.")
