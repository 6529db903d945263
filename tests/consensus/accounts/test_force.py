"""Forced operations, as tables. `payment_tables.py` explains the notation.

Every table starts with the accounts bank (no floor), ada (100.00), bob (10.00), shop and fees.
"""

import json
from uuid import UUID

import pytest
from msgspec import msgpack

from bitnexus.consensus.accounts.operations import FORCE_FORMAT, Posting, check_operation
from bitnexus.consensus.accounts.results import Amounts, StatusChange, TransferStatus
from bitnexus.consensus.block import InvalidBlockError
from bitnexus.consensus.decisions import ITEMIZED, decode_stored
from bitnexus.consensus.payload import ENCODER, InvalidTransactionError
from tests.consensus.accounts.format_5_chain import vectors
from tests.consensus.accounts.memory_books import MemoryBooks
from tests.consensus.accounts.payment_tables import (
    START,
    build,
    check_table,
    id_of,
    requests_of,
    run,
)
from tests.house_rules import ROOT

HUGE = "6" + "0" * 35
TABLES = {
    "a forced debit is a debt that deposits repay": """
        post bob=-25 shop=25                | insufficient_funds |
        post bob=-25 shop=25 force=yes      | accepted | bob -15.00, shop 25.00
        post bank=-15 bob=15                | accepted | bank -125.00, bob 0.00
        post bob=-1 shop=1                  | insufficient_funds |
        post bank=-1 bob=1                  | accepted | bank -126.00, bob 1.00
        post bob=-1 shop=1                  | accepted | bob 0.00, shop 26.00
    """,
    "freezes and ceilings are ignored": """
        update ada frozen=debits            | accepted | ada 100.00
        update shop frozen=all ceiling=1    | accepted | shop 0.00
        t: post ada=-5 shop=5 force=yes     | accepted | ada 95.00, shop 5.00
        h: post ada=-96 shop=96 hold_s=9 force=yes | accepted | ada 95.00/96.00
        increase h amount=4                 | account_frozen |
        increase h amount=4 force=yes       | accepted | ada 95.00/100.00 [held]
        capture h                           | account_frozen |
        capture h amount=100 force=yes      | accepted | ada -5.00, shop 105.00 [captured]
        update ada frozen=all ceiling=-5    | accepted | ada -5.00
        reverse t                           | account_frozen |
        reverse t force=yes                 | accepted | ada 0.00, shop 100.00 [reversed]
    """,
    "the other rules still apply": f"""
        update fees closed=yes              | accepted | fees 0.00
        post ada=-1 fees=1 force=yes        | account_closed |
        post ada=-1 eve=1 force=yes         | unknown_account |
        post ada=-1:USD shop=1:USD force=yes | currency_mismatch |
        post ada=-0.001 shop=0.001 force=yes | too_many_decimals |
        post ada=-1 shop=1 force=yes if=ada:101: | condition_failed |
        post ada=-1 shop=1 until=1 at=1 force=yes | request_expired |
        post ada=-{HUGE} shop={HUGE} ada=-{HUGE} shop={HUGE} force=yes | overflow |
        h: post ada=-1 shop=1 hold_s=9      | accepted | ada 100.00/1.00
        lock 1970-01-01 at=86400            | accepted |
        post ada=-1 shop=1 date=1970-01-01 force=yes | period_locked |
        capture h amount=1 date=1970-01-01 force=yes | period_locked |
        increase h amount=1 force=yes       | hold_expired |
    """,
    "the last source gives what the others lack": """
        update bob frozen=all               | accepted | bob 10.00
        draw bob,ada shop amount=4 force=yes | accepted | bob 6.00, shop 4.00
        draw bob,ada shop amount=150 force=yes | accepted | bob 0.00, ada -44.00, shop 154.00
        draw ada,bank,bob shop amount=1 force=yes | accepted | bank -111.00, shop 155.00
        draw ada,bob shop amount=1 force=yes | accepted | bob -1.00, shop 156.00
    """,
    "a chargeback after a payout": """
        t: post ada=-30 shop=30             | accepted | ada 70.00, shop 30.00
        post shop=-30 bank=30               | accepted | shop 0.00, bank -80.00
        reverse t amount=20                 | insufficient_funds |
        reverse t amount=20 force=yes       | accepted | ada 90.00, shop -20.00 [posted]
        reverse t amount=11 force=yes       | exceeds_transfer |
        reverse t force=yes                 | accepted | ada 100.00, shop -30.00 [reversed]
        reverse t force=yes                 | already_reversed |
    """,
    "a tip above the hold": """
        h: post bob=-10 shop=10 hold_s=9    | accepted | bob 10.00/10.00
        capture h amount=12                 | exceeds_hold |
        c: capture h amount=12 force=yes    | accepted | bob -2.00, shop 12.00 [captured]
        capture h                           | not_held |
        reverse c amount=2                  | accepted | bob 0.00, shop 10.00 [posted]
        reverse c                           | accepted | bob 10.00, shop 0.00 [reversed]
    """,
    "a hold is captured after any end, and leaves other holds alone": """
        other: post ada=-7 shop=7 hold_s=99 | accepted | ada 100.00/7.00
        h: post ada=-20 shop=20 hold_s=9    | accepted | ada 100.00/27.00
        expire h at=9                       | accepted | ada 100.00/7.00 [expired]
        capture h amount=20                 | hold_expired |
        capture h amount=20 force=yes       | accepted | ada 80.00/7.00, shop 20.00 [captured]
        capture h amount=1 final=no force=yes | accepted | ada 79.00/7.00, shop 21.00 [captured]
        increase h amount=1 force=yes       | not_held |
        void other                          | accepted | ada 79.00 [voided]
        capture other amount=9 force=yes    | accepted | ada 70.00, shop 30.00 [captured]
        expire other at=99                  | not recorded |
    """,
    "only an accepted hold can be captured": """
        no: post bob=-11 shop=11 hold_s=9   | insufficient_funds |
        capture no amount=1 force=yes       | not_held |
        t: post ada=-1 shop=1               | accepted | ada 99.00, shop 1.00
        capture t amount=1 force=yes        | not_held |
        h: post ada=-1 shop=1 hold_s=9      | accepted | ada 99.00/1.00
        i: increase h amount=1              | accepted | ada 99.00/2.00 [held]
        capture i amount=1 force=yes        | not_held |
        capture never amount=1 force=yes    | unknown_transfer |
    """,
    "a capture names only the hold's accounts, which must be open": """
        h: post ada=-10 shop=9 fees=1 hold_s=9 | accepted | ada 100.00/10.00
        capture h bob=-1 shop=1 force=yes   | exceeds_hold |
        capture h shop=-1 ada=1 force=yes   | exceeds_hold |
        capture h amount=11 force=yes       | not_divisible |
        capture h ada=-0.001 shop=0.001 force=yes | too_many_decimals |
        update fees closed=yes              | accepted | fees 0.00
        capture h ada=-12 shop=11 fees=1 force=yes | account_closed |
        capture h ada=-12 shop=12 fees=0 force=yes | accepted | ada 88.00, shop 12.00 [captured]
    """,
    "a capture that is not final keeps the rest reserved until the expiry": """
        h: post ada=-20 shop=20 hold_s=9    | accepted | ada 100.00/20.00
        capture h amount=5 final=no at=10 force=yes | accepted | ada 95.00/15.00, shop 5.00 [held]
        capture h amount=5                  | hold_expired |
        expire h at=11                      | accepted | ada 95.00 [captured]
        g: post ada=-20 shop=20 hold_s=9    | accepted | ada 95.00/20.00
        capture g amount=21 final=no force=yes | accepted | ada 74.00, shop 26.00 [captured]
    """,
    "the excess comes from the payers like a transfer from sources": """
        h: draw bob,ada shop amount=4 hold_s=9 | accepted | bob 10.00/4.00
        capture h amount=15 force=yes | accepted | bob 0.00, ada 95.00, shop 15.00 [captured]
        capture h amount=96 force=yes       | accepted | ada -1.00, shop 111.00 [captured]
    """,
    "a payer uses only its own reservation, and the remainder stays balanced": """
        h: post ada=-6 bob=-4 shop=9 fees=1 hold_s=9 | accepted | ada 100.00/6.00, bob 10.00/4.00
        capture h bob=-5 fees=5 final=no force=yes | accepted | bob 5.00, fees 5.00 [held]
        capture h                           | accepted | ada 94.00, shop 6.00 [captured]
    """,
    "a hold in several currencies is cleared at another rate": """
        open usd currency=USD               | accepted | usd 0.00
        open cy currency=USD                | accepted | cy 0.00
        h: post ada=-9 bob=9 usd=-8:USD cy=8:USD hold_s=9 force=yes | accepted | \
            ada 100.00/9.00, usd 0.00/8.00
        capture h ada=-10 bob=10 usd=-5:USD cy=5:USD final=no force=yes | accepted | \
            ada 90.00, bob 20.00, usd -5.00/3.00, cy 5.00 [held]
        capture h                           | accepted | usd -8.00, cy 8.00 [captured]
    """,
    "keys are never bypassed": """
        update ada keys=a                   | accepted | ada 100.00
        post ada=-1 shop=1 force=yes        | signature_required |
        draw bob,ada shop amount=1 force=yes | signature_required |
        t: post bob=-1 ada=1                | accepted | bob 9.00, ada 101.00
        reverse t force=yes                 | signature_required |
        h: post ada=-10 shop=10 hold_s=9 by=a | accepted | ada 101.00/10.00
        increase h amount=1 force=yes       | signature_required |
        capture h amount=10.01 force=yes    | signature_required |
        capture h amount=4 final=no force=yes | accepted | ada 97.00/6.00, shop 4.00 [held]
        capture h amount=6 at=8 force=yes   | accepted | ada 91.00, shop 10.00 [captured]
        capture h amount=1 force=yes        | signature_required |
        capture h amount=1 force=yes by=a   | accepted | ada 90.00, shop 11.00 [captured]
    """,
    "the signature of a hold ends at the deadline, even before the expiry is recorded": """
        update ada keys=a                   | accepted | ada 100.00
        h: post ada=-10 shop=10 hold_s=9 by=a | accepted | ada 100.00/10.00
        capture h amount=10 at=9 force=yes  | signature_required |
        capture h amount=4 at=9 force=yes   | signature_required |
        capture h amount=4 at=9 force=yes by=a | accepted | ada 96.00, shop 4.00 [captured]
    """,
    "a payee cannot divide a signed hold with force": """
        update ada keys=a                   | accepted | ada 100.00
        h: post ada=-10 shop=9 fees=1 hold_s=9 by=a | accepted | ada 100.00/10.00
        capture h ada=-10 fees=10 force=yes | signature_required |
        capture h ada=-1 fees=1 force=yes   | signature_required |
        capture h ada=-10 shop=9 fees=1 force=yes | accepted | \
            ada 90.00, shop 9.00, fees 1.00 [captured]
    """,
    "only the forced member of a group is forced": """
        post bob=-11 shop=11 force=yes & post bob=-1 fees=1 | group_declined & insufficient_funds |
        post bob=-1 fees=1 & post bob=-11 shop=11 force=yes | accepted & accepted | \
            bob -2.00, fees 1.00, shop 11.00
    """,
}


def started():
    return check_table(START, MemoryBooks(FORCE_FORMAT))


@pytest.mark.parametrize("title", TABLES)
def test_table(title):
    check_table(TABLES[title], started())


@pytest.mark.parametrize(
    ("request_text", "message"),
    [
        ("draw ada shop", "force: cannot be combined with `up_to`"),
        ("draw ada shop up_to=2 at_least=1", "force: cannot be combined with `up_to`"),
        ("capture h", "force: needs `amount` or `postings`"),
        ("void h", "force: is not allowed in `void`"),
        ("open cy", "force: is not allowed in `open`"),
        ("update cy floor=1", "force: is not allowed in `update`"),
        ("lock 2026-01-31", "force: is not allowed in `lock_period`"),
    ],
)
def test_an_invalid_forced_request_names_its_cause(request_text, message):
    with pytest.raises(InvalidTransactionError, match=message):
        build(f"{request_text} force=yes")


def test_the_vectors_are_unchanged():
    assert json.loads((ROOT / "tests/vectors/forced.json").read_text()) == vectors()


def test_force_has_one_encoding():
    head = id_of("c"), str(UUID(bytes=id_of("h"))), "capture", None
    capture = "capture", None, None, None, id_of("h"), "1"
    raw, _ = build("c: capture h amount=1 final=no force=yes")
    assert ENCODER.encode((*head, (*capture, {"final": False, "force": True}), ())) == raw
    for options in ({"force": False}, {"force": 1}, {"force": True, "final": False}):
        with pytest.raises(InvalidTransactionError):
            check_operation(msgpack.encode((*head, (*capture, options), ())))


def test_a_forced_capture_records_its_amounts_and_the_holds_deadline():
    books = started()
    run(books, "h: post ada=-1 shop=1 hold_s=9")
    run(books, "void h")
    (capture,) = run(books, "c: capture h amount=1 force=yes")
    assert ITEMIZED == decode_stored(books.decisions[id_of("c")]).verdict
    assert [
        StatusChange(id_of("h"), TransferStatus.CAPTURED, 9_000_000),
        Amounts((Posting("ada", "-1", "EUR"), Posting("shop", "1", "EUR"))),
    ] == capture.results[2:]


@pytest.mark.parametrize(
    "row", ["post ada=-1 shop=1 force=yes", "post ada=-1 shop=1 & post ada=-1 shop=1 force=yes"]
)
def test_a_chain_of_format_4_holds_no_forced_operation(row):
    books = started()
    transactions = books.decide(*requests_of(books, row))
    with pytest.raises(InvalidBlockError, match="needs a newer chain format than 4"):
        books.follow(transactions, chain_format=4)
    books.chain_format = 4
    assert [] == books.decide(*requests_of(books, row))
