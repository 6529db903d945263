"""Short proofs of the deterministic chains: honest, edited by a holder, and signed by a liar.

`python -m tests.node.proofs.short_cases` prints the content of `tests/vectors/short.json`. With the
argument `reopened`, it prints `tests/vectors/reopened.json`.
"""

import json
import sys
from dataclasses import replace
from types import SimpleNamespace

import msgspec

from bitnexus.node.proofs.make import DatedPeriod, StatementQuery
from bitnexus.node.proofs.period_note import Cursor, DatedEntry, PeriodPage
from bitnexus.node.protocol.input.operations import lock_operation
from tests.browser.proof_cases import Chain, member
from tests.node.proofs.bank import lines, run
from tests.node.proofs.payments_bank import by_date, dated_bank, place_of, reserving_bank
from tests.node.proofs.tampering import DATED, INFLATED, NOVEMBER, edited
from tests.support.own_cluster import verify_statement

RESERVING = reserving_bank()


def cents(*amounts):
    return tuple(int(amount * 100) for amount in amounts)


def true_period(bank, first, last, **query):
    """Compute Ada's period from the proof of her whole history."""
    whole = verify_statement(lines(by_date(bank, first, last, **query)))
    history = verify_statement(lines(bank.statement("ada", size=query.get("size")))).entries
    recorded = cents(*(one.state.balance for one in history))
    return PeriodPage(
        newest=SimpleNamespace(currency="EUR", decimals=2, balance=recorded[-1]),
        extremes=(min(recorded), max(recorded), *cents(max(one.state.held for one in history))),
        opening=cents(whole.opening_balance, whole.opening_held),
        closing=cents(whole.closing_balance, whole.closing_held),
        entries=[
            DatedEntry(
                Cursor(one.date, one.index, one.position),
                one.state.version,
                *cents(one.state.balance, one.state.held),
            )
            for one in whole.entries
        ],
        after=None,
        next=None,
    )


def short(bank, first, last, *, lock=None, limit=100, by="node2", lie=(), **query):
    """Return the pages of Ada's short proof. The signer replaces the figures that are in `lie`."""
    first_lock = query.pop("first_lock", None)
    period = replace(true_period(bank, first, last, **query), **dict(lie))
    dates = DatedPeriod(first, last, place_of(bank, lock), place_of(bank, first_lock))
    query = {"size": len(bank.blocks), "scope": None} | query
    wanted, parts = StatementQuery("ada", dates=dates, **query), []
    while len(period.entries) > limit:
        parts.append(period.through(period.entries[limit - 1].cursor))
        period = replace(period, entries=period.entries[limit:], after=parts[-1].next)
    made = (bank.builder(by).short_statement(wanted, one) for one in (*parts, period))
    return [msgspec.to_builtins(run(one)) for one in made]


def after_a_member_joined():
    bank, new = dated_bank(), member("node3", role="learner")
    voters = (member(name, role="voter") for name in ("node1", "node2"))
    bank.seal(Chain().change("add", new, *voters, new).blocks[-1].transactions)
    return short(bank, *NOVEMBER)


def vectors():
    return {
        "statement": short(DATED, *NOVEMBER, lock="lock", size=6, limit=2),
        "balance": short(INFLATED, None, NOVEMBER[1], lock="lock", balance_only=True),
    }


def reopened_vectors():
    bank = dated_bank()
    bank.decide(relock=lock_operation("2025-11-30", key="relock"))
    locks = {"lock": "relock", "first_lock": "lock"}
    return {"whole": by_date(bank, *NOVEMBER, **locks), "short": short(bank, *NOVEMBER, **locks)}


def honest_short_proofs():
    return vectors() | {
        "empty": short(DATED, "2020-01-01", "2020-01-31"),
        "new member": after_a_member_joined(),
        "everything": short(INFLATED, None, None, limit=2),
        "future": short(DATED, "2025-11-02", "2098-01-01"),
        "reserved in a row": short(RESERVING, None, None, limit=2),
        "reserved at the start": short(RESERVING, "2025-12-01", None),
        "withheld": edited(short(DATED, *NOVEMBER), "0.blocks.0.entries.0.operation", None),
    }


def tampered_short_proofs():
    """Return the text of each invalid proof, and the field at which it must fail."""
    one, two, three = short(DATED, *NOVEMBER, limit=2)
    whole, locked = short(DATED, *NOVEMBER), vectors()["statement"][:1]
    first, *rest = true_period(DATED, *NOVEMBER).entries
    october = true_period(DATED, None, None).entries[0]
    moved = october._replace(cursor=october.cursor._replace(date="2025-11-01"))
    trimmed = edited(whole, "0.blocks", lambda blocks: blocks[1:])
    smaller = edited(after_a_member_joined(), "0.members", lambda changes: changes[:1])
    entry = "blocks[0].entries[0]"

    def lied(**lie):
        return short(DATED, *NOVEMBER, limit=2 if "closing" in lie else 100, lie=lie)

    cases = {
        "no first page": ([two, three], "summary.after"),
        "no middle page": ([one, three], "summary.after"),
        "no last page": ([one, two], "summary.next"),
        "repeated": (whole * 2, "summary.after"),
        "mixed formats": ([one, *by_date(DATED, *NOVEMBER)], "format"),
        "relabelled": (edited(whole, "0.format", "bitnexus-statement/2"), "format"),
        "no entry": (trimmed, "blocks"),
        "no row": (edited(trimmed, "0.summary.rows", lambda rows: rows[1:]), "summary.note"),
        "newline": (edited(whole, "0.summary.rows.0.held", "0\n"), "$"),
        "highest held": (edited(whole, "0.summary.highest_held", "9999"), "summary.note"),
        "swapped": (edited(whole, "0.blocks", lambda blocks: blocks[::-1]), entry),
        "earlier start": (edited(whole, "0.booking.from_date", None), "summary.note"),
        "later end": (edited(whole, "0.booking.to_date", "2025-12-01"), "summary.note"),
        "no lock": (edited(locked, "0.booking.lock", None), "summary.note"),
        "fewer members": (smaller, "summary.note"),
        "head as note": (edited(whole, "0.summary.note", one["head"]), "summary.note"),
        "signed: omission": (lied(entries=rest[:-1]), "summary"),
        "signed: held": (lied(closing=(64700, 0)), "summary"),
        "signed: other figures": ([lied(closing=(1, 0))[0], two, three], "summary"),
        "signed: other month": (lied(entries=[october]), entry),
        "signed: false date": (lied(entries=[moved]), entry),
        "signed: false version": (lied(entries=[first._replace(version=99)]), entry),
        "signed: twice": (lied(entries=[first, first]), "blocks[0].entries[1]"),
        "signed: lifted lock": (short(DATED, "2025-11-15", "2025-11-15", lock="lock"), entry),
    }
    return {name: (lines(pages), field) for name, (pages, field) in cases.items()}


if __name__ == "__main__":
    content = reopened_vectors() if sys.argv[1:] == ["reopened"] else vectors()
    sys.stdout.write(json.dumps(content, indent=1, ensure_ascii=False) + "\n")
