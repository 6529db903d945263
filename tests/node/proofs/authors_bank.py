"""A small deterministic chain of format 4, and honest and forged proofs of its authors.

`python -m tests.node.proofs.authors_bank` prints the content of `tests/vectors/author_proofs.json`.
"""

import json
import sys

import msgspec

from bitnexus.consensus.accounts.blocks import BlockBuilder, BlockState
from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.decisions import decode_stored
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.protocol.input.operations import (
    lock_operation,
    open_operation,
    update_operation,
)
from tests.node.proofs.bank import Bank, block_vectors, conditional, fixed_salts, pay, run, time_of
from tests.node.proofs.tampering import edited, swap
from tests.support.former_ids import follow_up_operation

LONGEST = "x-" * 31 + "_"
MALFORMED = (b"", b"\xc0", b"\xa0", b"\xa3a b", b"\xa4ann\n", b"\xd9\x03ann", b"\xa3ann\xa1x")
MALFORMED += (b"\xa2\xc3\xa9", b"\xc4\x03ann", b"\xd9\x40" + b"a" * 64, b"\x91\xa3ann", b"\x07")


class AuthorsBank(Bank):
    """`authors` maps a request's name to its author."""

    def __init__(self, switches=(4,)):
        super().__init__(switches)
        self.authors = {}

    def decided(self, author, requests, due_holds=()):
        """Return the changes of the next block, without sealing it."""
        builder = BlockBuilder(
            requests,
            self._books,
            timestamp_us=time_of(len(self.blocks)),
            salts=fixed_salts(self._tip.hash),
            chain_format=4,
            authors=author and dict.fromkeys(map(transaction_id, requests), author),
        )
        builder.expire(due_holds)
        return builder.finish()

    def decide_as(self, author, **requests):
        self.ids |= {name: transaction_id(raw) for name, raw in requests.items()}
        self.authors |= dict.fromkeys(requests, author)
        changes = self.decided(author, list(requests.values()))
        self._books = BlockState(self._books, [], 0)
        self._books.changes = changes
        self.seal(list(changes.decisions.values()))

    def with_author(self, name, account=None):
        size = len(self.blocks)
        made = self.builder().decision(
            self.receipt(name), size, account, scope=None, with_author=True
        )
        return msgspec.to_builtins(run(made))


def authors_bank(switches=(4,)):
    bank = AuthorsBank(switches)
    bank.decide_as(
        "back-office",
        ada=open_operation("ada", currency="EUR", floor=-100, key="open"),
        shop=open_operation("shop", currency="EUR", key="open"),
    )
    bank.decide_as(
        "checkout",
        payment=pay("order-17", "ada", "shop", "19.99"),
        decline=pay("order-18", "ada", "shop", "500"),
        hold=pay("hold", "ada", "shop", "5", hold_s=1),
    )
    bank.decide_as(None, anonymous=pay("order-19", "ada", "shop", "1"))
    bank.decide_as(
        LONGEST,
        refund=follow_up_operation("reverse", bank.ids["payment"], amount="2", key="k"),
        freeze=update_operation("shop", frozen="debits", key="k"),
        lock=lock_operation("2020-01-31", key="k"),
        record=conditional(2, None),
    )
    return bank


AUTHORS = authors_bank()


def with_parts(raw, change):
    """Return a decision whose list of salted parts is changed."""
    stored = decode_stored(raw)
    return ENCODER.encode((stored.id, stored.verdict, change(stored.parts)))


def honest_proofs():
    proofs = {name: AUTHORS.with_author(name, "ada") for name in AUTHORS.ids}
    proofs["withheld"] = edited(proofs["payment"], "decision.operation", None)
    return proofs | {f"{name} by default": AUTHORS.decision(name, "ada") for name in AUTHORS.ids}


def tampered_proofs():
    """Return each forged proof and the field that a verifier must report."""
    paid, other = AUTHORS.with_author("payment", "ada"), AUTHORS.with_author("decline", "ada")
    default, anonymous = AUTHORS.decision("payment", "ada"), AUTHORS.decision("anonymous", "shop")
    second = {"format": paid["format"]}
    cases = {
        "other name": (edited(paid, "author", swap("checkout", "mallory1")), "author"),
        "author of another decision": (paid | {"author": other["author"]}, "author"),
        "operation as the author": (paid | {"author": paid["decision"]["operation"]}, "author"),
        "last result as the author": (
            anonymous | second | {"author": anonymous["decision"]["results"][-1]},
            "author",
        ),
        "author as a result": (
            edited(default, "decision.results", [paid["author"]]),
            "decision.results",
        ),
        "author in version 1": (paid | {"format": default["format"]}, "format"),
        "no author in version 2": (default | second, "format"),
        "null": (paid | {"author": None}, "$"),
        "plain text": (paid | {"author": "checkout"}, "$"),
    }
    return cases | {name: (proof, "author") for name, proof in _sealed_proofs()}


def _sealed_proofs():
    """Yield proofs of authors that only a malicious member would seal."""
    raw = AUTHORS.blocks[AUTHORS.receipt("payment").index].transactions[0]
    *parts, author = decode_stored(raw).parts
    forged = {repr(data): ([*parts, bytes(16) + data], -1) for data in MALFORMED}
    forged |= {"not the last part": ([parts[0], author, parts[1]], 1), "only part": ([author], 0)}
    for name, (sealed, place) in forged.items():
        bank = AuthorsBank()
        bank.ids["forged"] = AUTHORS.ids["payment"]
        bank.seal([with_parts(raw, lambda _, sealed=sealed: sealed)])
        (leaf,) = block_vectors(bank)[-1]["leaves"]
        proof = msgspec.to_builtins(run(bank.builder().transaction(bank.receipt("forged"), 3)))
        decision = {"position": 0, "path": [], "leaf": leaf}
        shared = {field: proof[field] for field in ("block", "size", "head", "members")}
        yield (
            name,
            AUTHORS.with_author("payment")
            | shared
            | {"decision": decision | {"operation": None, "results": []}}
            | {"author": sealed[place].hex()},
        )


def vectors():
    return {
        "default": AUTHORS.decision("payment", "ada"),
        "with_author": AUTHORS.with_author("payment", "ada"),
    }


if __name__ == "__main__":
    sys.stdout.write(json.dumps(vectors(), indent=1) + "\n")
