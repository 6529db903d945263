"""`bitnexus submit`, `transactions`, `transaction`, `receipt` and `block`."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final
from uuid import UUID

import msgspec
import typer
from msgspec import UNSET

from bitnexus.cluster.cli.node_options import ClientOptions, FilterOptions, node_urls, with_options
from bitnexus.cluster.cli.records.submit_options import ImportRequest, file_option
from bitnexus.cluster.cli.write_options import WriteOptions
from bitnexus.cluster.output import (
    TextTable,
    counted,
    one_line,
    print_fields,
    print_line,
    print_lines,
    print_note,
    print_result,
    print_table,
    write_json,
)
from bitnexus.consensus.payload import DECODE_ERRORS, InvalidTransactionError, encode_payload
from bitnexus.node.client.errors import NotFoundError
from bitnexus.node.process.errors import NO_INDEX, CommandError, ExitCode
from bitnexus.node.protocol.input.identifiers import IdSource, id_to_uuid, warn_if_ambiguous
from bitnexus.node.protocol.input.uuid7 import KEY_ADVICE, new_transaction_ids

if TYPE_CHECKING:
    from bitnexus.node.client.http_calls import Consistency
    from bitnexus.node.client.ledger import LedgerClient
    from bitnexus.node.protocol.account_types import Transfer
    from bitnexus.node.protocol.shapes import BlockDetail, HistoryItem, Receipt

MAX_PAGE: Final = 1_000
_LATEST: Final = "latest"
_SHOWN_OF_BLOCK: Final = (
    *("index", "hash", "previous_hash", "transactions_root", "history_root", "term", "time"),
    *("sealer", "nonce", "signature", "cluster_id", "version", "size", "transactions"),
)
_HASH: Final = re.compile("[0-9a-fA-F]{64}")

NewIdOption = Annotated[
    str | None,
    typer.Option(
        "--id",
        metavar="UUID",
        help="The transaction id. Reuse it to retry safely. (default: a new id)",
    ),
]
KeyOption = Annotated[
    str | None,
    typer.Option(
        "--key",
        metavar="TEXT",
        help="An idempotency key, such as login-17. The id is derived from the user and the key.",
    ),
]
LocalOption = Annotated[
    bool,
    typer.Option("--local", help="Read the node's local state. Needs no leader, but may be stale."),
]
IfLastOption = Annotated[
    str | None,
    typer.Option(
        metavar="UUID|none",
        help="Record only if the user's newest record has this id. none: only if there is none.",
    ),
]


@with_options(timeout=30.0)
def submit(
    *,
    user: Annotated[
        str | None,
        typer.Option(help="The user id. For a table: a column name, or =TEXT for all rows."),
    ] = None,
    kind: Annotated[
        str | None,
        typer.Option(help="The kind, such as login. For a table: a column name, or =TEXT."),
    ] = None,
    payload: Annotated[
        str | None, typer.Option(metavar="JSON", help="The payload: any JSON value.")
    ] = None,
    transaction_id: NewIdOption = None,
    key: KeyOption = None,
    if_last: IfLastOption = None,
    file: Annotated[
        Path | None,
        file_option(
            metavar="FILE",
            help="Import a file, or standard input if FILE is -. Accepts CSV, TSV, a workbook, or "
            "JSON with user_id, kind, payload and an optional id.",
        ),
    ] = None,
    request: ImportRequest,
    nodes: WriteOptions,
) -> None:
    """Submit a plain record, such as a login, or a file of records.

    A plain record moves no money. To move money, use `bitnexus transfer` or `bitnexus import`.

    If a file has an invalid line, nothing is recorded. Run the same command again to resume an
    interrupted import. --json prints the receipt, or one object per transaction in file order.

    --node also accepts a client port, as tcp://HOST:PORT?key=PUBLIC_KEY.
    """
    node_urls(nodes.node, may_be_ports=True)  # report an invalid URL first
    if file is not None:
        if (payload, transaction_id, key, if_last, nodes.prepare) != (None,) * 5:
            detail = "--file cannot be combined with --if-last, --key, --prepare, --payload or --id"
            raise CommandError(detail, ExitCode.USAGE)
        from bitnexus.cluster.cli.records.submit import submit_file

        submit_file(nodes, file, request, user=user, kind=kind)
        return
    if user is None or kind is None or payload is None:
        raise CommandError("specify --user, --kind and --payload, or --file", ExitCode.USAGE)
    if any(value for name, value in asdict(request).items() if name != "in_flight"):
        raise CommandError("import options require --file", ExitCode.USAGE)
    record = {"user_id": user, "kind": kind, "key": key, **_ids(transaction_id, if_last)}
    record["payload"] = read_json_option(payload, "--payload")
    print_receipt(nodes.write("record_transaction", **record), nodes)


def print_receipt(receipt: Receipt, nodes: ClientOptions) -> None:
    """Print the receipt of a new record."""
    text = f"recorded {receipt.id}  {_place_text(receipt)}  {receipt.timestamp}"
    print_result(receipt, text, as_json=nodes.as_json)


def _ids(transaction_id: str | None, if_last: str | None) -> dict[str, Any]:
    """Parse `--id` and `--if-last` into keyword arguments for the client."""
    ids = {
        "transaction_id": None if transaction_id is None else _parse_uuid(transaction_id, "--id")
    }
    if if_last is not None:
        ids["if_last"] = None if if_last.lower() == "none" else _parse_uuid(if_last, "--if-last")
    return ids


@with_options()
def transactions(
    user: Annotated[str, typer.Argument(help="The user id.")],
    *,
    limit: Annotated[
        int, typer.Option(metavar="N", min=1, help="The maximum number to show.")
    ] = 20,
    show_all: Annotated[bool, typer.Option("--all", help="Show all transactions.")] = False,
    after: Annotated[
        str | None,
        typer.Option(metavar="CURSOR", help="Continue from the cursor of an earlier page."),
    ] = None,
    oldest_first: Annotated[
        bool, typer.Option("--oldest-first", help="Show the oldest transactions first.")
    ] = False,
    selected: FilterOptions,
    local: LocalOption = False,
    nodes: ClientOptions,
) -> None:
    """Show the plain records of a user, newest first."""
    wanted = None if show_all else limit
    consistency: Consistency = "local" if local else "linearizable"
    table = TextTable(("time", "block", "kind", "id", "payload"), right="block")
    items: list[HistoryItem] = []  # --json prints a single document

    async def work(ledger: LedgerClient) -> None:
        shown, following = 0, after
        while True:
            page = await ledger.history_page(
                user,
                limit=MAX_PAGE if wanted is None else min(wanted - shown, MAX_PAGE),
                after=following,
                order="asc" if oldest_first else "desc",
                consistency=consistency,
                since=selected.first,
                until=selected.last,
                kind=selected.kind,
            )
            if nodes.as_json:
                items.extend(page.transactions)
            elif page.transactions:
                print_lines(table.lines(map(_history_row, page.transactions)))
            shown += len(page.transactions)
            following = page.next
            if following is None or shown == wanted:
                break
        if nodes.as_json:
            write_json(msgspec.structs.replace(page, transactions=items))
        elif not shown:
            such = "matching " if after else selected.such
            print_line(f"{user} has no {such}plain records")
        elif following is not None:
            print_line(f"to see more, pass --limit, --all or --after {following}")
        await point_to_statement(ledger, user, consistency)

    nodes.call(work)


async def has_account(ledger: LedgerClient, name: str, consistency: Consistency) -> bool:
    """Return whether an account has this name. Nodes of version 0.2 have no accounts."""
    try:
        await ledger.account(name, consistency=consistency)
    except NotFoundError:
        return False
    return True


async def point_to_statement(ledger: LedgerClient, name: str, consistency: Consistency) -> None:
    """Print a note if `name` is an account, whose transfers are not among the plain records."""
    if await has_account(ledger, name, consistency):
        command = f"bitnexus statement --account {'-- ' * name.startswith('-')}{shlex.quote(name)}"
        print_note(f"{name} is also an account. To list its transfers, run: {command}")


def _history_row(item: HistoryItem) -> tuple[str, ...]:
    place = f"{item.index}/{item.position}"
    return (item.timestamp, place, item.kind, item.id, one_line(item.payload))


@with_options()
def transaction(
    transaction_id: Annotated[
        str | None, typer.Argument(metavar="[ID]", help="The transaction's id.")
    ] = None,
    *,
    user: Annotated[str | None, typer.Option(help="The user who recorded it with --key.")] = None,
    key: KeyOption = None,
    nodes: ClientOptions,
) -> None:
    """Show one committed transaction, by its id or by --user and --key."""
    if (user, key).count(None) != (0 if transaction_id is None else 2):
        raise CommandError("specify either an ID, or --user and --key", ExitCode.USAGE)
    identifier = None if transaction_id is None else parse_id(transaction_id, "ID")
    item = nodes.call(lambda ledger: ledger.transaction(identifier, user_id=user, key=key))
    if nodes.as_json:
        write_json(item)
        return
    print_fields(
        [
            ("id", item.id),
            ("user", item.user_id),
            ("kind", item.kind),
            ("payload", one_line(item.payload)),
            ("place", _place_text(item)),
            ("time", item.timestamp),
            *([("author", item.author)] if item.author else []),
            *(("signed by", key) for key in item.signers),
        ]
    )


@with_options()
def receipt(
    transaction_id: Annotated[str, typer.Argument(metavar="ID", help="A transaction's id.")],
    *,
    nodes: ClientOptions,
) -> None:
    """Show whether a transaction is committed, and its position in the chain.

    For a decline, shows the reason and exits with code 29.

    --node also accepts a client port, as tcp://HOST:PORT?key=PUBLIC_KEY.
    """
    node_urls(nodes.node, may_be_ports=True)
    identifier = parse_id(transaction_id, "ID")
    lookup = nodes.call(lambda ledger: ledger.receipt(identifier), may_be_ports=True)
    if nodes.as_json:
        write_json(lookup)
    elif lookup.receipt is UNSET:
        print_line(f"{transaction_id} is {lookup.status}")
        if lookup.status == "unknown" and IdSource.of(transaction_id, None).text:
            print_note(
                "To find a plain record by its key, run: bitnexus transaction --user USER --key KEY"
            )
    else:
        receipt = lookup.receipt
        print_fields(
            [
                ("id", receipt.id),
                ("status", lookup.status),
                ("place", _place_text(receipt)),
                ("hash", receipt.block_hash),
                ("time", receipt.timestamp),
            ]
        )
    codes = {"committed": ExitCode.OK, "pending": ExitCode.UNKNOWN_FATE}
    raise typer.Exit(codes.get(lookup.status, ExitCode.NOT_FOUND))


@with_options()
def block(
    index: Annotated[
        str,
        typer.Argument(
            metavar="N|HASH|latest", help="A block index (genesis is 0), a hash in hex, or latest."
        ),
    ],
    *,
    nodes: ClientOptions,
) -> None:
    """Show a committed block: its header, hash, signature, records, transfers and accounts."""
    node_urls(nodes.node)
    wanted = _parse_index(index)
    found = nodes.call(lambda ledger: ledger.block(wanted))
    if nodes.as_json:
        write_json(found)
        return
    values = {
        **msgspec.structs.asdict(found),
        "time": found.timestamp,
        "size": counted(found.size_bytes, "byte"),
        "transactions": found.transaction_count,
    }
    print_fields([(name.replace("_", " "), str(values[name])) for name in _SHOWN_OF_BLOCK])
    _print_contents(found)


def _print_contents(found: BlockDetail) -> None:
    """Print a table for each of a block's records, transfers and changed accounts."""
    # In a block with decisions, the list does not show the position of a conditional record.
    is_whole = len(found.transactions) == found.transaction_count
    records = [
        (str(position) if is_whole else "", one.user_id, one.kind, one.id, one_line(one.payload))
        for position, one in enumerate(found.transactions)
    ]
    transfers = [
        (
            *(str(one.position), one.kind, status_text(one), one.id),
            ", ".join(f"{p.account} {p.amount:f} {p.currency}" for p in one.postings),
        )
        for one in found.transfers
    ]
    accounts = [
        (
            *(one.account, one.currency, str(one.version)),
            *(
                "none" if one.floor is None else f"{one.floor:f}",
                "closed" if one.closed else "open",
            ),
        )
        for one in found.accounts
    ]
    for headers, rows in (
        (("position", "user", "kind", "id", "payload"), records),
        (("position", "kind", "status", "id", "postings"), transfers),
        (("account", "currency", "version", "floor", "status"), accounts),
    ):
        if rows:
            print_line("")
            print_table(headers, rows, right="position version floor")


def status_text(transfer: Transfer) -> str:
    """Return a transfer's status, with the reason if it was declined."""
    reason = transfer.reason
    return transfer.status if reason is None else f"declined: {reason.replace('_', ' ')}"


def parse_id(text: str, what: str) -> UUID:
    """Parse a UUID or a text id. Raises CommandError."""
    warn_if_ambiguous(text)
    try:
        return id_to_uuid(text)
    except ValueError as error:
        raise CommandError(f"{what}: {error}", ExitCode.USAGE) from error


def _parse_uuid(text: str, what: str) -> UUID:
    warn_if_ambiguous(text)
    try:
        return UUID(text)
    except ValueError as error:
        advice = KEY_ADVICE.replace("`key`", "--key") if what == "--id" else "Use a receipt's id"
        raise CommandError(f"{what}: {text!r} is not a UUID. {advice}", ExitCode.USAGE) from error


def _parse_index(text: str) -> int | str:
    if text == _LATEST or _HASH.fullmatch(text):
        return text
    if not (text.isascii() and text.isdigit()):
        raise CommandError(f"{text!r} {NO_INDEX}", ExitCode.USAGE)
    return int(text)


def read_json_option(text: str, option: str) -> object:
    """Parse an option's value with the ledger's JSON rules. Raises CommandError."""
    raw = text.encode("utf-8", "surrogateescape")
    with suppress(InvalidTransactionError, OverflowError, *DECODE_ERRORS):
        value: object = msgspec.json.decode(raw)
        if msgspec.json.encode(value) == msgspec.json.format(raw, indent=-1):
            # The round trip is exact, so there are no duplicate keys and no lost digits.
            encode_payload(value)
            return value
    return _read_closely(raw, option)


def _read_closely(raw: bytes, option: str) -> object:
    """Parse a payload with the node's decoder, which gives precise errors but is slow to import."""
    import asyncio

    from bitnexus.node.api.transaction_decoder import read_submission
    from bitnexus.node.protocol.problem_kinds import ProblemError

    try:
        value: object = msgspec.json.decode(raw)
        probe = b'{"user_id": "u", "kind": "k", "payload": ' + raw + b"}"
        asyncio.run(read_submission(probe, new_transaction_ids))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise CommandError(f"{option}: is not JSON: {error}", ExitCode.REFUSED) from error
    except ProblemError as error:
        detail = error.problem.detail.replace("$.payload", "$", 1)
        raise CommandError(f"{option}: {detail}", ExitCode.REFUSED) from error
    return value


def _place_text(receipt: Receipt | HistoryItem) -> str:
    return f"block {receipt.index} position {receipt.position}"
