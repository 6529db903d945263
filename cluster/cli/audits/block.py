"""`bitnexus block`: shows a committed block."""

import re
from typing import Annotated, Final

import msgspec
import typer

from bitnexus.cluster.cli.ledger_values import status_text
from bitnexus.cluster.cli.node_options import ClientOptions, node_urls, with_options
from bitnexus.cluster.errors import NO_INDEX, CommandError, ExitCode
from bitnexus.cluster.output import (
    counted,
    one_line,
    print_fields,
    print_line,
    print_table,
    write_json,
)
lazy from bitnexus.node.protocol.shapes import BlockDetail

_LATEST: Final = "latest"
_SHOWN_OF_BLOCK: Final = (
    *("index", "hash", "previous_hash", "transactions_root", "history_root", "term", "time"),
    *("sealer", "nonce", "signature", "cluster_id", "version", "size", "transactions"),
)
_HASH: Final = re.compile("[0-9a-fA-F]{64}")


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


def _parse_index(text: str) -> int | str:
    if text == _LATEST or _HASH.fullmatch(text):
        return text
    if not (text.isascii() and text.isdigit()):
        raise CommandError(f"{text!r} {NO_INDEX}", ExitCode.USAGE)
    return int(text)
