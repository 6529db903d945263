"""A small deterministic chain with every rule of format 3.

`python -m tests.node.proofs.payments_bank` prints the content of `tests/vectors/payments.json`.
"""

import json
import sys
from functools import partial

from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.operations import Draw
from bitnexus.consensus.block import transaction_id
from bitnexus.node.proofs.make import DatedPeriod
from bitnexus.node.protocol.input.operations import (
    lock_operation,
    open_operation,
    postings_of,
    update_operation,
)
from bitnexus.storage.index.recent import Place
from tests.node.proofs.bank import Bank, block_vectors, pay
from tests.storage.bank import ANN, signed
from tests.support.former_ids import follow_up_operation, transfer_operation


def draw(key, sources, at_least, up_to, **terms):
    return transfer_operation(Draw(sources, "shop", "EUR", at_least, up_to), key=key, **terms)


def follow(bank, action, original, key="k", **terms):
    return follow_up_operation(action, bank.ids[original], key=key, **terms)


def payments_bank(switches=(2, 3)):
    bank = Bank(switches)
    opened, after = partial(open_operation, currency="EUR", key="open"), partial(follow, bank)
    bank.decide(
        bank=opened("bank", floor=None),
        ada=opened("ada"),
        voucher=opened("voucher"),
        shop=opened("shop"),
        capped=opened("capped", ceiling="77.77", metadata={"tier": "gold"}),
        deposit=pay("deposit", "bank", "ada", "5000"),
        cent=pay("cent", "bank", "voucher", "0.01"),
    )
    bank.decide(
        up_to=draw("up_to", ("voucher",), None, "1000"),
        nothing=draw("nothing", ("voucher",), "0", "1000"),
        short=draw("short", ("voucher",), "5", "1000"),
        gift=pay("gift", "bank", "voucher", "4"),
        sources=draw("sources", ("voucher", "ada"), "30", "30", reference="order-17"),
        hold=pay("hold", "ada", "shop", "1000", hold_s=600),
        stay=pay("stay", "ada", "shop", "200", hold_s=1),
        drawn_hold=draw("drawn_hold", ("voucher", "ada"), None, "8", hold_s=600),
        to_capped=pay("to_capped", "ada", "capped", "7"),
        too_much=pay("too_much", "ada", "capped", "71"),
    )
    bank.decide(
        due_holds=[bank.ids["stay"]],
        partial_void=after("void", "hold", amount="990"),
        rest=after("capture", "hold"),
        increase=after("increase", "drawn_hold", amount=None, hold_s=900),
        more=after("increase", "drawn_hold", "more", postings=eur(ada="-2", shop="2")),
        first_night=after("capture", "drawn_hold", amount="3", final=False),
        refund=after("reverse", "sources", amount="27"),
        excess=after("reverse", "sources", "excess", postings=eur(shop="-9", voucher="9")),
        conditional=pay(
            "conditional",
            "ada",
            "shop",
            "1",
            if_available={"ada": {"min": "12.34"}},
            valid_until="2026-01-01T00:00:00Z",
        ),
    )
    bank.ids["expiry"] = transaction_id(bank.blocks[-1].transactions[0])
    swap = link([pay("swap", "ada", "shop", "2"), pay("fee", "shop", "bank", "0.5")])
    failed = link([pay("first", "ada", "shop", "2"), pay("second", "voucher", "bank", "999")])
    bank.decide(
        member=signed(bank.cluster_id, swap[0], ANN),
        fee=swap[1],
        innocent=failed[0],
        culprit=failed[1],
        freeze=update_operation("capped", frozen="debits", ceiling=None, key="k"),
        lock=lock_operation("2025-11-30", key="k"),
        late=pay("late", "ada", "shop", "1", date="2025-11-30"),
        unlock=lock_operation(None, key="unlock"),
    )
    return bank


def dated_bank():
    """Ada's November has a backdated transfer and a release that is booked before its hold.

    The lock in block 5 is lifted in block 6, which also books one more transfer in November.
    """
    bank = Bank((3,))
    bank.decide(
        bank=open_operation("bank", currency="EUR", floor=None, key="k"),
        ada=open_operation("ada", currency="EUR", metadata={"tier": "gold"}, key="k"),
        today=pay("today", "bank", "ada", "1000"),
        november=pay("november", "bank", "ada", "700", date="2025-11-30"),
        october=pay("october", "bank", "ada", "50", date="2025-10-31"),
        hold=pay("hold", "ada", "bank", "20", date="2025-11-10", hold_s=600),
    )
    bank.decide(
        void=follow(bank, "void", "hold", amount="5", date="2025-11-01"),
        capture=follow(bank, "capture", "hold", amount="3", final=False, date="2025-11-10"),
    )
    bank.decide(floor=update_operation("ada", floor="-1", key="k"))
    bank.decide(lock=lock_operation("2025-11-30", key="k"))
    bank.decide(
        unlock=lock_operation(None, key="unlock"),
        late=pay("late", "ada", "bank", "100", date="2025-11-15"),
    )
    return bank


def inflated_bank():
    """Ada receives the same 500 EUR three times in November, and returns it with a date in 2099."""
    bank = Bank((3,))
    bank.decide(
        bank=open_operation("bank", currency="EUR", floor=None, key="k"),
        ada=open_operation("ada", currency="EUR", key="k"),
    )
    for n in range(3):
        forth = pay(f"forth{n}", "bank", "ada", "500", date="2025-11-20", reference=f"invoice-{n}")
        back = pay(f"back{n}", "ada", "bank", "500", date="2099-01-01")
        bank.decide(**{f"forth{n}": forth, f"back{n}": back})
    bank.decide(rest=pay("rest", "bank", "ada", "0.37"), lock=lock_operation("2025-11-30", key="k"))
    return bank


def reserving_bank():
    """Ada reserves the same 500 EUR five times in November, and dates the releases in December."""
    bank = Bank((3,))
    bank.decide(
        bank=open_operation("bank", currency="EUR", floor=None, key="k"),
        ada=open_operation("ada", currency="EUR", key="k"),
        deposit=pay("deposit", "bank", "ada", "500", date="2025-10-31"),
    )
    for n in range(5):
        bank.decide(hold=pay(f"hold{n}", "ada", "bank", "500", date=f"2025-11-2{n}", hold_s=600))
        bank.decide(void=follow(bank, "void", "hold", date="2025-12-01"))
    return bank


def backdated_bank():
    """Ada's entries are all recorded on 2025-12-17, which is 45 days after 2025-11-02."""
    bank = Bank((3,))
    days = ("2025-03-28", "2025-03-29", "2025-11-01", "2025-11-02")
    bank.decide(
        bank=open_operation("bank", currency="EUR", floor=None, key="k"),
        ada=open_operation("ada", currency="EUR", key="k"),
        **{day: pay(day, "bank", "ada", "4000", date=day, memo="Salary") for day in days},
    )
    return bank


def place_of(bank, name):
    receipt = name and bank.receipt(name)
    return receipt and Place(receipt.index, receipt.position)


def by_date(bank, first, last, *, lock=None, first_lock=None, **query):
    """Return the pages of Ada's proof by booking date, with the named decisions as its locks."""
    dates = DatedPeriod(first, last, place_of(bank, lock), place_of(bank, first_lock))
    return bank.statement("ada", dates=dates, **query)


def eur(**amounts):
    return postings_of((account, amount, "EUR") for account, amount in amounts.items())


def vectors():
    bank = payments_bank()
    return {
        "blocks": block_vectors(bank),
        "up_to": bank.decision("up_to", "shop"),
        "refund": bank.decision("refund", "ada"),
        "member": bank.decision("member", "ada"),
        "by_date": by_date(dated_bank(), "2025-11-01", "2025-11-30", lock="lock", size=6),
    }


if __name__ == "__main__":
    sys.stdout.write(json.dumps(vectors(), indent=1, ensure_ascii=False) + "\n")
