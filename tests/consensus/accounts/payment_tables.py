"""Runs tables of the payment rules. A row is `request | verdict | the accounts that change`.

A request is `name: action words option=value`. `post` and follow-ups take postings as `ada=-5`.
`draw a,b c` takes from the sources a and b. Requests joined by `&` are a group, with one verdict
each. An account is shown as its balance, or as `balance/held`, and the original of a follow-up as
its status in brackets. Amounts are in EUR unless stated. In `keys` and `by`, each letter is a key.
"""

from hashlib import sha256

from msgspec import UNSET

from bitnexus.consensus.accounts import operations as terms
from bitnexus.consensus.accounts.amounts import format_units
from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.operations import Options, Posting, encode_operation, scope_of
from bitnexus.consensus.accounts.results import decode_decision
from tests.consensus.accounts.memory_books import MemoryBooks
from tests.consensus.accounts.signers import key_of, signed

START = """
    open bank floor=none      | accepted | bank 0.00
    open ada                  | accepted | ada 0.00
    open bob                  | accepted | bob 0.00
    open shop                 | accepted | shop 0.00
    open fees                 | accepted | fees 0.00
    post bank=-100 ada=100    | accepted | bank -100.00, ada 100.00
    post bank=-10 bob=10      | accepted | bank -110.00, bob 10.00
"""
OPTIONS = {
    *("amount", "at", "at_least", "by", "ceiling", "closed", "currency", "date", "decimals"),
    *("final", "floor", "force", "frozen", "hold_s", "if", "keys", "until", "up_to"),
}
FOLLOW_UPS = {"void": terms.Void, "reverse": terms.Reverse, "increase": terms.Increase}


def id_of(name):
    return sha256(name.encode()).digest()[:16]


def build(request, default_name=""):
    """Returns the unsigned operation of a request, and its options."""
    name, _, request = request.rpartition(": ")
    action, *words = request.split()
    values = [word for word in words if "=" not in word]
    pairs = [word.split("=") for word in words if "=" in word]
    given = {key: None if text == "none" else text for key, text in pairs if key in OPTIONS}
    lines = [(key, *f"{text}:EUR".split(":")[:2]) for key, text in pairs if key not in OPTIONS]
    shared = {"force": "force" in given}
    if "until" in given:
        shared["valid_until_us"] = int(given["until"]) * 1_000_000
    if action in {"open", "update"}:
        wanted, scope = account_terms(action, given, shared), values[0]
    else:
        wanted = movement(action, values, tuple(Posting(*line) for line in lines), given, shared)
        scope = scope_of(wanted)
    return encode_operation(wanted, operation_id=id_of(name or default_name), user_id=scope), given


def account_terms(action, given, shared):
    options = Options(
        ceiling=given.get("ceiling", UNSET), frozen=given.get("frozen", UNSET), **shared
    )
    keys = tuple(sorted(map(key_of, given.get("keys", ""))))
    signers = terms.Signers(1, keys) if keys else None
    if action == "open":
        currency, decimals = given.get("currency", "EUR"), int(given.get("decimals", 2))
        return terms.Open(currency, decimals, given.get("floor", "0"), signers, options)
    closed = given["closed"] == "yes" if "closed" in given else None
    return terms.Update("floor" in given, given.get("floor"), closed, signers, options)


def movement(action, values, postings, given, shared):
    hold_s = int(given["hold_s"]) if "hold_s" in given else None
    amount, date = given.get("amount"), given.get("date")
    if action == "lock":
        return terms.LockPeriod(None if values == ["none"] else values[0], Options(**shared))
    if action in {"post", "draw"}:
        draw = None
        if action == "draw":
            bounds = given.get("at_least", amount), given.get("up_to", amount)
            draw = terms.Draw(tuple(values[0].split(",")), values[1], "EUR", *bounds)
        ranges = [[part or None for part in given["if"].split(":")]] if "if" in given else []
        conditions = tuple(terms.AvailableRange(*one) for one in ranges)
        options = Options(draw=draw, if_available=conditions, **shared)
        return terms.TransferTerms(postings=postings, hold_s=hold_s, date=date, options=options)
    original = id_of(values[0])
    if action == "capture":
        options = Options(postings=postings, final="final" not in given, **shared)
        return terms.Capture(original=original, amount=amount, date=date, options=options)
    options = Options(postings=postings, amount=amount, hold_s=hold_s, **shared)
    return FOLLOW_UPS[action](original=original, date=date, options=options)


def requests_of(books, row):
    """Returns the signed operations of a row, and advances the clock to its `at`."""
    texts = list(enumerate(map(str.strip, row.split("&")), len(books.decisions)))
    requests, options = zip(*(build(text, str(number)) for number, text in texts), strict=True)
    books.now_us = max(books.now_us, int(options[0].get("at", 0)) * 1_000_000)
    requests = link(requests) if len(requests) > 1 else requests
    return [signed(raw, *one.get("by", "")) for raw, one in zip(requests, options, strict=True)]


def run(books, row):
    """Decides a row, verifies it like a follower, and returns its decisions."""
    if row.startswith("expire "):
        _, name, at = row.split()
        books.now_us = int(at.removeprefix("at=")) * 1_000_000
        transactions = books.decide(due_holds=[id_of(name)])
    else:
        transactions = books.decide(*requests_of(books, row))
    books.follow(transactions)
    return list(map(decode_decision, transactions))


def show(account):
    held = f"/{format_units(account.held, account.decimals)}" if account.held else ""
    return f"{account.name} {format_units(account.balance, account.decimals)}{held}"


def check_table(table="", books=None):
    """Runs a table on new books with the accounts of `START`, or on `books`. Returns the books."""
    table, books = (START + table, MemoryBooks()) if books is None else (table, books)
    for row in filter(str.strip, table.splitlines()):
        request, *expected = map(str.strip, row.split("|"))
        decisions = run(books, request)
        verdicts = " & ".join(one.reason or "accepted" for one in decisions) or "not recorded"
        changed = {account.name: account for one in decisions for account in one.accounts}
        effects = ", ".join(map(show, changed.values()))
        change = decisions[-1].status_change if decisions else None
        if change and change.transfer != decisions[-1].operation.id:
            effects = f"{effects} [{change.status}]".strip()
        assert [verdicts, effects] == expected, request
    return books
