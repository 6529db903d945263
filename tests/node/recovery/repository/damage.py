"""Damaged objects and a conflicting chain, which a backup repository must detect."""

import msgspec

from bitnexus.consensus.block import assemble_block
from bitnexus.node.recovery.repository.repository import zstd
from tests.node.archive_stage import bytes_of
from tests.storage.membership_chain import MembershipChain


def other_branch(length):
    """Return a chain that equals the `member_chain` fixture up to block 20."""
    branch = MembershipChain(3)
    for index in range(1, length + 1):
        branch.record(term=1 if index <= 20 else 2)
    return branch


def packed(blocks):
    return zstd.compress(msgspec.msgpack.encode(bytes_of(blocks)))


def forged(blocks):
    return [
        assemble_block(blocks[0].header, blocks[0].signature, blocks[1].transactions),
        *blocks[1:],
    ]


DAMAGE = {
    "missing": lambda _content, _blocks: None,
    "empty": lambda _content, _blocks: b"",
    "truncated": lambda content, _blocks: content[:-1],
    "flipped": lambda content, _blocks: content[:90] + bytes([content[90] ^ 1]) + content[91:],
    "too large": lambda _content, _blocks: zstd.compress(bytes(64 << 20)),
    "no blocks": lambda _content, _blocks: packed([]),
    "misplaced": lambda _content, blocks: packed(blocks[1:]),
    "forged": lambda _content, blocks: packed(forged(blocks)),
}
