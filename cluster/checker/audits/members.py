"""Draws genesis files and changes of members, and checks that a node accepts the valid drafts."""

import json
from random import Random
from typing import Any, Final

from msgspec.structs import replace
from nacl.signing import SigningKey

from bitnexus.cluster.checker.audits.grammar import Grammar, encode
from bitnexus.consensus.block import Block, InvalidBlockError, assemble_block
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import (
    GenesisError,
    dump_genesis,
    genesis_block,
    genesis_of,
    load_genesis,
)

type Document = dict[str, Any]

KEYS: Final = [SigningKey(bytes([number]) * 32).verify_key.encode().hex() for number in range(40)]
NO_KEYS: Final = ("00" * 32, KEYS[-1][2:], KEYS[-1].upper(), "")
ADDRESSES: Final = ("{}:1", "{}.example:65535", "[::{}]:80", "{:x<250}:8080")
NO_ADDRESSES: Final = ("h", "h:0", "h:65536", "-h:1", "[:::]:1", "x" * 251 + ":8080")
TIMES: Final = ("1970-01-01T00:00:00.000000Z", "9999-12-31T23:59:59.999999Z")
NO_TIMES: Final = (
    "1969-12-31T23:59:59.999999Z",
    "2025-01-31T12:00:00Z",
    "2025-02-30" + TIMES[0][10:],
)
MAX_MEMBERS: Final = 9


class Rosters(Grammar):
    """Draws a history of members. `check_change` continues the last valid genesis file."""

    rejection = GenesisError, InvalidBlockError

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self._members: list[Document] = []

    def check_genesis(self) -> None:
        self.begin()
        members: list[Document] = []
        for number in range(self.pick("members", (1, 2, 2, 3, 3, 3, 9), (0, 10))):
            members.append(self._new_member(number, members))
        document = {
            "name": self.pick("name", ("a", "0-" + "z" * 61), ("", "A", "a" * 64)),
            "created": self.pick("time", TIMES, NO_TIMES),
            "members": members,
        }
        text = self.pick("start", ("{",), ('{"name": "a",', '{"x": 1,')) + json.dumps(document)[1:]
        if genesis := self.expect("a genesis file", lambda: load_genesis(text)):
            assert json.loads(dump_genesis(genesis)) == document, f"{text} is not written back"
            block = genesis_block(genesis)
            self._roster = Roster(block)
            self._last = block
            self._members = [member | {"role": "voter"} for member in members]
            self._used = {member["public_key"] for member in members}
            self._sealers = set(self._used)
            self._format = 1
            self._recovery_key = ""
            self._incarnations = [block.hash]
            changes = self.pick("genesis header", ({},), ({"index": 1}, {"nonce": 1}))
            transactions = block.transactions * self.pick("genesis count", (1,), (0, 2))
            block = assemble_block(replace(block.header, **changes), block.signature, transactions)
            self.expect("block 0", lambda: genesis_of(block))

    def check_change(self) -> None:
        """Check the next change or switch of the format, and the sealers that it leaves."""
        while not self._members:
            self.check_genesis()
        self.begin()
        kind = self.random.choice(self._possible_changes())
        kind = self.pick("change", (kind,), self._impossible_changes())
        if kind == "switch":
            version = self.pick("format", (self._format + 1,), range(2, self._format + 1))
            if self._append(self._block([], KEYS[0], version=version), None):
                self._format = version
            return
        payload, sealer = self._change(kind)
        members = payload["members"]
        listed = self.pick("listed members", (members,), (members[1:], members * 2))
        raw = encode([bytes(16), "cluster", "membership", payload | {"members": listed}])
        record = encode([bytes(16), "user", "note", "membership"])
        transactions = self.pick("transactions", ([raw],), ([raw, record], [record, raw]))
        block = self._block(transactions, sealer)
        if self._append(block, sealer if kind == "recover-with-key" else None):
            keys = {member["public_key"] for member in members}
            before = {member["public_key"] for member in self._members}
            is_recovery = kind.startswith("recover")
            self._sealers = keys if is_recovery else keys | before
            if is_recovery:
                self._incarnations.append(block.hash)
            self._members = members
            self._used |= keys
            self._recovery_key = payload.get("recovery_key", self._recovery_key)
            incarnations = list(self._roster.incarnations)
            assert incarnations == self._incarnations, f"`{kind}` leaves a wrong incarnation"
            recoveries = len(self._roster.recoveries)
            assert recoveries == len(incarnations) - 1, f"`{kind}` leaves {recoveries} recoveries"

    def _possible_changes(self) -> list[str]:
        kinds = ["add", "add", "promote", "remove", "move", "recover", "set-recovery-key"]
        kinds += ["recover-with-key"] * 2
        if self._format < 5:  # noqa: PLR2004 - the newest format
            kinds += ["switch"] * 2
        impossible = self._impossible_changes()
        return [kind for kind in kinds if kind not in impossible]

    def _impossible_changes(self) -> list[str]:
        is_impossible = {
            "add": len(self._members) == MAX_MEMBERS,
            "promote": all(member["role"] == "voter" for member in self._members),
            "remove": len(self._members) == 1,
            "set-recovery-key": self._format == 1,
            "recover-with-key": not self._recovery_key,
        }
        return [kind for kind, verdict in is_impossible.items() if verdict]

    def _change(self, kind: str) -> tuple[Document, str]:
        """Return the payload of a change, and the key that seals it."""
        members = self._members
        learners = [member for member in members if member["role"] == "learner"]
        member = self.random.choice(learners or members)
        others = [other for other in members if other is not member]
        sealer = member["public_key"]
        number = self.random.choice([n for n, key in enumerate(KEYS) if self._is_unused(key)])
        if kind == "set-recovery-key":
            key = self.pick("recovery key", (KEYS[number],), (*sorted(self._used), NO_KEYS[0]))
            return {"change": kind, "members": members, "recovery_key": key}, sealer
        if kind in {"add", "recover-with-key"}:
            others = members if kind == "add" else []
            member = self._new_member(number, others) | {"role": "learner"}
            used = [*sorted(self._used), self._recovery_key]
            member["public_key"] = self.pick("used key", (member["public_key"],), used)
        elif kind == "move":
            moved = {"peer": f"m{self._last.index}:1"}
            member = member | self.pick("move", (moved,), ({}, {"public_key": KEYS[number]}))
        else:
            member = member | self.pick("member", ({},), ({"name": "x"}, {"peer": "x:1"}))
        if kind.startswith("recover"):
            others = []
            sealer = sealer if kind == "recover" else self._recovery_key or sealer
            sealer = self.pick("sealer", (sealer,), (KEYS[number],))
        if kind == "promote" or kind.startswith("recover"):
            member = member | {"role": "voter"}
        after = others if kind == "remove" else [*others, member]
        after.sort(key=lambda entry: entry["name"])
        member = member | self.pick("role", ({},), ({"role": "leader"},))
        return {"change": kind, "member": member, "members": after}, sealer

    def _is_unused(self, key: str) -> bool:
        return key not in self._used and key != self._recovery_key

    def _new_member(self, number: int, others: list[Document]) -> Document:
        member = {
            "name": self.pick("member's name", (f"n{number:02}",), ("", "N")),
            "public_key": self.pick("key", (KEYS[number],), NO_KEYS),
            "peer": self.pick("peer", ADDRESSES, NO_ADDRESSES).format(number),
            "http": self.pick("http", ("h:1",), NO_ADDRESSES),
        }
        repeats = [{name: other[name]} for other in others[:1] for name in ("name", "peer")]
        for key in (other["public_key"] for other in others[:1]):
            negated = f"{key[:-2]}{int(key[-2], 16) ^ 8:x}{key[-1]}" if not self.flaw else key
            repeats += [{"public_key": key}, {"public_key": negated}]
        return {**member, **self.pick("repeated", ({},), repeats)}

    def _block(self, transactions: list[bytes], sealer: str, version: int = 1) -> Block:
        """Return the next block. A roster reads no hashes and no signature."""
        fields = {"version": version, "transaction_count": len(transactions)}
        header = replace(self._last.header, index=self._last.index + 1, **fields)
        return assemble_block(
            replace(header, sealer=bytes.fromhex(sealer)), bytes(64), transactions
        )

    def _append(self, block: Block, recovery_key: str | None) -> bool:
        """Verify a block, and append it if it is valid."""
        roster = self._roster

        def verify() -> bool:
            roster.verify(block)
            return True

        if not self.expect("a change of members", verify):
            return False
        expected = {recovery_key} if recovery_key else self._sealers
        before = roster.sealers(block)
        roster.append(block)
        for sealers in (before, roster.electors(block.index)):
            assert {key.hex() for key in sealers} == expected, "a block has the wrong sealers"
        self._last = block
        return True
