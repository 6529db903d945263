"""`bitnexus account` and `balance`."""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, BinaryIO, Final, Literal

import typer

from bitnexus.cluster.cli.group import NamesCommand, OneLineGroup
from bitnexus.cluster.cli.key_options import key_or_file
from bitnexus.cluster.cli.ledger_values import MAX_PAGE, parse_id, read_json_option, typed_suffix
from bitnexus.cluster.cli.node_options import ClientOptions, with_options
from bitnexus.cluster.cli.proof_report import OnEntry, report_statement
from bitnexus.cluster.cli.trust_options import TrustOptions
from bitnexus.cluster.cli.write_options import WriteOptions
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.files import naming, new_file, open_scratch_file
from bitnexus.cluster.output import (
    TextTable,
    counted,
    one_line,
    print_fields,
    print_line,
    print_lines,
    print_note,
    print_result,
    warn,
    write_json,
)
from bitnexus.node.protocol.account_types import Account
from bitnexus.node.protocol.input.identifiers import IdSource
from bitnexus.node.protocol.input.times import basis_for
lazy from bitnexus.node.client.ledger import LedgerClient
lazy from bitnexus.node.proofs.policy import Policy
lazy from bitnexus.node.proofs.statements import ProvedStatement

_NO_FLOOR: Final = "none"
_FLOOR_HELP: Final = "The lowest available amount that a transfer may leave, or none for no limit."
CeilingOption = Annotated[
    str | None,
    typer.Option(metavar="AMOUNT|none", help="The highest balance that a credit may leave."),
]
MetadataOption = Annotated[
    str | None,
    typer.Option("--metadata", metavar="JSON", help="A JSON object. It replaces the previous one."),
]
ProofOption = Annotated[
    Path | None,
    typer.Option(
        "--proof", metavar="FILE", help="Verify the result, and save its proof to a new file."
    ),
]
ShortOption = Annotated[
    bool | None,
    typer.Option(
        "--short/--whole-history",
        help="With --proof, by booking date: disclose only the period, whose balances the members "
        "attest, or all transfers of the account. (default: --short)",
        show_default=False,
    ),
]
KeysOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="KEY,KEY|none",
        help="The public keys that can sign a debit: hex, or PEM or DER files. May be repeated.",
    ),
]
ThresholdOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        help="How many of --keys must sign. Required in an update with several keys. (default: 1)",
    ),
]
ByOption = Annotated[
    Literal["date", "time"] | None,
    typer.Option(help="Select by booking date or by recording time. (default: date, for a day)"),
]

account_app = typer.Typer(
    cls=OneLineGroup, no_args_is_help=True, help="Open, show, change and close accounts."
)

AccountArgument = Annotated[str, typer.Argument(help="The account's name.")]
MatchOption = Annotated[
    str | None,
    typer.Option(
        metavar="PATTERN",
        help="Only matching accounts. * is one segment, as in '*:wallet', and 'ada:**' is ada "
        "with all its children.",
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class IdOptions:
    """The options that make a write safe to repeat, and that limit how long it is valid."""

    given_id: Annotated[
        str | None,
        typer.Option(
            "--id",
            metavar="TEXT",
            help="A UUID or any text, such as order-17. Repeating the command has no effect.",
        ),
    ] = None
    key: Annotated[
        str | None,
        typer.Option(
            "--key",
            metavar="TEXT",
            help="An idempotency key, which is unique only per account. Prefer --id.",
        ),
    ] = None
    valid_until: Annotated[
        str | None,
        typer.Option(
            "--valid-until", metavar="TIME", help="Decline the request from this RFC 3339 time on."
        ),
    ] = None

    @property
    def source(self) -> IdSource:
        """The text id or the key, as the user has typed it."""
        return IdSource.of(self.given_id, self.key)

    def arguments(self) -> dict[str, Any]:
        """Return the keyword arguments for the client. Raises CommandError."""
        if self.given_id is not None:
            parse_id(self.given_id, "--id")
        return {"id": self.given_id, "key": self.key, "valid_until": self.valid_until}


@dataclass(frozen=True, slots=True, kw_only=True)
class PastOptions:
    """The options that select a past state."""

    at: Annotated[
        str | None,
        typer.Option("--at", metavar="DAY", help="As of the end of this day, or an RFC 3339 time."),
    ] = None
    at_index: Annotated[
        int | None, typer.Option("--at-index", metavar="N", min=0, help="As of this block.")
    ] = None
    by: ByOption = None

    @property
    def basis(self) -> Literal["date", "time"]:
        """Whether `--at` is a booking date or a recording time."""
        return basis_for(self.by, self.at, default="date")

    async def account(self, ledger: LedgerClient, name: str) -> Account:
        """Read the selected state of an account."""
        return await ledger.account(name, at=self.at, at_index=self.at_index, by=self.basis)


def proof_basis(
    by: Literal["date", "time"] | None, *ends: str | None, short: bool | None
) -> Literal["date", "time"]:
    """Like `basis_for`. Without a period the balances agree, and `time` discloses no more."""
    if short is not None and basis_for(by, *ends, default="date") == "time":
        detail = "--short and --whole-history select by booking date. Specify days without times"
        raise CommandError(f"{detail}, and omit --by time", ExitCode.USAGE)
    return basis_for(by, *ends, default="time" if short is None else "date")


@account_app.command("open", cls=NamesCommand)
@with_options(timeout=30.0)
def open_account(  # noqa: PLR0913 - the command's options
    account: AccountArgument,
    *,
    currency: Annotated[
        str, typer.Option(metavar="CODE", help="A currency such as EUR, or another asset.")
    ],
    floor: Annotated[str, typer.Option(metavar="AMOUNT|none", help=_FLOOR_HELP)] = "0",
    ceiling: CeilingOption = None,
    decimals: Annotated[
        int | None,
        typer.Option(metavar="N", help="The number of decimals. (default: that of ISO 4217)"),
    ] = None,
    keys: KeysOption = None,
    threshold: ThresholdOption = None,
    metadata: MetadataOption = None,
    ids: IdOptions,
    nodes: WriteOptions,
) -> None:
    """Open an account. Opening it again with the same definition changes nothing.

    Example: `bitnexus account open bank --currency EUR --floor none`
    """
    terms = _limits(floor=floor, ceiling=ceiling) | {"currency": currency, "decimals": decimals}
    terms |= {"keys": _keys_of(keys), "threshold": threshold, "metadata": metadata_of(metadata)}
    _change("open_account", account, ids, nodes, **terms)


@account_app.command("show", cls=NamesCommand)
@with_options()
def show_account(account: AccountArgument, *, past: PastOptions, nodes: ClientOptions) -> None:
    """Show an account's balance, held amount, limits, version, metadata and keys."""
    found = nodes.call(lambda ledger: past.account(ledger, account))
    if nodes.as_json:
        write_json(found)
        return
    print_fields(
        [
            ("account", found.account),
            ("status", _status(found)),
            ("currency", found.currency),
            ("decimals", str(found.decimals)),
            ("balance", f"{found.balance:f}"),
            ("held", f"{found.held:f}"),
            ("available", f"{found.available:f}"),
            ("floor", _floor_text(found.floor)),
            *[("ceiling", _floor_text(found.ceiling))] * (found.ceiling is not None),
            ("version", str(found.version)),
            *[("metadata", one_line(found.metadata))] * (found.metadata is not None),
            *[("signatures", _keys_text(found))] * bool(found.keys),
            *(("key", key) for key in found.keys),
        ]
    )


@account_app.command("list", cls=NamesCommand)
@with_options(timeout=30.0)
def list_accounts(
    prefix: Annotated[str, typer.Argument(help="List only accounts with this prefix.")] = "",
    *,
    match: MatchOption = None,
    min_balance: Annotated[
        str | None, typer.Option(metavar="AMOUNT", help="Only accounts with at least this balance.")
    ] = None,
    max_balance: Annotated[
        str | None, typer.Option(metavar="AMOUNT", help="Only accounts with at most this balance.")
    ] = None,
    metadata: Annotated[
        str | None,
        typer.Option(
            "--metadata",
            metavar="JSON",
            help="Only accounts whose metadata has all values of this JSON object.",
        ),
    ] = None,
    nodes: ClientOptions,
) -> None:
    """List the accounts by name. --json prints one object per line.

    Example: `bitnexus account list customers: --max-balance -0.01`
    """
    filters: dict[str, Any] = {
        "match": match,
        "min_balance": min_balance,
        "max_balance": max_balance,
        "metadata": metadata_of(metadata),
    }
    if metadata is not None and not isinstance(filters["metadata"], dict):
        detail = '--metadata must be a JSON object, such as {"tier": "gold"}'
        raise CommandError(detail, ExitCode.USAGE)
    headers = ("account", "currency", "balance", "held", "available", "floor", "status")
    table = TextTable(headers, right="balance held available floor")

    async def work(ledger: LedgerClient) -> bool:
        accounts = ledger.accounts(prefix, **filters, page_size=MAX_PAGE)
        has_rows = False
        if nodes.as_json:
            async for one in accounts:
                write_json(one)
        else:
            async for lines in table.stream(_account_row(one) async for one in accounts):
                print_lines(lines)
                has_rows = True
        return has_rows

    if not nodes.call(work) and not nodes.as_json:
        print_line(f"there are no {'matching ' * any([prefix, *filters.values()])}accounts")


@account_app.command("update", cls=NamesCommand)
@with_options(timeout=30.0)
def update_account(
    account: AccountArgument,
    *,
    floor: Annotated[str | None, typer.Option(metavar="AMOUNT|none", help=_FLOOR_HELP)] = None,
    ceiling: CeilingOption = None,
    frozen: Annotated[
        Literal["debits", "all", "none"] | None,
        typer.Option(help="Stop new debits, stop credits and captures too, or unfreeze."),
    ] = None,
    keys: KeysOption = None,
    threshold: ThresholdOption = None,
    metadata: MetadataOption = None,
    ids: IdOptions,
    nodes: WriteOptions,
) -> None:
    """Change an account's floor, ceiling, freeze or metadata, or replace all of its keys."""
    terms = _limits(floor=floor, ceiling=ceiling, frozen=frozen)
    if not terms and not keys and (threshold, metadata) == (None, None):
        detail = "specify --floor, --ceiling, --frozen, --keys or --metadata"
        raise CommandError(detail, ExitCode.USAGE)
    terms |= {"keys": _keys_of(keys), "threshold": threshold, "metadata": metadata_of(metadata)}
    _change("update_account", account, ids, nodes, **terms)


@account_app.command("close", cls=NamesCommand)
@with_options(timeout=30.0)
def close_account(account: AccountArgument, *, ids: IdOptions, nodes: WriteOptions) -> None:
    """Close an account. Its balance and its held amount must be zero."""
    _change("update_account", account, ids, nodes, closed=True)


@account_app.command("reopen", cls=NamesCommand)
@with_options(timeout=30.0)
def reopen_account(account: AccountArgument, *, ids: IdOptions, nodes: WriteOptions) -> None:
    """Reopen a closed account."""
    _change("update_account", account, ids, nodes, closed=False)


@with_options()
def balance(
    account: AccountArgument,
    *,
    past: PastOptions,
    proof: ProofOption = None,
    short: ShortOption = None,
    trust: TrustOptions,
    nodes: ClientOptions,
) -> None:
    """Show an account's balance, now or in the past.

    With --proof, the default is --by time.
    """
    known, policy = read_trust(trust, proof, short=short)
    if proof is not None:
        by = past.by if short is None else proof_basis(past.by, past.at, short=short)

        async def fetch(ledger: LedgerClient, out: BinaryIO, _: OnEntry) -> ProvedStatement:
            proved = await ledger.balance_proof(
                account,
                at=past.at,
                at_index=past.at_index,
                by=by,
                short=short,
                cluster_id=known,
                policy=policy,
            )
            out.write(proved.document)
            return proved

        save_proof(fetch, proof, nodes, known)
        return
    found = nodes.call(lambda ledger: past.account(ledger, account))
    print_result(found, _balance_text(found), as_json=nodes.as_json)
    if found.keys and not nodes.as_json:
        print_note(f"{_keys_text(found)}, which `bitnexus account show` lists")


def read_trust(
    trust: TrustOptions, proof: Path | None, *, short: bool | None
) -> tuple[bytes | None, Policy | None]:
    """Return the cluster id and the policy for `--proof`. Raises CommandError."""
    if proof is None and (short is not None or trust != TrustOptions()):
        options = "--short, --whole-history, --cluster-id, --genesis, --majority and --policy"
        raise CommandError(f"{options} need --proof", ExitCode.USAGE)
    return trust.read()


def save_proof(
    fetch: Callable[[LedgerClient, BinaryIO, OnEntry], Coroutine[None, None, ProvedStatement]],
    file: Path,
    nodes: ClientOptions,
    known: bytes | None,
) -> None:
    """Stream the proof of a statement or a balance to a new file, and print what it proves."""

    def save(on_entry: OnEntry) -> ProvedStatement:
        with naming(file, code=ExitCode.FAILED), open_scratch_file() as unverified:
            proved = nodes.call(lambda ledger: fetch(ledger, unverified, on_entry), trusted=known)
            unverified.seek(0)
            with new_file(file) as out:
                out.writelines(unverified)
        return proved

    report_statement(save, is_known=known is not None, as_json=nodes.as_json)
    if not nodes.as_json:
        print_line(f"Saved to {file}. `bitnexus proof verify` checks that file offline.")


def _change(
    method: str, account: str, ids: IdOptions, nodes: WriteOptions, **terms: object
) -> None:
    current: Account = nodes.write(method, account, **ids.arguments(), **terms)
    print_change(current, nodes, ids.source)
    if method == "update_account" and (names := _differing_terms(current, terms)):
        warn(
            f"this request was recorded, but a later update has changed {', '.join(names)}. "
            "To apply the request again, use a new --id or --key"
        )


def _differing_terms(account: Account, terms: dict[str, Any]) -> list[str]:
    """Return the terms of an update that an account does not have, as after a replay."""
    wanted: dict[str, object] = {n: terms[n] for n in ("frozen", "closed") if n in terms}
    wanted |= {n: terms[n] and Decimal(terms[n]) for n in ("floor", "ceiling") if n in terms}
    wanted |= {name: terms[name] for name in ("threshold", "metadata") if terms.get(name)}
    names = [name for name, value in wanted.items() if getattr(account, name) != value]
    if terms.get("keys") is not None and set(map(str.lower, terms["keys"])) != set(account.keys):
        names.append("keys")
    return [f"`{name}`" for name in names]


def metadata_of(text: str | None) -> object:
    """Parse `--metadata`. Raises CommandError."""
    return None if text is None else read_json_option(text, "--metadata")


def print_change(account: Account, nodes: ClientOptions, source: IdSource) -> None:
    """Print an account that was opened or changed."""
    text = f"balance {_balance_text(account)}, floor {_floor_text(account.floor)}"
    text += f", ceiling {_floor_text(account.ceiling)}" * (account.ceiling is not None)
    text += f", {_keys_text(account)}" * bool(account.keys)
    text += typed_suffix(source)
    print_result(account, f"{account.account} is {_status(account)}: {text}", as_json=nodes.as_json)


def _keys_text(account: Account) -> str:
    return f"debits need {account.threshold} of {counted(len(account.keys), 'key')}"


def _keys_of(given: list[str] | None) -> list[str] | None:
    if not given:
        return None
    if given == ["none"]:
        return []
    return [key_or_file(key.strip(), "--keys") for text in given for key in text.split(",")]


def _account_row(one: Account) -> tuple[str, ...]:
    amounts = (f"{one.balance:f}", f"{one.held:f}", f"{one.available:f}", _floor_text(one.floor))
    return (one.account, one.currency, *amounts, _status(one))


def _balance_text(account: Account) -> str:
    text = f"{account.balance:f} {account.currency}"
    if account.held:
        text += f" ({account.held:f} held, {account.available:f} available)"
    return text


def _status(account: Account) -> str:
    frozen = {"debits": "frozen for debits", "all": "frozen"}
    return "closed" if account.closed else frozen.get(account.frozen or "", "open")


def _limits(**given: str | None) -> dict[str, object]:
    """Return the options that are set, with None for "none"."""
    return {
        name: None if text.lower() == _NO_FLOOR else text
        for name, text in given.items()
        if text is not None
    }


def _floor_text(floor: Decimal | None) -> str:
    return _NO_FLOOR if floor is None else f"{floor:f}"
