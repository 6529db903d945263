"""Parses, looks up and formats the values that the commands of several panels share."""

from contextlib import suppress
from typing import Final
from uuid import UUID
lazy import asyncio

import msgspec

from bitnexus.cluster.cli.node_options import ClientOptions
from bitnexus.cluster.errors import CommandError, ExitCode, exit_on
from bitnexus.cluster.output import print_result
from bitnexus.consensus.payload import DECODE_ERRORS, InvalidTransactionError, encode_payload
from bitnexus.node.client.errors import NotFoundError
from bitnexus.node.protocol.account_types import Transfer
from bitnexus.node.protocol.input.identifiers import IdSource, id_to_uuid, warn_if_ambiguous
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids
lazy from bitnexus.node.api.decoding.transaction_decoder import read_submission
lazy from bitnexus.node.client.calls.arguments import Consistency
lazy from bitnexus.node.client.ledger import LedgerClient
lazy from bitnexus.node.protocol.problem_kinds import ProblemError
lazy from bitnexus.node.protocol.shapes import HistoryItem, Receipt

MAX_PAGE: Final = 1_000


def parse_id(text: str, what: str) -> UUID:
    """Parse a UUID or a text id. Raises CommandError."""
    warn_if_ambiguous(text)
    with exit_on(ValueError, code=ExitCode.USAGE, prefix=f"{what}: "):
        return id_to_uuid(text)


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


async def has_account(ledger: LedgerClient, name: str, consistency: Consistency) -> bool:
    """Return whether an account has this name."""
    try:
        await ledger.account(name, consistency=consistency)
    except NotFoundError:
        return False
    return True


def status_text(transfer: Transfer) -> str:
    """Return a transfer's status, with the reason if it was declined, and any override."""
    reason = transfer.reason
    text = transfer.status if reason is None else f"declined: {reason.replace('_', ' ')}"
    return f"{text}, forced" if transfer.forced else text


def place_text(receipt: Receipt | HistoryItem) -> str:
    return f"block {receipt.index} position {receipt.position}"


def typed_fields(source: IdSource) -> list[tuple[str, str]]:
    """Return the label and the value of the text id or the key from which a UUID is derived."""
    fields = (("text id", source.text), ("key", source.key))
    return [(label, value) for label, value in fields if value is not None]


def typed_suffix(source: IdSource) -> str:
    """Return `typed_fields` for the end of a one-line result."""
    return "".join(f" ({label} {value})" for label, value in typed_fields(source))


def print_receipt(receipt: Receipt, nodes: ClientOptions, source: IdSource) -> None:
    """Print the receipt of a new record."""
    text = f"recorded {receipt.id}  {place_text(receipt)}  {receipt.timestamp}"
    text += typed_suffix(source)
    print_result(receipt, text, as_json=nodes.as_json)


def _read_closely(raw: bytes, option: str) -> object:
    """Parse a payload with the node's decoder, which gives precise errors but is slow to import."""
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
