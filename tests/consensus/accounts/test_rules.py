"""The rules, as tables. A row is `name: request | verdict | the accounts that change`.

An account is shown as its balance, or as `balance/held`. Amounts are in EUR unless stated. Every
table starts with the accounts bank (no floor), ada, bob and shop, and with 100.00 in ada.
In `keys` and in the signers after `by`, each letter is a key.
"""

from hashlib import sha256
from uuid import UUID

import pytest

from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.node.protocol.input import operations
from tests.consensus.accounts.memory_books import MemoryBooks
from tests.consensus.accounts.payment_tables import show
from tests.consensus.accounts.signers import key_of, signed

START = """
    open bank floor=none            | accepted           | bank 0.00
    open ada                        | accepted           | ada 0.00
    open bob                        | accepted           | bob 0.00
    open shop                       | accepted           | shop 0.00
    deposit: pay bank ada 100       | accepted           | bank -100.00, ada 100.00
"""
NINES = "9" * 38

TABLES = {
    "an account cannot go below its floor": """
        pay ada shop 100.01             | insufficient_funds |
        pay ada shop 100                | accepted           | ada 0.00, shop 100.00
        update ada floor=-20            | accepted           | ada 0.00
        pay ada shop 20.01              | insufficient_funds |
        pay ada shop 20                 | accepted           | ada -20.00, shop 120.00
        update ada floor=50             | accepted           | ada -20.00
        pay shop ada 1                  | accepted           | shop 119.00, ada -19.00
        update ada floor=0.001          | too_many_decimals  |
    """,
    "opening again needs the original definition": """
        open ada                        | accepted           |
        update ada floor=5              | accepted           | ada 100.00
        update ada floor=5.00           | accepted           |
        open ada                        | accepted           |
        open ada floor=5                | account_exists     |
        open ada currency=USD           | account_exists     |
        open ada decimals=3             | account_exists     |
    """,
    "a debit needs the threshold of the account's keys": """
        update ada keys=abc threshold=2 | accepted           | ada 100.00
        pay ada shop 500                | signature_required |
        pay ada shop 1 by=axy           | signature_required |
        pay ada shop 1 hold_s=9 by=b    | signature_required |
        pay ada shop 1 by=ac            | accepted           | ada 99.00, shop 1.00
        pay shop ada 1                  | accepted           | shop 0.00, ada 100.00
        post ada=-1 ada=1 bank=-1 bob=1 | accepted           | bank -101.00, bob 1.00
        update bob keys=x               | accepted           | bob 1.00
        post ada=-1 bob=-1 shop=2 by=ab | signature_required |
        post ada=-1 bob=-1 shop=2 by=abx | accepted          | ada 99.00, bob 0.00, shop 2.00
    """,
    "a signed hold is captured without signatures, but a reversal needs them": """
        update ada keys=a               | accepted           | ada 100.00
        update shop keys=s              | accepted           | shop 0.00
        h: pay ada shop 9 hold_s=9 by=a | accepted           | ada 100.00/9.00
        c: capture h amount=5           | accepted           | ada 95.00, shop 5.00
        reverse c by=a                  | signature_required |
        reverse c by=s                  | accepted           | ada 100.00, shop 0.00
        reverse deposit                 | signature_required |
    """,
    "a lower floor and a change of keys need the current keys": """
        open cy keys=a                  | accepted           | cy 0.00
        update cy floor=5               | accepted           | cy 0.00
        update cy floor=4.99            | signature_required |
        update cy floor=none            | signature_required |
        update cy floor=none by=a       | accepted           | cy 0.00
        update cy floor=-9              | accepted           | cy 0.00
        update cy keys=a                | accepted           |
        update cy keys=ab threshold=1 by=b | signature_required |
        update cy keys=ab threshold=2 by=a | accepted        | cy 0.00
        update cy keys=ab threshold=1 by=a | signature_required |
        update cy keys= by=a            | signature_required |
        update cy keys= by=ab           | accepted           | cy 0.00
        pay cy bob 1                    | accepted           | cy -1.00, bob 1.00
    """,
    "opening again needs the original keys, and does not restore them": """
        open cy keys=a                  | accepted           | cy 0.00
        open cy                         | account_exists     |
        update cy keys=b by=a           | accepted           | cy 0.00
        open cy keys=b                  | account_exists     |
        open cy keys=a                  | accepted           |
        update cy floor=-1 by=a         | signature_required |
        open ada keys=a                 | account_exists     |
        open ada keys=                  | accepted           |
    """,
    "only an empty account can be closed": """
        update ada closed=yes           | account_not_empty  |
        update bob closed=yes           | accepted           | bob 0.00
        pay ada bob 1                   | account_closed     |
        update bob closed=no floor=none | accepted           | bob 0.00
        pay bob ada 1 hold_s=60         | accepted           | bob 0.00/1.00
        update bob closed=yes           | account_not_empty  |
        update eve closed=yes           | unknown_account    |
    """,
    "postings must match their accounts": """
        pay ada eve 1                   | unknown_account    |
        pay ada bob 1 currency=USD      | currency_mismatch  |
        pay ada bob 0.001               | too_many_decimals  |
        post ada=-0.005 ada=-0.005 bob=0.01 | too_many_decimals |
    """,
    "all postings apply or none, after netting": """
        post ada=-10 shop=9.70 bob=0.30 | accepted           | ada 90.00, shop 9.70, bob 0.30
        post ada=-1 bob=-1 shop=2       | insufficient_funds |
        post ada=-500 shop=20 ada=480   | accepted           | ada 70.00, shop 29.70
        post ada=-1 bob=0 shop=1        | accepted           | ada 69.00, shop 30.70
    """,
    "an exchange has four postings": """
        open fx currency=JPY floor=none | accepted           | fx 0
        open yen currency=JPY           | accepted           | yen 0
        post ada=-1 bob=1 fx=-9:JPY yen=9:JPY | accepted | ada 99.00, bob 1.00, fx -9, yen 9
    """,
    "a balance has at most 38 digits": f"""
        open a currency=JPY floor=none  | accepted           | a 0
        open b currency=JPY             | accepted           | b 0
        pay a b {NINES} currency=JPY    | accepted           | a -{NINES}, b {NINES}
        pay a b 1 currency=JPY          | overflow           |
        pay a b 1 currency=JPY hold_s=1 | overflow           |
        pay bank bob {NINES}            | overflow           |
    """,
    "a version condition sees every change": """
        pay ada bob 1 if_version=ada:1  | condition_failed   |
        pay ada bob 1 if_version=ada:2  | accepted           | ada 99.00, bob 1.00
        pay ada bob 1 if_version=ada:2  | condition_failed   |
        pay ada bob 1 if_version=eve:1  | unknown_account    |
    """,
    "a hold reserves money and is captured once": """
        h: pay ada shop 60 hold_s=60    | accepted           | ada 100.00/60.00
        pay ada bob 40.01               | insufficient_funds |
        capture h amount=60.01          | exceeds_hold       |
        capture h amount=0.001          | too_many_decimals  |
        update ada floor=99             | accepted           | ada 100.00/60.00
        c: capture h amount=42          | accepted           | ada 58.00, shop 42.00
        capture h                       | not_held           |
        void h                          | not_held           |
        reverse h                       | not_reversible     |
        reverse c                       | accepted           | ada 100.00, shop 0.00
    """,
    "a hold with three postings is captured only in full": """
        h: post ada=-10 shop=9 bob=1 hold_s=60 | accepted    | ada 100.00/10.00
        capture h amount=5              | not_divisible      |
        capture h                       | accepted           | ada 90.00, shop 9.00, bob 1.00
    """,
    "a hold stays open if its credited account is closed": """
        h: pay ada shop 60 hold_s=60    | accepted           | ada 100.00/60.00
        update shop closed=yes          | accepted           | shop 0.00
        capture h                       | account_closed     |
        v: void h                       | accepted           | ada 100.00
        capture h                       | not_held           |
        reverse v                       | not_reversible     |
    """,
    "a hold expires at its deadline": """
        h: pay ada shop 60 hold_s=60    | accepted           | ada 100.00/60.00
        expire h at=59                  | not recorded       |
        capture h at=60                 | hold_expired       |
        void h                          | hold_expired       |
        expire h                        | accepted           | ada 100.00
        expire h                        | not recorded       |
        capture h                       | hold_expired       |
    """,
    "a transfer is reversed once, subject to floors": """
        t: pay ada shop 30              | accepted           | ada 70.00, shop 30.00
        pay shop bob 1                  | accepted           | shop 29.00, bob 1.00
        reverse t                       | insufficient_funds |
        pay bob shop 1                  | accepted           | bob 0.00, shop 30.00
        r: reverse t                    | accepted           | ada 100.00, shop 0.00
        reverse t                       | already_reversed   |
        reverse r                       | not_reversible     |
    """,
    "only a recorded transfer has follow-ups": """
        d: pay bob ada 1 hold_s=60      | insufficient_funds |
        o: open eve                     | accepted           | eve 0.00
        capture d                       | not_held           |
        reverse d                       | not_reversible     |
        capture deposit                 | not_held           |
        reverse o                       | unknown_transfer   |
        void never                      | unknown_transfer   |
    """,
}
CONVERSIONS = {
    "floor": lambda text: None if text == "none" else text,
    "closed": "yes".__eq__,
    "decimals": int,
    "hold_s": int,
    "at": int,
    "keys": lambda text: list(map(key_of, text)),
    "threshold": int,
    "by": list,
    "if_version": lambda text: {text.split(":")[0]: int(text.split(":")[1])},
}


def id_of(name):
    return UUID(bytes=sha256(name.encode()).digest()[:16])


def build(action, values, options):
    if action == "open":
        return operations.open_operation(*values, **{"currency": "EUR"} | options)
    if action == "update":
        return operations.update_operation(*values, **options)
    if action == "pay":
        postings = operations.simple_postings(*values, options.pop("currency", "EUR"))
        return operations.transfer_operation(postings, **options)
    if action == "post":
        lines = [(account, *f"{amount}:EUR".split(":")[:2]) for account, amount in values]
        return operations.transfer_operation(operations.postings_of(lines), **options)
    return operations.follow_up_operation(action, id_of(*values), **options)


def run(books, request):
    name, _, request = request.rpartition(": ")
    action, *words = request.split()
    values = [word for word in words if "=" not in word]
    pairs = [word.split("=") for word in words if "=" in word]
    if action == "post":
        values = [pair for pair in pairs if pair[0] not in CONVERSIONS]
    options = {
        key: CONVERSIONS.get(key, str)(text) for key, text in pairs if [key, text] not in values
    }
    books.now_us = max(books.now_us, options.pop("at", 0) * 1_000_000)
    if action == "expire":
        transactions = books.decide(due_holds=[id_of(*values).bytes])
    else:
        options["operation_id"] = id_of(name or str(len(books.decisions)))
        signers = options.pop("by", ())
        transactions = books.decide(signed(build(action, values, options), *signers))
    books.follow(transactions)
    return decode_decision(*transactions) if transactions else None


@pytest.mark.parametrize("title", TABLES)
def test_table(title):
    books = MemoryBooks(chain_format=2)
    for row in filter(str.strip, (START + TABLES[title]).splitlines()):
        request, *expected = map(str.strip, row.split("|"))
        versions = {name: account.version for name, account in books.accounts.items()}
        decision = run(books, request)
        verdict = "not recorded" if decision is None else decision.reason or "accepted"
        changed = [] if decision is None else decision.accounts
        assert [verdict, ", ".join(map(show, changed))] == expected, request
        assert [one.version for one in changed] == [
            versions.get(one.name, 0) + 1 for one in changed
        ]
