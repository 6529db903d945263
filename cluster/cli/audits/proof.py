"""`bitnexus proof` and `bitnexus head`: inclusion proofs and signed heads.

The membership is verified starting from the cluster id, so no node has to be trusted.
"""

import sys
from dataclasses import dataclass
from difflib import get_close_matches
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from typing import Annotated, Any, Final
from uuid import UUID

import msgspec
import typer

from bitnexus.cluster.cli.group import OneLineGroup
from bitnexus.cluster.cli.key_options import key_or_file
from bitnexus.cluster.cli.ledger_values import parse_id
from bitnexus.cluster.cli.node_options import ClientOptions, JsonOption, with_options
from bitnexus.cluster.cli.proof_report import (
    AllowOption,
    OnEntry,
    allowed_outcomes,
    disclosure_text,
    print_trust,
    print_verdict,
    report_decision,
    report_statement,
    require_outcome,
    trust_fields,
)
from bitnexus.cluster.cli.trust_options import TrustOptions
from bitnexus.cluster.errors import CommandError, ExitCode, exit_on
from bitnexus.cluster.files import keep_file, naming, reading
from bitnexus.cluster.kept_head import KeptHeadError, check_kept_head, latest_head
from bitnexus.cluster.offline.export_proof import proof_path
from bitnexus.cluster.output import counted, one_line, print_fields, print_line, warn, write_json
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.client.errors import NotFoundError
from bitnexus.node.proofs.anchor import is_truncated
from bitnexus.node.proofs.decisions import OUTCOMES, ProvedDecision, verify_decision
from bitnexus.node.proofs.errors import PaymentError, PolicyError
from bitnexus.node.proofs.payments import verify_payment
from bitnexus.node.proofs.policy import Policy
from bitnexus.node.proofs.shapes import DECISION_FORMATS, STATEMENT_FORMATS
from bitnexus.node.proofs.signed_head import MAX_NOTE_BYTES
from bitnexus.node.proofs.statements import ProvedStatement, verify_statement
from bitnexus.node.proofs.verify import (
    MAX_PROOF_BYTES,
    ProofError,
    ProvedTransaction,
    format_of,
    verify_proof,
)
from bitnexus.node.protocol.public_keys import to_public_key
from bitnexus.node.system.files.text import decode_text
from bitnexus.node.system.printable import printable
from bitnexus.storage.paths import exists
lazy from bitnexus.node.api.handlers.explorer import make_checker
lazy from bitnexus.node.client.ledger import LedgerClient

_GET: Final = "get"
_NO_AUTHOR: Final = (
    "the proof has no author. The chain records none before format 4, for a plain record, for an "
    "expiry, or for a request without a token"
)
AuthorOption = Annotated[
    bool,
    typer.Option(
        "--author",
        help="Also disclose the name of the token that sent the request. Needs a token without a "
        "scope.",
    ),
]
AccountOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="Also disclose this account's resulting balance. Fails if the transfer does not "
        "affect the account.",
    ),
]
head_app = typer.Typer(
    cls=OneLineGroup,
    no_args_is_help=True,
    help="Save the signed head of the chain, and verify later that history was not rewritten.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class PaymentOptions:
    """The options that specify the payment that a proof must show."""

    paid: Annotated[
        tuple[str, str, str] | None,
        typer.Option(
            metavar="ACCOUNT AMOUNT CURRENCY",
            help="Require a transfer or a capture that credited exactly this net amount.",
        ),
    ] = None
    reference: Annotated[
        str | None, typer.Option(metavar="TEXT", help="With --paid: require this reference.")
    ] = None
    hold: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="With --paid: the proof of a capture's hold, which has its payee and reference.",
        ),
    ] = None

    def check(self, allow: list[str] | None) -> None:
        """Raise CommandError for options that would have no effect."""
        if self.paid is None and self.reference is not None:
            raise CommandError("--reference needs --paid", ExitCode.USAGE)
        if self.paid is None and self.hold is not None:
            raise CommandError("--hold needs --paid", ExitCode.USAGE)
        if self.paid is not None and allow:
            raise CommandError("specify only one of --paid and --allow", ExitCode.USAGE)

    def verify(
        self,
        raw: bytes,
        known: bytes | None,
        policy: Policy | None,
        keys: list[bytes],
        *,
        as_json: bool,
    ) -> None:
        """Verify the payment and print it. Raises ProofError, or CommandError for a bad --paid."""
        assert self.paid is not None
        with exit_on(InvalidTransactionError, code=ExitCode.USAGE, prefix="--paid: "):
            proved = verify_payment(
                raw,
                *self.paid,
                reference=self.reference,
                hold=None if self.hold is None else _read_proof(self.hold)[0],
                cluster_id=known,
                policy=policy,
                signed_by=keys,
            )
        account, amount, currency = self.paid
        conclusion = (
            f"The proof is valid: {account} received {amount} {currency}. It cannot show a later "
            f"reversal. Accept the id {proved.id} only once."
        )
        report_decision(proved, is_known=True, as_json=as_json, conclusion=conclusion)


class ProofGroup(OneLineGroup):
    """A command group in which `proof ID` is short for `proof get ID`."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:  # noqa: ANN401 - the base's signature
        """Resolve the subcommand, using `get` if the first argument resembles no subcommand."""
        is_id = not get_close_matches(args[0], self.list_commands(ctx), cutoff=0.8)
        if args[0].isalpha() and args[1:] and not args[1].startswith("-"):
            is_id = False  # `get` takes one argument, so this is a guess such as `validate FILE`
        return super().resolve_command(ctx, [_GET, *args] if is_id else args)


proof_app = typer.Typer(
    cls=ProofGroup,
    no_args_is_help=True,
    help="Get the proof of a transfer or a record, or verify a proof offline.",
)


@proof_app.command(_GET)
@with_options()
def get(
    transaction_id: Annotated[
        str,
        typer.Argument(metavar="ID", help="The transaction's UUID or text id, such as order-17."),
    ],
    *,
    account: AccountOption = None,
    author: AuthorOption = False,
    out: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Save the proof to a new file, for `proof verify`."),
    ] = None,
    allow: AllowOption = None,
    trust: TrustOptions,
    nodes: ClientOptions,
) -> None:
    """Fetch and verify the proof of a transfer, another operation or a plain record.

    Exits with code 31 if it proves a decline or a hold. --json prints the proof itself, in the same
    format as --out. `bitnexus proof ID` is short for `bitnexus proof get ID`.
    """
    wanted = parse_id(transaction_id, "ID")
    (known, policy), allowed = trust.read(), allowed_outcomes(allow)

    async def fetch(ledger: LedgerClient) -> ProvedDecision | ProvedTransaction:
        try:
            return await ledger.decision_proof(
                wanted,
                account=account,
                author=author,
                allow=OUTCOMES,
                cluster_id=known,
                policy=policy,
            )
        except PaymentError as error:
            raise CommandError(error.detail, ExitCode.NOT_A_PAYMENT) from error
        except NotFoundError:
            if account is not None:
                raise
        try:
            return await ledger.proof(wanted, cluster_id=known, policy=policy)
        except NotFoundError as error:
            detail = f"{error}. Check that {transaction_id!r} is the id, and not a reference"
            raise CommandError(detail, ExitCode.NOT_FOUND) from error

    proved = nodes.call(fetch, trusted=known)
    if out is not None:
        keep_file(out, proved.document)
    _print_fetched(proved, is_known=known is not None, as_json=nodes.as_json)
    if author and not (isinstance(proved, ProvedDecision) and proved.author):
        warn(_NO_AUTHOR)
    if isinstance(proved, ProvedDecision):
        require_outcome(proved, allowed)


@proof_app.command()
@with_options()
def verify(
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="A proof saved with --out or --proof.")
    ],
    *,
    payment: PaymentOptions,
    allow: AllowOption = None,
    signed_by: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY",
            help="Require the signature of this key (hex, or a PEM or DER file). Can be repeated.",
        ),
    ] = None,
    trust: TrustOptions,
    as_json: JsonOption = False,
) -> None:
    """Verify the proof of a transfer, a balance, a statement or a record offline.

    Needs --cluster-id, --genesis, --policy or BITNEXUS_CLUSTER_ID. Exits with code 19 if the proof
    is invalid, and with code 31 if it proves a decline or a hold, or not the payment in --paid.
    """
    payment.check(allow)
    known, policy = trust.read(needed_by="`proof verify`")
    allowed = allowed_outcomes(allow)
    raw, is_whole = _read_proof(file)
    stated = format_of(raw)
    if advice := _not_a_proof(file, raw, stated):
        raise _failure(file, ValueError(advice))
    keys = _required_keys(signed_by or [], is_statement=stated in STATEMENT_FORMATS)
    try:
        if payment.paid:
            payment.verify(raw, known, policy, keys, as_json=as_json)
        elif stated in STATEMENT_FORMATS:

            def check(on_entry: OnEntry) -> ProvedStatement:
                with naming(file), BytesIO(raw) if is_whole else file.open("rb") as pages:
                    return verify_statement(
                        pages, cluster_id=known, policy=policy, on_entry=on_entry
                    )

            report_statement(check, is_known=True, as_json=as_json)
        elif stated in DECISION_FORMATS:
            decision = verify_decision(
                raw, cluster_id=known, policy=policy, allow=OUTCOMES, signed_by=keys
            )
            report_decision(decision, is_known=True, as_json=as_json)
            require_outcome(decision, allowed)
        else:
            record = verify_proof(raw, cluster_id=known, policy=policy, signed_by=keys)
            if as_json:
                write_json(dict(_facts(record)))
            else:
                _show(record, is_known=True)
    except ProofError as error:
        raise _failure(file, error) from error


@proof_app.command()
def checker(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The .html file to create.")],
    *,
    as_json: JsonOption = False,
) -> None:
    """Write a standalone HTML page that verifies proofs in a browser.

    Nodes of this version serve an identical file. Compare the SHA-256 to check a downloaded copy.
    """
    page = make_checker()
    keep_file(file, page)
    digest = sha256(page).hexdigest()
    if as_json:
        write_json({"file": str(file), "bytes": len(page), "sha256": digest})
    else:
        print_fields([("file", str(file)), ("sha256", digest)])


def _print_fetched(
    proved: ProvedDecision | ProvedTransaction, *, is_known: bool, as_json: bool
) -> None:
    if as_json:
        print_line(proved.document.decode())
        if isinstance(proved, ProvedDecision):
            sys.stderr.write(f"{printable(disclosure_text(proved))}\n")
            for message in proved.warnings.values():
                warn(message)
    elif isinstance(proved, ProvedDecision):
        report_decision(proved, is_known=is_known, as_json=False)
    else:
        _show(proved, is_known=is_known)


def _read_proof(file: Path) -> tuple[bytes, bool]:
    """Return a file as UTF-8 and True, or its start and False if it exceeds the size of a proof."""
    with reading(file), file.open("rb") as opened:
        raw = opened.read(MAX_PROOF_BYTES + 1)
        return (decode_text(raw).encode(), True) if len(raw) <= MAX_PROOF_BYTES else (raw, False)


def _not_a_proof(file: Path, raw: bytes, stated: str | None) -> str | None:
    """Return the reason if a file is an export, a report or a damaged statement proof."""
    if stated is not None:
        if not stated.startswith("bitnexus-export/"):
            return None
        return "it belongs to an export. Pass the export to `bitnexus verify --export`"
    if exists(proof_path(file)):
        return "it is an export. Pass it to `bitnexus verify --export`"
    if file.suffix.lower() in {".csv", ".xlsx"}:
        return "a report contains no proof. Save a proof with `bitnexus statement --proof FILE`"
    if raw.startswith(b'{"format":"bitnexus-statement/') and not is_truncated(raw):
        return "line 1 is not valid JSON. The file is truncated or was edited"
    return None


def _failure(file: Path, error: ValueError) -> CommandError:
    if isinstance(error, PaymentError):
        return CommandError(f"{file} does not prove this payment: {error}", ExitCode.NOT_A_PAYMENT)
    is_policy = isinstance(error, PolicyError)
    what = "does not satisfy the policy" if is_policy else "is not a valid proof"
    return CommandError(f"{file} {what}: {error}", ExitCode.VERIFY_FAILED)


def _required_keys(given: list[str], *, is_statement: bool) -> list[bytes]:
    """Convert the values of `--signed-by`. Raises CommandError."""
    if given and is_statement:
        detail = "--signed-by applies to the proof of one request, not to a statement or a balance"
        raise CommandError(detail, ExitCode.USAGE)
    with exit_on(ValueError, code=ExitCode.USAGE, prefix="--signed-by "):
        return [to_public_key(key_or_file(one, "--signed-by")) for one in given]


def _facts(proved: ProvedTransaction) -> list[tuple[str, object]]:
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
        *trust_fields(proved).items(),
    ]


def _show(proved: ProvedTransaction, *, is_known: bool) -> None:
    rows = [
        (name.replace("_", " "), one_line(value) if name == "payload" else str(value))
        for name, value in _facts(proved)
        if name not in {"recoveries", "cosigners", "witnesses"}
    ]
    print_verdict(
        "The proof is valid: the transaction is in this cluster's chain. It is not a transfer.",
        proved,
        is_known=is_known,
    )
    print_fields(rows)


@head_app.command("get")
@with_options()
def head_get(
    *,
    out: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Save the head to a new file, for `head verify`."),
    ] = None,
    trust: TrustOptions,
    nodes: ClientOptions,
) -> None:
    """Fetch the signed head of the chain, and verify that a member signed it.

    The head is a C2SP tlog-checkpoint that commits to every block so far. Save it for `head
    verify`.
    """
    known, policy = trust.read()
    proved = nodes.call(
        lambda ledger: latest_head(ledger, cluster_id=known, policy=policy), trusted=known
    )
    if out is not None:
        keep_file(out, proved.note.encode())
    if nodes.as_json:
        write_json(proved.facts | trust_fields(proved))
    elif out is None:
        for line in proved.note.removesuffix("\n").split("\n"):
            print_line(line)
    else:
        blocks = counted(proved.head.size, "block")
        print_line(f"{out} contains the head of {blocks}, signed by {proved.signer.name}")
        print_trust(proved)


@head_app.command("verify")
@with_options()
def head_verify(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A head saved by `head get`.")],
    *,
    trust: TrustOptions,
    nodes: ClientOptions,
) -> None:
    """Verify that the current chain extends a saved head.

    Exits with code 19 if the chain was rewritten or truncated, or belongs to another cluster.
    """
    known, policy = trust.read()
    with reading(file, "is not a signed head: "), file.open("rb") as opened:
        # A head that was copied from a statement can lack its final newline.
        note = decode_text(opened.read(MAX_NOTE_BYTES + 1)).removesuffix("\n") + "\n"
    with exit_on(KeptHeadError, code=ExitCode.VERIFY_FAILED, prefix=f"{file}: "):
        kept, latest = nodes.call(
            lambda ledger: check_kept_head(ledger, note, cluster_id=known, policy=policy),
            trusted=known,
        )
    if nodes.as_json:
        write_json({"ok": True, "kept": kept.facts, "latest": latest.facts | trust_fields(latest)})
        return
    grown = counted(latest.head.size - kept.head.size, "block")
    print_line(f"The chain has only grown: {grown} added to the {kept.head.size:,} in {file}.")
    print_line(
        f"The saved head was signed by {kept.signer.name}, and the current head by "
        f"{latest.signer.name}."
    )
    print_trust(latest, head="The current head")
