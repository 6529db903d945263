"""A seeded history, and a plain model of every list: one pass over the results of its writes."""

from collections import defaultdict
from dataclasses import dataclass
from decimal import Decimal
from itertools import count, product

PAYERS = ("ada", "ada:bonus", "bob")
ACCOUNTS = sorted(["bank", "shop", *PAYERS])
USERS = ("meter:1", "meter:2", "meter:3")
TOO_MUCH = 777
"""No payer has this amount, and no hold or transfer has it."""
ORIGINALS = {
    "increase": {"hold"},
    "void": {"hold"},
    "capture": {"hold"},
    "reverse": {"transfer", "capture"},
}


@dataclass
class Row:
    """A transfer's result as it was recorded, with its request and its recorded original."""

    result: object
    request: dict
    original: Row | None

    @property
    def is_declined(self):
        return self.result.status == "declined"

    @property
    def line(self):
        """This row and its originals, unless an original can have no follow-ups."""
        original = self.original
        if original is None or original.is_declined:
            return [self]
        return [self, *original.line]

    @property
    def changed(self):
        lines = [*self.result.postings, *(self.result.released or ())]
        return {line.account for line in lines if line.balance is not None}

    @property
    def named(self):
        """The accounts in the first request of this row's line."""
        if self.original is not None:
            return self.original.named
        request = self.request
        lines = [name for name, _, _ in request.get("postings", ())]
        return {*lines, *request.get("source", ()), request.get("target")} - {None}

    @property
    def amounts(self):
        request, postings = self.request, self.result.postings
        if not self.is_declined or postings:
            return {abs(line.amount) for line in postings}
        if "postings" in request:
            return {abs(amount) for _, amount, _ in request["postings"]}
        if self.original is None:
            return {request["amount"]}
        if self.original.is_declined or not self.original.amounts:
            return set()
        if "amount" in request:
            return {request["amount"]}
        return self.original.amounts if self.result.kind in {"capture", "reverse"} else set()


class History:
    """`write` records the operations, and `lists` returns what each list must contain."""

    def __init__(self, random):
        self.random, self.rows, self.locks, self.records = random, [], [], []
        self.openings, self._numbers = {}, count()

    async def write(self, ledger, batches):
        for name in ACCOUNTS:
            floor = None if name in {"bank", "shop"} else 0
            async with ledger.batch() as batch:
                batch.open_account(name, currency="EUR", floor=floor)
            self.openings[name] = batch.results[0]
        top_ups = [{"postings": _pair("bank", name, 200)} for name in ("ada", "bob")]
        await self._send(ledger, [("transfer", None, request) for request in top_ups])
        for _ in range(batches):
            await self._send(ledger, [self._draw() for _ in range(self.random.randint(1, 5))])
        await self._release_and_reserve_again(ledger)
        await self._capture_beyond_the_hold(ledger)
        for number in range(6):
            user, kind = self.random.choice(USERS), f"kind-{number % 4}"
            payload = {"amount": "1", "currency": "kWh"}
            receipt = await ledger.record_transaction(user_id=user, kind=kind, payload=payload)
            self.records.append((user, kind, receipt.id))
        for day in range(1, 4):
            self.locks.append(await ledger.lock_period(f"2019-01-0{day}"))

    def lists(self):
        """Yield each list's path, its query, the field of its items and their expected keys."""
        accepted = [row for row in self.rows if not row.is_declined]
        for name in ACCOUNTS:
            yield from self._entries(name, accepted)
            yield f"accounts/{name}/holds", {}, "transfers", self._holds(name, accepted)
            incoming = self._incoming(name, accepted)
            yield f"accounts/{name}/incoming-holds", {}, "transfers", incoming
        for row in accepted:
            if later := _ids(one for one in accepted if one.original is row):
                yield f"transfers/{row.result.id}/follow-ups", {}, "transfers", later
            if later := _ids(one for one in self.rows if one.original is row):
                query = {"outcome": "any"}
                yield f"transfers/{row.result.id}/follow-ups", query, "transfers", later
        for reference, follow_ups in product("ab", ("inheriting", "all")):
            query = {"reference": reference, "follow_ups": follow_ups}
            yield "transfers", query, "transfers", _ids(self._found(reference, follow_ups))
        for query, matches in SEARCHES:
            yield "activity", query, "transfers", _ids(filter(matches, reversed(self.rows)))
        yield "period-locks", {}, "locks", _ids_of(reversed(self.locks))
        yield "accounts", {}, "accounts", ACCOUNTS
        yield "accounts", {"match": "ada:**"}, "accounts", ["ada", "ada:bonus"]
        yield "trial-balance", {}, "accounts", ACCOUNTS
        yield "account-tree", {"layout": "flat"}, "rows", ACCOUNTS
        yield "account-tree", {}, "rows", [name for name in ACCOUNTS if ":" not in name]
        yield "users", {"prefix": "meter"}, "users", sorted({user for user, _, _ in self.records})
        for user in USERS:
            own = [(kind, id_) for user_id, kind, id_ in self.records if user_id == user]
            ids = [id_ for _, id_ in own]
            yield f"transactions/{user}", {"order": "asc"}, "transactions", ids
            yield f"transactions/{user}", {"order": "desc"}, "transactions", ids[::-1]

    def _entries(self, name, accepted):
        by_time = [row.result for row in accepted if name in row.changed]
        by_date = sorted(by_time, key=lambda result: result.date)
        for (by, results), order in product([("time", by_time), ("date", by_date)], (1, -1)):
            query, ids = {"by": by, "order": "asc" if order == 1 else "desc"}, _ids_of(results)
            yield f"accounts/{name}/statement", query, "rows", ids[::order]
            # The opening has no transfer. Its booking date is today.
            today = self.openings[name].timestamp[:10]
            ids.insert(sum(by == "date" and one.date < today for one in results), None)
            yield f"accounts/{name}/entries", query, "entries", ids[::order]

    def _holds(self, name, accepted):
        """The holds that reserve the account's money, by the time since which they do."""
        holds = {}
        for hold_id, remaining in _remainders(accepted):
            if remaining[name] < 0:
                holds.setdefault(hold_id)
            else:
                holds.pop(hold_id, None)
        return list(reversed(holds))

    def _incoming(self, name, accepted):
        """The holds that credit the account. Their order depends on their deadlines."""
        return {
            key for key, remaining in dict(_remainders(accepted)).items() if remaining[name] > 0
        }

    def _found(self, reference, follow_ups):
        def with_heirs(row):
            yield row
            for later in self.rows:
                own = later.request.get("reference")
                is_heir = (
                    own != reference if follow_ups == "all" else not (own or later.is_declined)
                )
                if later.original is row and not row.is_declined and is_heir:
                    yield from with_heirs(later)

        for row in self.rows:
            if row.request.get("reference") == reference:
                yield from with_heirs(row)

    async def _release_and_reserve_again(self, ledger):
        """End with a rare case: a shared hold reserves an account's money twice."""
        bill = {"postings": _pair("ada", "shop", 3) + _pair("bob", "shop", 2), "hold_s": 9_999}
        await self._send(ledger, [("transfer", None, bill | self._texts() | {"reference": "a"})])
        share, hold = {"postings": _pair("ada", "shop", 3)}, self.rows[-1]
        await self._send(ledger, [("transfer", None, bill), ("void", hold, share)])
        too_much = {"postings": _pair("ada", "shop", TOO_MUCH)}
        await self._send(ledger, [("increase", hold, too_much), ("increase", hold, share)])

    async def _capture_beyond_the_hold(self, ledger):
        """Exceed one payer's share of a hold that stays open, and capture a voided hold."""
        bill = {"postings": _pair("ada", "shop", 3) + _pair("bob", "shop", 2), "hold_s": 9_999}
        await self._send(ledger, [("transfer", None, bill), ("transfer", None, bill)])
        kept, voided = self.rows[-2:]
        excess = {"postings": _pair("bob", "shop", 9), "final": False, "force": True}
        await self._send(ledger, [("void", voided, {}), ("capture", kept, excess)])
        await self._send(ledger, [("capture", voided, excess)])

    def _draw(self):
        """Return a method, an original and the arguments. About a third is declined."""
        random, request = self.random, self._texts()
        method = random.choice(["transfer", "transfer", *ORIGINALS])
        amount, payer = random.choice([2, 3, 3, 3, TOO_MUCH]), random.choice(PAYERS)
        if method != "void" and amount != TOO_MUCH and random.random() < 0.3:
            request["force"] = True
        originals = [row for row in self.rows if row.result.kind in ORIGINALS.get(method, ())]
        if originals:
            parts = [{}, {"amount": amount}, {"postings": _pair(payer, "shop", amount)}]
            if method == "reverse":
                parts[2] = {"postings": _pair("shop", payer, amount)}
            request |= random.choice(parts[method == "increase" or "force" in request :])
            if method == "capture":
                request["final"] = random.random() < 0.3
            return method, random.choice(originals[-6:]), request
        sources = {"source": random.sample(PAYERS, 2), "target": "shop", "currency": "EUR"}
        request |= random.choice(
            [
                {"postings": _pair(payer, "shop", amount)},
                {"postings": _pair("ada", "shop", 3) + _pair("bob", "shop", amount)},
                sources | {"amount": amount},
            ]
        )
        return "transfer", None, request | {"hold_s": random.choice([None, 9_999, 10**7])}

    def _texts(self):
        choose = self.random.choice
        return {
            "reference": choose(["a", "b", None, None]),
            "memo": choose(["tea", "rent", None]),
            "metadata": choose([{"card": "k1"}, {"card": "k2"}, None]),
            "date": choose([None, "2020-01-01", "2020-01-02"]),
        }

    async def _send(self, ledger, writes):
        async with ledger.batch() as batch:
            for method, original, request in writes:
                arguments = [] if original is None else [original.result.id]
                getattr(batch, method)(*arguments, **request, id=f"op-{next(self._numbers)}")
        for (_, original, request), result in zip(writes, batch.results, strict=True):
            self.rows.append(Row(result, request, original))


def _has_card(row):
    return any(one.request.get("metadata") == {"card": "k1"} for one in row.line)


def _has_memo(row):
    return next(filter(None, (one.request.get("memo") for one in row.line)), None) == "tea"


def _is_forced_for_bob(row):
    return "force" in row.request and not row.is_declined and "bob" in row.named


SEARCHES = [
    ({}, lambda _: True),
    ({"outcome": "accepted"}, lambda row: not row.is_declined),
    ({"outcome": "declined"}, lambda row: row.is_declined),
    ({"account": "bob"}, lambda row: "bob" in row.named),
    ({"account": "bob", "outcome": "declined"}, lambda row: row.is_declined and "bob" in row.named),
    ({"under": "ada"}, lambda row: not row.changed.isdisjoint({"ada", "ada:bonus"})),
    ({"metadata.card": "k1"}, _has_card),
    ({"memo": "tea"}, _has_memo),
    ({"forced": "true"}, lambda row: "force" in row.request),
    ({"forced": "true", "outcome": "accepted", "account": "bob"}, _is_forced_for_bob),
    ({"forced": "false"}, lambda row: "force" not in row.request),
    ({"min_amount": str(TOO_MUCH), "currency": "EUR"}, lambda row: TOO_MUCH in row.amounts),
    ({"min_amount": "3", "max_amount": "3"}, lambda row: 3 in row.amounts),
    ({"to": "2020-01-01"}, lambda row: row.result.date <= "2020-01-01"),
]


def _remainders(accepted):
    """Yield a hold's id and its remaining amounts by account, after each change of the hold."""
    for row in accepted:
        hold = row.original or row
        if hold.result.kind == "hold":
            state = row.result if hold is row else row.result.original_after
            amounts = {line.account: line.amount for line in state.remaining}
            yield hold.result.id, defaultdict(Decimal, amounts)


def _pair(source, target, amount):
    return [(source, -amount, "EUR"), (target, amount, "EUR")]


def _ids(rows):
    return _ids_of(row.result for row in rows)


def _ids_of(results):
    return [result.id for result in results]
