"""Verifies a committed chain in ranges, as an audit does, and offers it forged decisions."""

from collections.abc import Sequence
from random import Random
from typing import Final

from msgspec import msgpack

from bitnexus.cluster.checker.audits.grammar import Grammar, encode
from bitnexus.cluster.checker.bank_decoding import ACCEPTED, decode_recorded
from bitnexus.consensus.accounts.blocks import check_decisions
from bitnexus.consensus.accounts.checks import Books
from bitnexus.consensus.accounts.ranges import RangeBooks, check_client_signatures, records_fault
from bitnexus.consensus.accounts.signatures import signatures_of
from bitnexus.consensus.block import Block, InvalidBlockError, assemble_block
from bitnexus.consensus.decisions import SALT_BYTES, author_of, is_decision

RANGES: Final = 4
"""The mean number of ranges of a chain."""
FORGERIES: Final = 25
"""The mean number of forged blocks of a chain."""
SALT: Final = bytes(SALT_BYTES)
RECORD: Final = encode([bytes(16), "user", "note", None])


def audit_decisions(chain: Sequence[Block], random: Random) -> None:
    """Verify or adopt each block. A later block fails if the books have missed a change."""
    first = _EmptyBooks()
    books = RangeBooks(first, 1)
    chain_format = 1
    forger = _Forger(random)
    for block in chain:
        if random.random() < RANGES / len(chain):
            books = RangeBooks(books, chain_format)
        if random.random() < FORGERIES / len(chain):
            forger.check(block, books, chain_format, chain[0].hash)
        if block.header.version > 1 or random.getrandbits(1):
            books.check(block)
        else:
            books.adopt(block)
        chain_format = max(chain_format, block.header.version)
        first.add_records(block)


class _EmptyBooks:
    """The books before the first range. They only track each user's last record."""

    def __init__(self) -> None:
        self._records: dict[str, bytes] = {}
        self.last_record = self._records.get

    def add_records(self, block: Block) -> None:
        for fields in map(msgpack.decode, block.transactions):
            if len(fields) == 3:  # noqa: PLR2004 - a decision
                _, verdict, (request, *_) = fields
                operation = msgpack.decode(request[SALT_BYTES:])
                if verdict == ACCEPTED and operation[4][0] in {"condition", "record"}:
                    self._records[operation[1]] = operation[0]
            else:
                self._records[fields[1]] = fields[0]

    def _find_nothing(self, *_key: object) -> None:
        return None

    account = decision = status_change = locked_through = _find_nothing


class _Forger(Grammar):
    rejection = InvalidBlockError

    def check(self, block: Block, books: Books, chain_format: int, cluster_id: bytes) -> None:
        """Check a committed block in which one transaction is changed, or one is added."""
        self.begin()
        transactions = list(block.transactions)
        if transactions and is_decision(transactions[-1]):
            positions = [n for n, raw in enumerate(transactions) if is_decision(raw)]
            position = self.random.choice(positions)
            transactions[position] = self._decision(transactions[position], chain_format)
            transactions += self.pick("after the decisions", ([],), ([RECORD],))
            chain_format = self.pick("chain format", (chain_format,), (1,))
        record = RECORD.replace(b"\0", b"\1")
        unframed = (record[:19], b"\x92" + record[1:], b"\x95" + record[1:] + b"\0")
        transactions[:0] = [record, self.pick("record", (record,), unframed)]
        forged = assemble_block(block.header, block.signature, transactions)

        def verify() -> bool:
            check_decisions(forged, books, chain_format=chain_format)
            check_client_signatures(cluster_id, forged)
            return True

        if self.expect(f"a copy of block {block.index}", verify) and block.index:
            invalid = (record + b"\0", encode([bytes(16), "cluster", "genesis", None]))
            transactions[0] = self.pick("audited record", (record,), invalid)
            forged = assemble_block(block.header, block.signature, transactions)
            self.expect(f"a record in block {block.index}", lambda: not records_fault(forged))

    def _decision(self, raw: bytes, chain_format: int) -> bytes:
        recorded = decode_recorded(raw)
        assert author_of(raw) == recorded.author, "a decision is read with a wrong author"
        signatures = [[entry.key, entry.signature] for entry in signatures_of(raw)]
        assert signatures == list(map(list, recorded.signatures)), (
            "a decision is read with wrong signatures"
        )
        decision_id, verdict, (request, *results) = msgpack.decode(raw)
        if recorded.author:
            results.pop()
        invalid = [[*results, SALT + encode([5, None])]]
        if results:
            changed = results[-1][:-1] + bytes([results[-1][-1] ^ 1])
            invalid += [results[1:], [*results[:-1], changed]]
        parts = self.pick("results", (results,), invalid)
        if chain_format >= 4 and recorded.request.action != "expire":  # noqa: PLR2004 - authors
            author = self.pick("author", (None, "a", "A_-" * 21), ("", "a b", "a" * 64))
        else:
            author = self.pick(f"author of {recorded.request.action}", (None,), ("a",))
        if author is not None:
            parts = [*parts, SALT + encode(author)]
        for _, signature in signatures[:1]:
            request = request.replace(signature, self.pick("signature", (signature,), (bytes(64),)))
        others = [other for other in (ACCEPTED, "itemized", "overflow") if other != verdict]
        verdict = self.pick("verdict", (verdict,), others)
        return encode([self.pick("id", (decision_id,), (bytes(16),)), verdict, [request, *parts]])
