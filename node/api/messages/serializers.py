"""Converts the node's internal objects to the JSON structs of the API.

The text of hashes and times is cached, because all transactions of a block share these values.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, Literal, NamedTuple

import msgspec
from msgspec import UNSET

from bitnexus.consensus.accounts.operations import LockPeriod
from bitnexus.consensus.accounts.results import count_plain
from bitnexus.consensus.block import MAX_BLOCK_TRANSACTIONS, Block, Header, decode_transaction
from bitnexus.consensus.decisions import is_decision
from bitnexus.consensus.membership.members import Member
from bitnexus.node import VERSION
from bitnexus.node.books.account_views import (
    Recorded,
    Scope,
    account_view,
    author_shown,
    lock_view,
    signers_of,
    transfer_view,
)
from bitnexus.node.books.read_budget import encoded
from bitnexus.node.protocol import shapes
from bitnexus.node.protocol.input.times import time_text as time_text  # noqa: PLC0414 - exported here
from bitnexus.node.protocol.input.uuid7 import uuid_text, uuid_texts
from bitnexus.node.protocol.outcomes import (
    ClusterStatus,
    HealthSummary,
    HistoryRow,
    MemberHealth,
    MemberStatus,
    NodeReceipt,
    ReceiptStatus,
)
from bitnexus.node.protocol.receipts import receipt_shape
lazy from bitnexus.node.runtime.membership.administration import CommittedChange

_POSITION_TEXTS: Final = tuple(map(str, range(MAX_BLOCK_TRANSACTIONS)))
_PAYLOAD_DECODER: Final = msgspec.msgpack.Decoder(Any)


@lru_cache(maxsize=1024)
def hash_text(raw: bytes) -> str:
    """Return a hash in hex."""
    return raw.hex()


def receipt_bodies(receipts: Sequence[NodeReceipt]) -> list[bytes]:
    """Encode each receipt as its own response body, in the format of `shapes.Receipt`."""
    return "".join(_receipt_parts(receipts, after="\n")).encode("ascii").splitlines()


def receipts_body(receipts: Sequence[NodeReceipt]) -> bytes:
    """Encode a batch's receipts as one response body, in the format of `shapes.BatchAnswer`."""
    parts = ['{"receipts":[', *_receipt_parts(receipts, after=",")]
    parts[-1] = parts[-1].removesuffix(",") + "]}"
    return "".join(parts).encode("ascii")


def _receipt_parts(receipts: Sequence[NodeReceipt], *, after: str) -> list[str]:
    """Return JSON fragments for receipts, reusing the fields that a block's receipts share."""
    parts: list[str] = []
    for block_hash, group in groupby(receipts, attrgetter("block_hash")):
        run = list(group)
        middle = f'","index":{run[0].index},"position":'
        time = time_text(run[0].timestamp_us)
        end = f',"block_hash":"{hash_text(block_hash)}","timestamp":"{time}"}}{after}'
        own = ['{"id":"', "", middle, "", end] * len(run)
        own[1::5] = uuid_texts([receipt.id for receipt in run])
        own[3::5] = [_POSITION_TEXTS[receipt.position] for receipt in run]
        parts += own
    return parts


def lookup_shape(status: ReceiptStatus) -> shapes.ReceiptLookup:
    """Convert a transaction's status to its JSON struct."""
    receipt = UNSET if status.receipt is None else receipt_shape(status.receipt)
    return shapes.ReceiptLookup(status=_state_text(status), receipt=receipt)


def history_item(row: HistoryRow, *, with_author: bool = False) -> shapes.HistoryItem:
    """Convert a row of a user's history to its JSON struct."""
    transaction = decode_transaction(row.transaction)
    return shapes.HistoryItem(
        id=uuid_text(transaction.id),
        user_id=transaction.user_id,
        kind=transaction.kind,
        payload=_PAYLOAD_DECODER.decode(transaction.payload),
        index=row.place.index,
        position=row.place.position,
        timestamp=time_text(row.timestamp_us),
        signers=row.signers,
        author=row.author if with_author else None,
    )


def block_summary(block: Block) -> shapes.BlockSummary:
    """Convert a block to its JSON struct, without transactions."""
    return shapes.BlockSummary(**_header_members(block))


def block_detail(block: Block, items: Iterable[BlockItem] | None = None) -> shapes.BlockDetail:
    """Convert a block to its JSON struct. Pass `items` if they are already converted."""
    if items is None:
        items = (block_item(block, position) for position in range(len(block.transactions)))
    lists: dict[str, Any] = {"transactions": []}
    for field, value in items:
        if field:
            lists.setdefault(field, []).append(value)
    return shapes.BlockDetail(**_header_members(block), **lists)


def verifiable_block(block: Block, items: Iterable[BlockItem] | None = None) -> shapes.BlockDetail:
    """Return `block_detail` with the stored decisions, from which the block can be rebuilt."""
    stored = block.transactions[count_plain(block.transactions) :]
    return msgspec.structs.replace(block_detail(block, items), stored_decisions=stored)


class BlockItem(NamedTuple):
    """A transaction as a block shows it, and the name of the list that holds it.

    `field` is empty for an operation that changed nothing and is not a transfer.
    """

    field: str
    value: msgspec.Struct | msgspec.Raw | None

    def as_json(self) -> BlockItem:
        """Return this item with its value encoded."""
        return BlockItem(self.field, encoded(self.value))


def block_item(block: Block, position: int) -> BlockItem:
    """Convert one of a block's transactions."""
    raw = block.transactions[position]
    if not is_decision(raw):
        return BlockItem("transactions", recorded_transaction(raw))
    return decision_item(Recorded.at(block, position), scope=None)


def decision_item(recorded: Recorded, scope: Scope) -> BlockItem:
    """Convert a decision. A transfer shows only the balances in `scope`."""
    decision, author = recorded.decision, author_shown(recorded.decision, scope)
    if decision.status is not None:
        return BlockItem("transfers", transfer_view(recorded, scope, None, str))
    if (record := decision.record) is not None:
        return BlockItem("transactions", recorded_transaction(record, signers_of(decision), author))
    for state in decision.accounts:
        source = recorded.metadata_source or decision
        account = account_view(state, recorded.receipt.index, source)
        return BlockItem("accounts", msgspec.structs.replace(account, author=author or UNSET))
    if isinstance(decision.operation.terms, LockPeriod) and decision.reason is None:
        return BlockItem("locks", lock_view(recorded, scope))
    return BlockItem("", None)


def recorded_transaction(
    raw: bytes, signers: Sequence[str] = (), author: str | None = None
) -> shapes.RecordedTransaction:
    """Convert a transaction's canonical bytes to its JSON struct."""
    transaction = decode_transaction(raw)
    return shapes.RecordedTransaction(
        id=uuid_text(transaction.id),
        user_id=transaction.user_id,
        kind=transaction.kind,
        payload=_PAYLOAD_DECODER.decode(transaction.payload),
        signers=tuple(signers),
        author=author,
    )


def cluster_shape(status: ClusterStatus, *, with_settings: bool = False) -> shapes.Cluster:
    """Convert the cluster status to its JSON struct, optionally with the members' settings."""
    fields = _fields(status)
    fields |= {
        "cluster_id": status.cluster_id.hex(),
        "incarnation": status.incarnation.hex(),
        "members": [_member(member, with_settings=with_settings) for member in status.members],
        "alarms": list(status.alarms),
        "recovery_key": None if status.recovery_key is None else status.recovery_key.hex(),
        "checkpoint": _copy(status.checkpoint, shapes.Checkpoint),
        "date_indexed_index": status.date_indexed_index,
        "backup": _copy(status.backup, shapes.Backup),
        "bulk_copy": _copy(status.bulk_copy, shapes.JobProgress),
        "audit": _copy(status.audit, shapes.JobProgress),
        "verdict": _verdict(status.verdict),
        "transactions_per_second": list(status.transactions_per_second),
        "write_nodes": list(status.write_nodes),
    }
    return shapes.Cluster(**fields, version=VERSION)


def _fields(status: ClusterStatus | MemberHealth) -> dict[str, Any]:
    """Unlike `asdict`, copy nothing, because every client that writes polls the status."""
    return {field.name: getattr(status, field.name) for field in dataclasses.fields(status)}


def _verdict(verdict: HealthSummary | None) -> shapes.Verdict | None:
    return None if verdict is None else shapes.Verdict(state=verdict.state, text=verdict.text)


def _copy(status: Any, shape: type[msgspec.Struct]) -> msgspec.Struct | None:  # noqa: ANN401 - any dataclass
    return None if status is None else shape(**dataclasses.asdict(status))


def members_shape(status: ClusterStatus) -> shapes.MemberList:
    """Convert the members in the cluster status to their JSON struct."""
    members = [_member(member) for member in status.members]
    return shapes.MemberList(node=status.node, leader=status.leader, members=members)


def change_shape(made: CommittedChange, status: ClusterStatus) -> shapes.MembersChanged:
    """Convert a committed membership change to its JSON struct.

    The member list is the result of this change, even if later changes exist. The leader and the
    match indexes are current.
    """
    known = {seen.member.public_key: seen.match_index for seen in status.members}
    members = [
        _member(
            MemberStatus(member, _role(member, made, status.leader), known.get(member.public_key))
        )
        for member in made.membership.members
    ]
    return shapes.MembersChanged(
        index=made.index, block_hash=made.block_hash.hex(), members=members
    )


def _role(member: Member, made: CommittedChange, leader: str | None) -> str:
    if member.public_key in made.membership.learners:
        return "learner"
    return "leader" if member.name == leader else "follower"


def _state_text(status: ReceiptStatus) -> Literal["committed", "pending", "unknown"]:
    assert (status.receipt is not None) == (status.state == "committed")
    return status.state.value


def _header_members(block: Block) -> dict[str, Any]:
    """Return the JSON fields of a block, except its transactions."""
    members: dict[str, Any] = {}
    for name in Header.__struct_fields__:
        value = getattr(block.header, name)
        members[name] = hash_text(value) if isinstance(value, bytes) else value
    return {
        **members,
        "nonce_text": str(block.header.nonce),
        "timestamp": time_text(block.timestamp_us),
        "hash": hash_text(block.hash),
        "signature": block.signature.hex(),
        "size_bytes": block.size_bytes,
    }


def _member(status: MemberStatus, *, with_settings: bool = False) -> shapes.MemberState:
    health = {} if status.health is None else _fields(status.health)
    if not with_settings:
        health.pop("settings", None)
    if status.role != "learner":
        health.pop("read_replica", None)  # the setting has no effect after a promotion
    return shapes.MemberState(
        name=status.member.name,
        public_key=status.member.public_key.hex(),
        role=status.role,
        peer=status.member.peer,
        http=status.member.http,
        match_index=UNSET if status.match_index is None else status.match_index,
        **health,
    )
