"""Draws forced operations among a few accounts that are often overdrawn, full, frozen or locked."""

from datetime import UTC, datetime
from uuid import UUID

from bitnexus.cluster.chaos.clients.payment_teller import takes_force
from bitnexus.cluster.chaos.clients.teller import KEYS, BankRequest, postings_between
from bitnexus.consensus.block import InvalidTransactionError

AMOUNTS = ("1", "1", "2", "2", "3", "5", "5", "8", "0.5", "0.001")
HUGE = "9" * 36
"""With two decimals, this is almost the largest amount."""
DAY = "1969-12-30"
ACTIVE = 4
"""Payments name only the newest accounts, so that some accounts are empty and can be closed."""


def forced_request(random, teller, bank):
    """Return the bytes of one request for the model's state `bank`."""
    names = list(bank.accounts)[-ACTIVE:]
    originals = [key for key, booking in bank.bookings.items() if booking.signs][-3:]
    if len(names) < ACTIVE or not random.randrange(30):
        action, subject, fields = _opening(random)
    elif not random.randrange(6):
        action, subject, fields = _restriction(random, bank, random.choice(names))
    elif not originals or not random.randrange(4):
        action, subject, fields = "transfer", "", _payment(random, bank, names)
    else:
        action, subject, fields = _follow_up(random, bank, random.choice(originals))
    if takes_force(action, fields) and random.randrange(4):
        fields["force"] = True
        expired = {"valid_until": datetime.fromtimestamp(0, UTC)}
        fields |= random.choice(({"date": DAY}, {"date": DAY}, expired, *[{}] * 20))
    request = BankRequest(UUID(bytes=random.randbytes(16)), action, subject, fields)
    try:
        return [teller.signed([request])[0].raw]
    except InvalidTransactionError:  # the postings cancel each other
        return []


def _opening(random):
    pick = random.choice
    fields = {"currency": pick("XXXXXXXXXY"), "decimals": pick((2, 2, 2, 2, 0, 3))}
    fields |= {"floor": pick((None, "0", "0", "0", "-4")), "ceiling": pick((None, "0", "3"))}
    return "open", f"account-{random.getrandbits(32)}", fields | pick(({}, {"keys": KEYS[:1]}))


def _restriction(random, bank, name):
    if not random.randrange(8):
        return "lock_period", "", {"through": DAY}
    account = bank.accounts[name]
    if not account.balance and not account.held and random.getrandbits(1):
        return "update", name, {"closed": not account.closed}
    changes = {"frozen": "all"}, {"frozen": "debits"}, {"frozen": None}, {"ceiling": "-9"}
    return "update", name, random.choice(changes)


def _payment(random, bank, names):
    pick = random.choice
    target, *sources = random.sample(names, pick((2, 3, 3)))
    amount = HUGE if not random.randrange(25) else pick(AMOUNTS)
    currency = bank.accounts[target].currency
    fields = {"sources": sources, "to": target, "currency": currency, "amount": amount}
    if random.randrange(3):
        legs = [random.sample(names, 2) for _ in range(pick((0, 0, 1)))]
        postings = [line for leg in legs for line in _lines(random, bank, *leg)]
        fields = {"postings": postings_between(sources[0], target, amount, currency) + postings}
    conditions = {"if_version": {target: 2}}, {"if_available": {target: {"min": "1"}}}
    return fields | {"hold_s": pick((None, 1, 600, 600))} | pick((*conditions, *[{}] * 10))


def _follow_up(random, bank, original):
    pick = random.choice
    booking = bank.bookings[original]
    action = "reverse"
    if booking.deadline_us is not None:
        action = pick(("capture", "capture", "capture", "increase", "increase", "void"))
    payers = [name for name, sign in booking.signs.items() if sign < 0]
    payees = [name for name, sign in booking.signs.items() if sign > 0]
    legs = [(pick(payers), pick(payees)) for _ in range(pick((1, 1, 2)))]
    if (action == "reverse") != (random.randrange(12) == 0):
        legs = [leg[::-1] for leg in legs]
    postings = [line for leg in legs for line in _lines(random, bank, *leg)]
    parts = [{"amount": pick(AMOUNTS)}, {"postings": postings}]
    fields = pick([*parts, {}] if action in {"void", "reverse"} else parts)
    if action == "capture":
        fields["final"] = not random.randrange(3)
    if not random.randrange(25):
        original = pick([*sorted(bank.declined)[-3:], *list(bank.bookings)[-3:]])
    return action, str(UUID(bytes=original)), fields


def _lines(random, bank, payer, payee):
    currency = bank.accounts[payer].currency if random.randrange(15) else "Z"
    return postings_between(payer, payee, random.choice(AMOUNTS), currency)
