"""Draws records and operations, and checks that a node accepts exactly the valid drafts."""

# ruff: noqa: ANN401 - an invalid value can have any type

from collections import Counter, defaultdict
from collections.abc import Sequence
from decimal import Decimal
from functools import partial
from math import inf, nan
from typing import Any, Final
from uuid import UUID

from msgspec import Raw, msgpack

from bitnexus.cluster.checker.audits.grammar import YEAR_10000_US, Grammar, encode
from bitnexus.consensus.accounts.amounts import InvalidAmountError, canonical_amount
from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.operations import required_format
from bitnexus.consensus.accounts.parties import parties_of
from bitnexus.consensus.accounts.runs import runs_in
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.consensus.transaction import (
    check_transaction,
    encode_transaction,
    is_reserved,
    token_records,
)
from bitnexus.node.member.forward_checks import check_request, valid_transactions

MAX_REQUEST_BYTES: Final = 65_536
AMOUNTS: Final = ("1", "0.5", "19.99", "9" * 38, f"0.{1:018}", "9" * 20 + "." + "9" * 18)
NO_AMOUNTS: Final = ("", "+1", "01", "1.0", "1e3", "-0", "9" * 39, f"0.{1:019}", "9" * 38 + ".5", 1)
SCALARS: Final = (None, True, -1, 127, -(2**63), 2**64 - 1, 1.5, 1.7e308, "", "é", "\\u0000", '"[{')
NO_SCALARS: Final = (inf, nan, b"x", "\0", "é\0", {"\0": 1}, msgpack.Ext(1, b"x"))
NOT_CANONICAL: Final = (
    b"\xcc\x01",
    b"\xca\0\0\0\0",
    b"\x82\xa1b\0\xa1a\0",
    b"\x81\0\0",
    b"\xa1\xff",
)
NO_MSGPACK: Final = (2**64, -(2**63) - 1, "\ud800", (1,), Decimal("NaN"))
DECIMALS: Final = (
    (Decimal("1E+3"), "1000"),
    (Decimal("1E+40"), f"{10**40}"),
    (Decimal("1E+41"), "1E+41"),
)
OPTIONS: Final = {
    "open": ("ceiling", "sets_metadata"),
    "update": ("ceiling", "sets_metadata", "frozen"),
    "lock_period": (),
    "transfer": ("draw", "if_available", "force"),
    "capture": ("postings", "final", "force"),
    "void": ("postings", "amount"),
    "reverse": ("postings", "amount", "force"),
    "increase": ("postings", "amount", "hold_s", "force"),
}
EXPIRY: Final = ("expire", None, None, None, bytes(16))
EXAMPLE_OPTIONS: Final = {"amount": "1", "ceiling": "1", "final": False, "force": True, "hold_s": 1}


class Requests(Grammar):
    rejection = InvalidAmountError, InvalidTransactionError

    def check_record(self) -> None:
        """Check a record as a program passes it, and as another member forwards it."""
        self.begin()
        record_id = self.random.randbytes(self.pick("id length", (16,), (15, 17)))
        user_id = self._user()
        kind = self.random.choice(("note", "note", "token", "genesis", "membership"))
        kind = self._text(64) if kind == "note" else kind
        payload, stored = self._payload()
        if not self.flaw and not self.random.randrange(8):
            payload = stored = self._filling([record_id, user_id, kind])
        raw = encode([record_id, user_id, kind, stored])
        fields = {"transaction_id": record_id, "user_id": user_id, "kind": kind, "payload": payload}
        if encoded := self.expect("a record", lambda: encode_transaction(**fields)):
            assert encoded == raw, f"the record {fields!a:.200} has a wrong encoding"
            is_token = (user_id, kind) == ("cluster", "token")
            assert bool(token_records([raw])) == is_token, f"a wrong token record: {fields!a:.200}"
            is_internal = is_token or kind in {"genesis", "membership"}
            assert is_reserved(user_id, kind) == is_internal, f"{kind!a} is wrongly reserved"
        raw = self._encode([record_id, user_id, kind, stored])
        self.expect("an encoded record", lambda: check_transaction(raw))
        if kind in {"genesis", "membership"}:
            self.flaw = "a reserved kind"
        self.expect("a forward", lambda: valid_transactions([(record_id, raw)], Counter()))

    def check_operation(self) -> None:
        """Check an operation, the chain format that it needs, and the accounts that it names."""
        raw = self._operation()
        if operation := self.expect("an operation", lambda: check_request(raw)):
            name = f"{operation.terms!a:.200}"
            assert required_format(operation) == self._format, f"{name} needs another chain format"
            for role in ("debited", "credited", "observed", "managed"):
                found = set(getattr(parties_of(operation), role))
                assert found == self._parties[role], f"{name} has other {role} accounts"
            has_accounts = self.pick("accounts", (True,), (False,))
            forward = partial(valid_transactions, [(operation.id, raw)], has_accounts=has_accounts)
            self.expect("a forwarded operation", lambda: forward(Counter()))

    def check_amount(self) -> None:
        """Check that an amount loses its plus sign and its needless zeros, and nothing else."""
        self.begin()
        amount = self.pick("digits", ("0", "10", *AMOUNTS), NO_AMOUNTS[-4:-1])
        sign = self.pick("sign", ("", "+", "-"), (" ", "--"))
        zeros = self.random.choice(("", "00" if "." in amount else ".00"))
        digits = self.random.choice((amount, amount.zfill(90)))
        text = sign + digits + zeros
        if canonical := self.expect(f"the amount {text}", lambda: canonical_amount(text)):
            expected = f"-{amount}" if sign == "-" and amount != "0" else amount
            assert canonical == expected, f"the amount {text} becomes {canonical}"

    def check_group(self) -> None:
        """Check that a group is decided only with all of its members, unchanged and in order."""
        first = self._operation(is_member=True)
        chain_format = max(self._format, 3)
        first, second = link([first, self._operation(is_member=True)])
        chain_format = max(self._format, chain_format)
        self.begin()
        chain_format = self.pick("chain format", (chain_format, 5), (chain_format - 1,))
        changed = second[:3] + bytes(16) + second[19:]
        invalid = ([first], [second], [second, first], [first, first], [first, changed])
        members = self.pick("members", ([first, second],), invalid)
        runs = runs_in(members, chain_format, check_request)
        self.expect("a group", lambda: any(run.operations for run in runs))

    def _operation(self, *, is_member: bool = False) -> bytes:
        """Return an operation. A future member of a group has no flaw and no signatures."""
        self.flaw = "none is allowed" if is_member else None
        self._parties: defaultdict[str, set[str]] = defaultdict(set)
        self._options: dict[str, Any] = {}
        self._metadata: Any = None
        actions = [*OPTIONS, "open", "update", "transfer", "transfer", "transfer"]
        action = self.random.choice(actions if is_member else [*actions, "condition", "record"])
        if action == "void" and self.has_flaw("an expiry"):
            return encode([bytes(16), str(UUID(int=0)), "expire", None, EXPIRY, []])
        if action in {"condition", "record"}:
            scope = self._user()
            kind = self.pick("signed kind", ("note", "open"), ("genesis", "membership", ""))
            terms = [] if action == "record" else [self.maybe(lambda: bytes(16))]
        else:
            scope, terms = self._terms(action)
            kind = self.pick("action", (action,), ("note",))
        if self._options:
            terms.append(self._options)
        is_new = self._options or action in {"increase", "lock_period"}
        self._format = 5 if "force" in self._options else 3 if is_new else 2
        signatures = []
        if action == "record" or not (is_member or self.random.randrange(4)):
            signatures = [[key, bytes(64)] for key in self._keys(32)]
        if action == "record" and self.has_flaw("no signature"):
            signatures = []
        if "sets_metadata" not in self._options and not self.random.randrange(4):
            self._metadata = self._payload()[1]
        head = [self.random.randbytes(16), scope, kind, self._metadata]
        return self._encode([*head, [action, *terms], signatures])

    def _terms(self, action: str) -> tuple[str, list[Any]]:
        if action in {"open", "update"}:
            scope = self._account("m", "managed")
            terms = self._opening() if action == "open" else self._update()
        elif action == "lock_period":
            scope = self.pick("lock scope", ("period",), ("other",))
            terms = [self.maybe(self._date)]
        else:
            texts = (self._date, lambda: self._text(1024), lambda: self._text(256))
            terms = [self.maybe(draw) for draw in texts]
            scope, rest = self._transfer() if action == "transfer" else self._follow_up(action)
            scope = self.pick("scope", (scope,), ("b",))
            terms += rest
        self._common_options(action)
        if action in {"open", "update"} and terms[-1] is None and not self._options:
            del terms[len(terms) - 1 + self.has_flaw("nil signers") :]
        return scope, terms

    def _common_options(self, action: str) -> None:
        options = self._options
        if not self.random.randrange(8):
            times = (0, YEAR_10000_US - 1), (-1, YEAR_10000_US)
            options["valid_until_us"] = self.pick("valid until", *times)
        if not self.random.randrange(8):
            slots = ([0, 1], [99, 100]), ([-1, 1], [1, 1], [0, 101])
            options["group"] = [*self.pick("slot", *slots), bytes(32)]
        foreign = [name for name in EXAMPLE_OPTIONS if name not in OPTIONS[action]]
        if name := self.pick("foreign option", (None,), foreign):
            options[name] = EXAMPLE_OPTIONS[name]

    def _opening(self) -> list[Any]:
        decimals = self.pick("decimals", (0, 2, 18), (-1, 19))
        places = min(max(decimals, 0), 18)
        largest = ("9" * (38 - places) + "." + "9" * places).rstrip(".")
        beyond = ("0." + "1".zfill(places + 1), f"{10 ** (38 - places)}", "01")
        floor = self.pick("floor", (None, "0", f"-{largest}"), beyond)
        if self.random.getrandbits(1):
            self._options["ceiling"] = self.pick("ceiling", ("0", largest), (None, *beyond))
        self.maybe(self._set_metadata)
        signers = self.pick("no keys", (None,), ([0, []],)) or self.maybe(self._signers)
        return [self._currency(), decimals, floor, signers]

    def _update(self) -> list[Any]:
        changes = ("floor", "closed", "keys", "no keys", "ceiling", "frozen", "metadata")
        change = self.pick("change", changes, ("nothing",))
        if change == "ceiling":
            self._options[change] = self.maybe(self._amount)
        elif change == "frozen":
            self._options[change] = self.pick(change, (None, "debits", "all"), ("credits",))
        elif change == "metadata":
            self._set_metadata()
        floor = self._amount() if change == "floor" else self.pick("unset floor", (None,), ("1",))
        closed = bool(self.random.getrandbits(1)) if change == "closed" else None
        signers = self._signers() if change == "keys" else [0, []] if change == "no keys" else None
        return [change == "floor", floor, closed, signers]

    def _set_metadata(self) -> None:
        self._options["sets_metadata"] = True
        invalid = ([None], "x", {"k": "x" * 4091})
        self._metadata = self.pick("metadata", ({}, {"k": "x" * 4090}), invalid)

    def _transfer(self) -> tuple[str, list[Any]]:
        has_draw = not self.random.randrange(3)
        scope, postings = self._draw() if has_draw else self._postings()
        if not has_draw:
            self.maybe(lambda: self._options.update(force=True))
        versions = self.maybe(
            lambda: self._conditions("version", ([1], [2**63 - 1]), ([0], [2**63]))
        )
        valid = ([None, "0"], ["-1", None], ["1", "1"], ["9", "10"])
        invalid = ([None, None], ["10", "9"], ["01", None], [None, "01"])
        if ranges := self.maybe(lambda: self._conditions("range", valid, invalid)):
            self._options["if_available"] = ranges
        return scope, [postings, self.maybe(self._hold_s), versions or []]

    def _conditions(self, name: str, valid: Sequence[Any], invalid: Sequence[Any]) -> list[Any]:
        accounts = [self._account(name, "observed"), *self._others("observed", 500, 1)]
        accounts = self.pick("accounts in", (accounts,), (accounts * 2, ["y", "x"]))
        bounds = self.pick(name, valid, invalid)
        return [[account, *bounds] for account in accounts]

    def _postings(self) -> tuple[str, list[Any]]:
        payer = self._account("a", "debited")
        payee = self.pick("payee", (None,), (payer,)) or self._account("c", "credited")
        amount = self._amount()
        currency = self._currency()
        credit = [payee, self.pick("credit", (amount,), ("7",))]
        postings = [[payer, f"-{amount}", currency]]
        postings.append([*credit, self.pick("credit in", (currency,), ("USD",))])
        postings += [[name, "0", "JPY"] for name in self._others("credited", 500, 2)]
        postings = postings[: self.pick("postings", (None,), (0, 1))]
        return payer, postings[:: self.random.choice((1, -1))]

    def _draw(self) -> tuple[str, list[Any]]:
        sources = [self._account("a", "debited"), *self._others("debited", 20, 1)]
        scope = sources[0]
        sources = self.pick("sources", (sources, sources[::-1]), ([], [scope, scope]))
        target = self.pick("target", (None,), (scope,)) or self._account("c", "credited")
        fixed = [["1", "1"]]
        open_ended = [[None, None], ["0", "1"], ["9", "10"], [None, "1"], ["1", None]]
        invalid = [["0", "0"], [None, "0"], [None, "-1"], ["-1", "1"], ["10", "9"], ["", "1"]]
        if self.random.randrange(4):
            bounds = self.pick("bounds", fixed + open_ended, invalid)
        else:
            self._options["force"] = True
            bounds = self.pick("forced bounds", fixed, open_ended)
        self._options["draw"] = [sources, target, self._currency(), *bounds]
        both = [[scope, "-1", "EUR"], ["c", "1", "EUR"]]
        return scope, self.pick("draw and postings", ([],), (both,))

    def _follow_up(self, action: str) -> tuple[str, list[Any]]:
        options = self._options
        original = self.random.randbytes(16)
        if "force" in OPTIONS[action] and not self.random.randrange(4):
            options["force"] = True
        if action == "increase" and self.random.getrandbits(1):
            options["hold_s"] = self._hold_s()
        if action == "capture" and not self.random.randrange(4):
            options["final"] = False
        needs_part = "force" in options if action == "capture" else action == "increase"
        if needs_part and "hold_s" not in options:
            part = self.pick(f"part of {action}", ("amount", "postings"), ("both", "all"))
        else:
            part = self.pick("part", ("amount", "postings", "all"), ("both",))
        amount = None
        if part in {"amount", "both"}:
            amount = self.pick("positive amount", (None,), ("0", "-1")) or self._amount()
        if part in {"postings", "both"}:
            options["postings"] = self._postings()[1]
        if amount is not None and action != "capture":
            options["amount"] = amount
        return str(UUID(bytes=original)), [original, amount] if action == "capture" else [original]

    def _signers(self) -> list[Any]:
        keys = self._keys(10)
        return [self.pick("threshold", (1, len(keys)), (0, len(keys) + 1)), keys]

    def _keys(self, limit: int) -> list[bytes]:
        count = self.pick(f"keys of {limit}", (1, 2, limit), (limit + 1,))
        numbers = self.pick("key order", (range(count),), ([1, 1], [2, 1]))
        return [number.to_bytes(32) for number in numbers]

    def _account(self, prefix: str, role: str) -> Any:
        name = self._text(256, prefix[0])
        self._parties[role].add(name)
        return name

    def _others(self, role: str, limit: int, present: int) -> list[str]:
        """Return the accounts that extend a list, rarely to its limit because that is slow."""
        counts = (*[present, present + 1] * (1 + limit // 25), limit)
        count = self.pick(f"{role} accounts", counts, (limit + 1,))
        names = [f"z{number:03}" for number in range(count - present)]
        self._parties[role].update(names)
        return names

    def _user(self) -> Any:
        return self._text(256) if self.random.randrange(3) else "cluster"

    def _text(self, limit: int, first: str = "t") -> Any:
        longest = [first + text + "x" * (limit - 1 - len(text.encode())) for text in ("", "é" * 9)]
        longest.append(first + "xyz" + "😀" * (limit // 4 - 1))
        invalid = ("", "\0", "é\0", 7, *(text + "x" for text in longest), "😀" * (limit // 4 + 1))
        return self.pick("text", (first, first, first + "é", *longest), invalid)

    def _amount(self) -> Any:
        return self.pick("amount", AMOUNTS, NO_AMOUNTS)

    def _currency(self) -> Any:
        return self.pick("currency", ("EUR", "X", "A_1" + "B" * 13), ("", "eur", "1A", "A" * 17))

    def _date(self) -> Any:
        return self.pick("date", ("2024-02-29", "9999-12-31"), ("2025-02-29", "20240229", ""))

    def _hold_s(self) -> Any:
        return self.pick("hold", (1, 315_360_000), (0, 315_360_001))

    def _payload(self) -> tuple[Any, Any]:
        """Return a payload as a program passes it, and as it is stored."""
        raws = [Raw(raw) for raw in NOT_CANONICAL]
        value = stored = self.pick("value", SCALARS, (*NO_SCALARS, *raws, *NO_MSGPACK))
        if value in NO_MSGPACK:
            stored = Raw(b"\xc1")
        elif not self.flaw and not self.random.randrange(4):
            value, stored = self.random.choice(DECIMALS)
        sibling = self.random.choice(SCALARS)
        for _ in range(self.pick("depth", (0, 1, 1, 2, 4, 5, 32), (33, 34))):
            if self.random.getrandbits(1):
                value, stored = ([sibling, item] for item in (value, stored))
            else:
                value, stored = ({"é": sibling, "k": item} for item in (value, stored))
        return value, stored

    def _filling(self, head: list[Any]) -> str:
        """Return the payload with which a record has the largest size, or one byte more."""
        size: int = self.pick("size", (MAX_REQUEST_BYTES,), (MAX_REQUEST_BYTES + 1,))
        return "x" * (size - len(encode([*head, "x" * 256])) + 256)

    def _encode(self, fields: list[Any]) -> bytes:
        raw = encode(fields)
        if fields[1] in {"a", "m", "t"} and self.has_flaw(f"long form in {len(fields)} fields"):
            return raw[:19] + b"\xd9\x01" + raw[20:]
        return raw
