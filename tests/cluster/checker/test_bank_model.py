"""The rules agree with the reference model on seeded requests. The checker detects errors."""

import re
from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime
from fractions import Fraction
from random import Random
from uuid import UUID

import pytest

from bitnexus.cluster.chaos.clients.payment_teller import PaymentTeller, linked, takes_force
from bitnexus.cluster.chaos.clients.teller import ACCOUNTS, KEYS, BankRequest
from bitnexus.cluster.checker.bank import Balance, BalanceRead, Replay
from bitnexus.cluster.checker.bank_decoding import decode_recorded
from bitnexus.cluster.checker.bank_invariants import BankRule
from bitnexus.cluster.checker.check import Tally, Write, WriteOutcome
from bitnexus.consensus.accounts.results import DeclineReason
from bitnexus.consensus.block import (
    InvalidTransactionError,
    decode_transaction,
    encode_transaction,
    transaction_id,
)
from bitnexus.consensus.decisions import is_decision
from bitnexus.node.protocol.input.operations import open_operation
from tests.cluster.checker.force_defects import FORCE_DEFECTS, ignores_the_time, in_forced
from tests.cluster.checker.forced_requests import forced_request
from tests.cluster.simulation.defects import planted
from tests.consensus.accounts.memory_books import MemoryBooks
from tests.consensus.accounts.payment_tables import requests_of

ACTIONS = {"open", "update", "transfer", "capture", "void", "expire", "reverse", "condition"}
ACTIONS |= {"increase", "lock_period"}
CLUSTER_ID = bytes(32)
DAYS = "1969-12-30", "1969-12-31", "1970-01-01"
"""The first blocks are sealed on the last of these days."""
NEAR_LIMIT = "9" * 20
"""With 18 decimals, this is almost the largest amount."""


class Comparison:
    """Decides blocks like a leader, verifies them like a follower, and replays them."""

    def __init__(self):
        self.books, self.tally, self.seen, self.index = MemoryBooks(), Tally(), Counter(), 0
        self.replay = Replay(self.tally, CLUSTER_ID)

    def seal(self, requests, due_holds=()):
        """Returns the requests that did not fit into the block."""
        transactions = self.books.decide(*requests, due_holds=due_holds)
        self.books.follow(transactions)
        self.index += 1
        for raw in transactions:
            if not is_decision(raw):
                self.replay.add_record(transaction_id(raw), decode_transaction(raw).user_id)
        decisions = [decode_recorded(raw) for raw in transactions if is_decision(raw)]
        self.replay.add_decisions(decisions, self.index, self.books.now_us, self.books.chain_format)
        self.verdicts = {UUID(bytes=one.request.id): one.verdict for one in decisions}
        for decision in decisions:
            self.seen.update([decision.verdict, (decision.request.action, decision.verdict)])
        sealed = set(map(transaction_id, transactions))
        return [raw for raw in requests if transaction_id(raw) not in sealed]


def workload_request(random, teller, _bank):
    if random.randrange(10):
        return [request.raw for request in teller.draw()]
    user = random.choice(("ada", "bob"))
    return [
        encode_transaction(transaction_id=random.randbytes(16), user_id=user, kind="x", payload=0)
    ]


def extreme_operation(random, bank):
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
    return BankRequest(UUID(bytes=random.randbytes(16)), action, subject, fields)


def extreme_payment(random, bank, earlier):
    """Draws like `extreme_operation` from the fields of format 3. `earlier` are group members."""
    pick, amounts = random.choice, ("1", "1", "1", "2", "3", "0.5", "0.000000000000000001")
    amounts += (NEAR_LIMIT,) * random.getrandbits(1)
    target, *sources = random.sample("abc", pick((2, 3, 3)))
    bounds = {"up_to": pick((*amounts, "all", "all")), "at_least": pick((None, "0", *amounts))}
    draw = {"sources": sources, "to": target, "currency": pick("XXXXXXXXXXXXY")}
    draw |= pick((bounds, bounds, {"amount": pick(amounts)})) | {"hold_s": pick((None, 2, 9))}
    draw |= pick(({}, {}, {}, {"if_available": {pick("abcd"): {pick(("min", "max")): "1"}}}))
    wanted = pick(("held", "held", "posted"))
    live = [key for key, one in bank.bookings.items() if one.status == wanted][-3:]
    live += [one.id.bytes for one in earlier if one.action in {"transfer", "capture"}]
    original = pick(live or [bytes(16)])
    is_hold = original in bank.bookings and bank.bookings[original].status == "held"
    follow_up = pick(("capture", "capture", "void", "increase", *["reverse"] * 9 * (not is_hold)))
    postings = [
        (name, sign + amount, currency)
        for _ in range(pick((1, 1, 2)))
        for amount, currency in [(pick(("0", *amounts)), pick("XXXXXXXXXXXXY"))]
        for name, sign in zip(random.sample(pick(("abc", "abc", "abcd")), 2), "-+", strict=True)
    ]
    part = pick(({}, {"amount": pick(amounts)}, {"amount": "1"}, {"postings": postings}))
    part |= {"capture": {"final": pick((True, False, False))}}.get(follow_up, {})
    part |= {"increase": {"hold_s": pick((None, 1, 5))}}.get(follow_up, {})
    controls = {"ceiling": pick((None, None, "0", "2", "-1", "0.5", NEAR_LIMIT + "0"))}
    controls = pick((controls, {"metadata": {"a": 1}}))
    definition = {
        "currency": pick("XXXXXY"),
        "decimals": pick((0, 18)),
        "floor": pick((None, "-9")),
    }
    date = pick(({}, {}, {}, {"date": pick(DAYS)}))
    action, subject, fields = pick(
        (
            *[
                ("open", name, definition | controls)
                for name in "abcd"
                if name not in bank.accounts
            ],
            ("open", pick("abcd"), definition | controls),
            ("update", pick("abc"), controls),
            ("update", pick("abc"), {"frozen": pick((None, None, None, None, "debits", "all"))}),
            ("lock_period", "", {"through": pick((None, *DAYS))}),
            *[("transfer", "", draw | date)] * 4,
            *[(follow_up, str(UUID(bytes=original)), part | date)] * 9 * bool(live),
        )
    )
    if not random.randrange(10):
        until_s = bank.now_us // 1_000_000 + random.randrange(3)
        fields = fields | {"valid_until": datetime.fromtimestamp(until_s, UTC)}
    return BankRequest(UUID(bytes=random.randbytes(16)), action, subject, fields)


def forced(random, bank, request):
    """Returns the request with `force` if it takes that. A capture often names an ended hold."""
    holds = [key for key, booking in bank.bookings.items() if booking.deadline_us is not None]
    if request.action == "capture" and holds and random.getrandbits(1):
        request = request._replace(subject=str(UUID(bytes=random.choice(holds))))
    if not takes_force(request.action, request.fields):
        return request
    return request._replace(fields=request.fields | {"force": True})


def extreme_request(random, teller, bank):
    """Returns the bytes of one operation or of a group, unless they are invalid in themselves."""
    is_group = teller.has_payment_rules and not random.randrange(5)
    requests = []
    for _ in range(random.randint(1, 3) if is_group else 1):
        if teller.has_payment_rules and random.randrange(5) > 1:
            requests.append(extreme_payment(random, bank, requests))
        else:
            requests.append(extreme_operation(random, bank))
        if teller.forces and random.getrandbits(1):
            requests[-1] = forced(random, bank, requests[-1])
    try:
        return [one.raw for one in teller.signed(linked(requests) if is_group else requests)]
    except InvalidTransactionError:
        return []


def compare(seed, draw, blocks, *, forces=False):
    """Decides random blocks until the checker finds a violation, and returns the comparison."""
    random, run, queue = Random(seed), Comparison(), []
    teller, switch_at = PaymentTeller(random, CLUSTER_ID), random.choice((0, 0, 8, 20))
    teller.adds_zeros = seed % 2 == 1
    teller.forces = forces
    if forces:
        switch_at = 0
    for number in range(blocks):
        teller.has_payment_rules, teller.now_us = number >= switch_at, run.books.now_us
        newest = 4 if teller.adds_zeros and number >= switch_at + 5 else 3
        run.books.chain_format = newest if teller.has_payment_rules else 2
        if forces:
            run.books.chain_format = 5
        for _ in range(random.randrange(10)):
            queue += draw(random, teller, run.replay.bank)
        run.books.now_us += random.choice((0, 1, 499_999, 500_000, 500_000))
        due = run.replay.overdue(run.books.now_us) if random.getrandbits(1) else []
        ended = list(run.books.status_changes)[-1:]  # the index can list a hold that has ended
        queue = run.seal(queue, [*due, *ended])
        if run.tally.breaches:
            break
        assert not set(due) & set(run.replay.overdue(run.books.now_us))
        for identifier, verdict in run.verdicts.items():
            teller.observe(identifier, verdict)
        bank = run.replay.bank
        teller.versions = {name: account.version for name, account in bank.accounts.items()}
        teller.last = {user: UUID(bytes=last) for user, last in bank.last_records.items()}
    return run


@pytest.mark.timeout(900)
@pytest.mark.parametrize("times", [1, pytest.param(20, marks=pytest.mark.thorough)])
def test_the_rules_agree_with_the_model(times):
    seen = Counter()
    for draw, seeds in ((workload_request, 10), (extreme_request, 30)):
        for seed in range(seeds * times):
            run = compare(seed, draw, blocks=30)
            assert [] == run.tally.breaches, f"seed {seed}"
            seen += run.seen
    assert set() == set(DeclineReason) - seen.keys() - {"too_large"}
    assert ACTIONS == {action for action in ACTIONS if seen[action, "accepted"]}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("times", [1, pytest.param(20, marks=pytest.mark.thorough)])
def test_forced_operations_agree_with_the_model(times):
    for draw, seeds in ((forced_request, 20), (workload_request, 2), (extreme_request, 5)):
        for seed in range(seeds * times):
            breaches = compare(seed, draw, blocks=30, forces=True).tally.breaches
            assert [] == breaches, f"{draw.__name__}, seed {seed}"


@pytest.mark.parametrize("name", FORCE_DEFECTS)
def test_random_requests_expose_a_defect_of_forced_operations(name):
    plant, found_by = FORCE_DEFECTS[name]
    with planted(plant):
        for seed in range(200):
            breaches = compare(seed, forced_request, blocks=15, forces=True).tally.breaches
            if any(re.search(found_by, breach.detail) for breach in breaches):
                return
    pytest.fail("no seed exposes the defect")


def test_the_model_exposes_an_unsigned_capture_between_the_deadline_and_the_expiry():
    def breaches():
        run = Comparison()
        run.books.chain_format = 5
        rows = "open ada", "open shop", "h: post ada=-1 shop=1 hold_s=1 force=yes"
        for row in (*rows, "update ada keys=a", "capture h amount=1 force=yes at=1"):
            run.seal(requests_of(run.books, row))
        return [breach.detail for breach in run.tally.breaches]

    assert [] == breaches()
    with planted(in_forced("capture", ignores_the_time)):
        assert "is accepted, but the model gives ['signature_required']" in breaches()[0]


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
    for name, cents in {"ada": ada, "bob": bob}.items():
        decision.accounts[name] = replace(decision.accounts[name], balance=Fraction(cents) / 100)
    run.replay.add_decisions([decision], 3, 0, 3)
    assert rules == run.tally.found.keys()


@pytest.mark.parametrize(("chain_format", "rules"), [(5, set()), (4, {BankRule.MODEL})])
def test_a_forced_overdraft_is_valid_only_from_format_5(run, chain_format, rules):
    postings = [("ada", "-8", "EUR"), ("bob", "8", "EUR")]
    request = BankRequest(PAYMENT, "transfer", "", {"postings": postings, "force": True})
    run.books.chain_format = 5
    run.replay.add_decisions([decode_recorded(*run.books.decide(request.raw))], 3, 0, chain_format)
    assert -3 == run.replay.bank.accounts["ada"].balance
    assert rules == run.tally.found.keys()


@pytest.mark.parametrize(
    ("action", "fields", "rule"),
    [("capture", {"hold_s": 9}, BankRule.CAPTURE), ("reverse", {}, BankRule.REFUND)],
)
def test_a_second_follow_up_beyond_the_remainder_is_detected(run, action, fields, rule):
    """The forged decision repeats the changes of a follow-up that took 3 of 5 EUR."""
    postings = [("bank", "-5", "EUR"), ("ada", "5", "EUR")]
    part = {"amount": "3"} | ({"final": False} if action == "capture" else {})
    run.seal([BankRequest(PAYMENT, "transfer", "", {"postings": postings, **fields}).raw])
    before = dict(run.replay.bank.accounts)
    run.seal([BankRequest(UUID(int=3), action, str(PAYMENT), part).raw])
    assert set() == run.tally.found.keys()
    first = decode_recorded(run.books.decisions[UUID(int=3).bytes])
    doubled = {
        name: replace(one, balance=one.balance + one.amount, held=2 * one.held - before[name].held)
        for name, one in first.accounts.items()
    }
    forged = first._replace(request=replace(first.request, id=bytes(16)), accounts=doubled)
    run.replay.add_decisions([forged], 5, 0, 3)
    assert {BankRule.MODEL, rule} == run.tally.found.keys()


@pytest.mark.parametrize("positions", [(0,), (1,), (1, 0), (0, 2)])
def test_an_incomplete_or_mixed_group_is_detected(run, positions):
    members = [BankRequest(UUID(int=n), "lock_period", "", {"through": None}) for n in range(3, 7)]
    requests = [one.raw for one in (*linked(members[:2]), *linked(members[2:]))]
    decisions = [decode_recorded(raw) for raw in run.books.decide(*requests)]
    del decisions[2]
    run.replay.add_decisions([decisions[position] for position in positions], 3, 0, 3)
    assert {BankRule.GROUP} == run.tally.found.keys()


@pytest.mark.parametrize(("states", "declines"), [(1_000, 0), (1_001, 1)])
def test_the_model_has_the_limit_of_account_states(run, states, declines):
    names = [f"stall-{number}" for number in range(499)]
    run.seal([open_operation(name, currency="EUR") for name in names])
    wide = [("bank", "-499", "EUR"), *[(name, "1", "EUR") for name in names]]
    members = [BankRequest(UUID(int=n), "transfer", "", {"postings": wide}) for n in (3, 4)]
    members += [BankRequest(UUID(int=5), "update", "ada", {"frozen": "all"})] * (states - 1_000)
    assert [] == run.seal([one.raw for one in linked(members)])
    assert (declines, []) == (run.seen["too_large"], run.tally.breaches)
