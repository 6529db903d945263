"""The rules agree with the reference model on seeded requests. The checker detects errors."""

from collections import Counter
from fractions import Fraction
from random import Random
from uuid import UUID

import pytest

from bitnexus.cluster.chaos.teller import ACCOUNTS, KEYS, BankRequest, Teller
from bitnexus.cluster.checker.bank import Balance, BalanceRead, BankRule, Replay, decode_recorded
from bitnexus.cluster.checker.check import Tally, Write, WriteOutcome
from bitnexus.consensus.accounts.results import DeclineReason
from bitnexus.consensus.block import (
    InvalidTransactionError,
    decode_transaction,
    encode_transaction,
    transaction_id,
)
from bitnexus.consensus.decisions import is_decision
from bitnexus.node.input.operations import open_operation
from tests.consensus.accounts.memory_books import MemoryBooks

ACTIONS = {"open", "update", "transfer", "capture", "void", "expire", "reverse", "condition"}
CLUSTER_ID = bytes(32)
NEAR_LIMIT = "9" * 20
"""With 18 decimals, this is almost the largest amount."""


class Comparison:
    """Decides blocks like a leader, verifies them like a follower, and replays them."""

    def __init__(self):
        self.books, self.tally, self.seen, self.index = MemoryBooks(), Tally(), Counter(), 0
        self.replay = Replay(self.tally, CLUSTER_ID)

    def seal(self, requests, due_holds=()):
        """Returns the requests that did not fit into the block."""
        # A cache enables the C library. The leader and the follower take turns to use it.
        caches = [None, ()]
        leader, follower = caches if self.index % 2 else caches[::-1]
        transactions = self.books.decide(*requests, due_holds=due_holds, cache=leader)
        self.books.follow(transactions, cache=follower)
        self.index += 1
        for raw in transactions:
            if is_decision(raw):
                decision = decode_recorded(raw)
                self.replay.add_decision(decision, self.index, self.books.now_us)
                self.seen.update([decision.verdict, (decision.request.action, decision.verdict)])
            else:
                self.replay.add_record(transaction_id(raw), decode_transaction(raw).user_id)
        sealed = set(map(transaction_id, transactions))
        return [raw for raw in requests if transaction_id(raw) not in sealed]


def workload_request(random, teller, _bank):
    if random.randrange(10):
        return [request.raw for request in teller.draw()]
    user = random.choice(("ada", "bob"))
    return [
        encode_transaction(transaction_id=random.randbytes(16), user_id=user, kind="x", payload=0)
    ]


def extreme_request(random, teller, bank):
    """Draws from every combination of three accounts, limits of amounts, and any earlier id."""
    pick, name = random.choice, lambda: random.choice("abc")
    amounts = ("0", "1", "1", "2", "0.5", "0.000000000000000001", NEAR_LIMIT)
    floor = pick((None, None, "0", "1", "-2", "0.5", f"-{NEAR_LIMIT}", NEAR_LIMIT + "0"))
    postings = [
        (name(), sign + amount, currency)
        for _ in range(pick((1, 1, 1, 2, 3)))
        for amount, currency in [(pick(amounts), pick("XXXXXXXXY"))]
        for sign in "-+"
    ]
    transfer = {"postings": postings, "hold_s": pick((None, None, 1, 3))}
    transfer["if_version"] = pick((None, None, None, {pick("abcd"): random.randint(1, 4)}))
    used = pick((sorted(bank.declined), *[list(bank.bookings)[-3:]] * 4))
    original = str(UUID(bytes=pick([*used, *bank.last_records.values(), bytes(16)])))
    lock = pick(({}, {}, {"keys": []}, {"keys": KEYS[:1]}, {"keys": KEYS, "threshold": 2}))
    definition = {"currency": "X", "decimals": pick((0, 18, 18)), "floor": floor}
    action, subject, fields = pick(
        (
            ("open", name(), definition | lock),
            ("update", name(), pick(({"floor": floor}, {"closed": pick((True, False, False))}))),
            ("update", name(), pick(({"floor": floor, "closed": False}, {})) | lock),
            *[("transfer", "", transfer)] * 5,
            ("capture", original, {"amount": pick((None, None, *amounts))}),
            (pick(("void", "reverse", "reverse")), original, {}),
            ("record", "a", {"kind": "x", "payload": 0, "if_last": pick((None, original))}),
        )
    )
    try:
        request = BankRequest(UUID(bytes=random.randbytes(16)), action, subject, fields)
        return [one.raw for one in teller.signed([request])]
    except InvalidTransactionError:
        return []


def compare(seed, draw, blocks):
    random, run, queue = Random(seed), Comparison(), []
    teller = Teller(random, CLUSTER_ID)
    for _ in range(blocks):
        for _ in range(random.randrange(10)):
            queue += draw(random, teller, run.replay.bank)
        run.books.now_us += random.choice((0, 1, 499_999, 500_000, 500_000))
        due = run.replay.overdue(run.books.now_us) if random.getrandbits(1) else []
        ended = list(run.books.status_changes)[-1:]  # the index can list a hold that has ended
        queue = run.seal(queue, [*due, *ended])
        assert [] == run.tally.breaches, f"seed {seed}"
        assert not set(due) & set(run.replay.overdue(run.books.now_us))
        bank = run.replay.bank
        teller.versions = {name: account.version for name, account in bank.accounts.items()}
        teller.last = {user: UUID(bytes=last) for user, last in bank.last_records.items()}
    return run.seen


@pytest.mark.parametrize("draw", [workload_request, extreme_request])
@pytest.mark.parametrize("seeds", [60, pytest.param(3_000, marks=pytest.mark.thorough)])
def test_the_rules_agree_with_the_model(draw, seeds):
    seen = sum((compare(seed, draw, blocks=30) for seed in range(seeds)), Counter())
    assert set() == set(DeclineReason) - seen.keys()
    assert ACTIONS == {action for action in ACTIONS if seen[action, "accepted"]}


DEPOSIT, PAYMENT = UUID(int=1), UUID(int=2)


def pay(identifier, source, target):
    postings = [(source, "-5", "EUR"), (target, "5", "EUR")]
    return BankRequest(identifier, "transfer", "", {"postings": postings}).raw


@pytest.fixture
def run():
    """Block 1 opens the accounts, and block 2 deposits 5 EUR for ada."""
    run = Comparison()
    run.seal([open_operation(name, **fields) for name, fields in ACCOUNTS.items()])
    run.seal([pay(DEPOSIT, "bank", "ada")])
    return run


def write(identifier, **fields):
    times = {"client": 0, "invoke_us": 0, "complete_us": 1}
    return Write(**times, user="", id=identifier.bytes, content=b"", **fields)


def read(index, found):
    found = found and Balance(found[0], Fraction(found[1]), Fraction(0))
    return BalanceRead(
        client=1, invoke_us=2, complete_us=3, index=index, account="ada", found=found
    )


RECEIPT = write(DEPOSIT, outcome=WriteOutcome.ACKNOWLEDGED, place=(2, 0), verdict="accepted")


@pytest.mark.parametrize(
    ("calls", "rules"),
    [
        ([RECEIPT, read(2, (2, 5))], set()),
        ([read(1, (1, 0)), read(0, None)], set()),
        ([RECEIPT, read(1, (1, 0))], {BankRule.BALANCE}),
        ([read(2, (2, 6))], {BankRule.BALANCE}),
        ([read(2, None)], {BankRule.BALANCE}),
        ([write(DEPOSIT, verdict="insufficient_funds")], {BankRule.OUTCOME}),
        ([write(PAYMENT, verdict="insufficient_funds")], {BankRule.OUTCOME}),
        ([write(DEPOSIT, follows=PAYMENT.bytes)], {BankRule.BATCH}),
        ([write(PAYMENT, follows=DEPOSIT.bytes)], set()),
    ],
)
def test_calls_are_compared_with_the_chain(run, calls, rules):
    run.replay.check_calls(calls)
    assert rules == run.tally.found.keys()


@pytest.mark.parametrize(
    ("ada", "bob", "rules"),
    [
        ("0", "500", set()),
        ("0", "501", {BankRule.MODEL, BankRule.SUMS}),
        ("-1", "501", {BankRule.MODEL, BankRule.FLOOR}),
    ],
)
def test_forged_balances_are_detected(run, ada, bob, rules):
    decision = decode_recorded(*run.books.decide(pay(PAYMENT, "ada", "bob")))
    decision.results[0][6], decision.results[1][6] = ada, bob
    run.replay.add_decision(decision, 3, 0)
    assert rules == run.tally.found.keys()
