"""Writes files for `submit --file`, and reads the ids that a fake node recorded from them."""

import json
from uuid import UUID

from bitnexus.consensus.block import decode_transaction


def line_of(number, **changes):
    """One line of a file: the transaction whose id and amount are a number."""
    document = {
        "id": str(UUID(int=number)),
        "user_id": "alice",
        "kind": "deposit",
        "payload": {"amount": number},
    }
    return json.dumps(document | changes)


def write_lines(folder, lines):
    file = folder / "lines.jsonl"
    file.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    return file


def recorded_ids(node):
    """The ids in a node's chain, genesis left out."""
    return [
        UUID(bytes=decode_transaction(raw).id).int
        for block in node.blocks[1:]
        for raw in block.transactions
    ]
