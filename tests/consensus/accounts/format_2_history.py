"""A seeded history of operations in the bytes of chain format 2, some of them invalid.

This module imports only what version 0.3 also has, so that version can decide the same history.
"""

from hashlib import sha256
from random import Random
from uuid import UUID

from bitnexus.consensus.accounts.operations import check_operation
from bitnexus.consensus.payload import ENCODER, InvalidTransactionError
from tests.consensus.accounts.signers import key_of, signed

NAMES = "ada", "bob", "cy", "dan", "eve", "usd", "usd2"
AMOUNTS = *("1", "2", "5") * 4, "0.5", "0.01", "0.001", "40", "6" + "0" * 35
FLOORS = None, None, "0", "-20", "-20", "3", "-0.001"


def digest_of(books, seed):
    """Decides the history on `MemoryBooks` of format 2, and hashes every recorded byte."""
    random, digest, transfers, holds = Random(seed), sha256(), [bytes(16)], [bytes(16)]
    for _ in range(200):
        books.now_us += random.choice([0, 500_000, 1_000_000])
        requests = [_operation(random, transfers, holds) for _ in range(random.randint(1, 5))]
        due = list(dict.fromkeys(random.choices(holds[-8:], k=random.randint(0, 2))))
        recorded = books.decide(*filter(is_valid, requests), due_holds=due)
        books.follow(recorded)
        digest.update(ENCODER.encode(recorded))
        for ids in (transfers, holds):  # most follow-ups should have an accepted original
            ids[1:] = [one for one in ids[1:][-8:] if _is_accepted(books.decision(one))]
    return digest.hexdigest()


def _is_accepted(decision):
    return decision is not None and decision.reason is None


def is_valid(raw):
    try:
        check_operation(raw)
    except InvalidTransactionError:
        return False
    return True


def _operation(random, transfers, holds):
    pick, operation_id = random.choice, random.randbytes(16)
    kind = pick(["open", "update", *["transfer"] * 9, "capture", "capture", "void", "reverse"])
    kind = "open" if transfers[1:] + holds[1:] == [] and random.random() < 0.7 else kind
    scope, texts = pick(NAMES), (pick([None, "1970-01-01"]), pick([None, "memo"]), None)
    keys = pick([(), (), (), ([1, [key_of("a")]],), ([0, []],)])
    if kind == "open":
        terms = _currency(scope), pick([2, 2, 2, 0, 3]), pick(FLOORS), *keys
    elif kind == "update":
        terms = (
            *pick([(False, None), (True, pick(FLOORS))]),
            pick([None, False, False, True]),
            *keys,
        )
    elif kind == "transfer":
        postings = []
        for _ in range(pick([1, 1, 1, 2, 3])):
            payer, payee = random.sample(pick([NAMES[:5]] * 5 + [NAMES[5:], NAMES]), 2)
            amount, currency = pick(AMOUNTS), _currency(payer)
            postings += pick([list, reversed])(
                [(payer, f"-{amount}", currency), (payee, amount, currency)]
            )
        scope = min(name for name, amount, _ in postings if amount.startswith("-"))
        hold_s = pick([None, None, 2, 9])
        terms = *texts, postings, hold_s, pick([[]] * 9 + [[(pick(NAMES), random.randint(1, 9))]])
        (holds if hold_s else transfers).append(operation_id)
    else:
        original = pick(pick([transfers if kind == "reverse" else holds] * 5 + [transfers])[-3:])
        scope, terms = str(UUID(bytes=original)), (*texts, original)
        if kind == "capture":
            terms = *terms, pick([None, pick(AMOUNTS)])
        transfers += [operation_id] * (kind == "capture")
    raw = ENCODER.encode((operation_id, scope, kind, None, (kind, *terms), ()))
    return signed(raw, "a") if random.random() < 0.5 and is_valid(raw) else raw


def _currency(name):
    return "USD" if name.startswith("usd") else "EUR"
