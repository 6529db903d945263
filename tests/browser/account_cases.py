"""Proofs of decisions and statements for both verifiers, and their verdicts in one notation."""

import json
from dataclasses import asdict
from decimal import Decimal

import msgspec

from bitnexus import OutcomeError, ProofError, verify_decision, verify_statement
from bitnexus.consensus.decisions import decode_stored
from bitnexus.consensus.leaves import leaves_of
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.proofs.decisions import OUTCOMES
from bitnexus.node.protocol.account_types import encode_exact
from tests.browser.proof_cases import VECTORS, Chain, changed_cases
from tests.node.proofs.authors_bank import honest_proofs, tampered_proofs
from tests.node.proofs.bank import Bank, lines, time_of
from tests.node.proofs.payments_bank import by_date
from tests.node.proofs.short_cases import (
    RESERVING,
    honest_short_proofs,
    short,
    tampered_short_proofs,
)
from tests.node.proofs.tampering import (
    BACKDATED,
    BANK,
    DATED,
    INFLATED,
    LATE_COUNTS,
    NOVEMBER,
    PAYMENTS,
    SHOP,
    SIGNED,
    edited,
    stripped,
    tampered_dated_statements,
    tampered_decisions,
    tampered_statements,
)

GOLDEN = json.loads((VECTORS / "accounts.json").read_text(encoding="utf-8"))
AMOUNTS = ("net_amounts", "held_amounts", "remaining")
SHARED = ("('members'", "('block',", "('blocks', 0, 'hi", "('format'")
"""Changes that the cases of plain proofs cover, or that select another verifier."""


def account_cases():
    """Return the text of each case by name."""
    cases = {name: json.dumps(GOLDEN[name], indent=1) for name in ("payment", "decline")}
    cases |= {name: lines(GOLDEN[name]) for name in ("statement", "balance")}
    for name in BANK.ids.keys() - {"plain"}:
        proof = BANK.decision(name, "ada")
        cases[f"decision {name}"] = json.dumps(proof)
        cases[f"withheld {name}"] = json.dumps(edited(proof, "decision.operation", None))
    for name in ("netted", "capture", "forged"):
        cases[f"shop {name}"] = json.dumps(SHOP.decision(name, "shop"))
    for name in SIGNED.ids:
        cases[f"signed {name}"] = json.dumps(SIGNED.decision(name, "vault"))
    cases |= {
        f"signed entries of {name}": lines(SIGNED.statement(name)) for name in ("ada", "vault")
    }
    for name in PAYMENTS.ids:
        proofs = list(stripped(PAYMENTS.decision(name, "capped" if name == "freeze" else "ada")))
        proofs = proofs if name in {"rest", "partial_void", "refund"} else proofs[:1]
        cases |= {f"payments {name} {n}": json.dumps(one) for n, one in enumerate(proofs)}
    for name in ("ada", "capped", "shop"):
        cases[f"payments of {name}"] = lines(PAYMENTS.statement(name, from_us=time_of(4)))
    for start, end in [(None, None), (4, 5), (6, None), (None, 1), (8, 20)]:
        period = {"from_us": start and time_of(start), "to_us": end and time_of(end)}
        pages = BANK.statement("ada", limit=5, scope={"ada"}, **period)
        cases[f"period {start} {end}"] = lines(pages).replace("\n", "\r\n\r\n")
    for first, last in [NOVEMBER, (None, None), ("2025-11-02", "2025-11-10"), (None, "2025-11-01")]:
        for size in (6, 7):
            pages = by_date(DATED, first, last, lock="lock", size=size, limit=5)
            cases[f"dates {first} {last} {size}"] = lines(pages)
    cases["inflated"] = lines(by_date(INFLATED, None, "2098-12-31", balance_only=True))
    for first in None, "2025-12-01":
        cases[f"reserved from {first}"] = lines(by_date(RESERVING, first, None))
    cases["future entries"] = lines(INFLATED.statement("ada"))
    cases["future payment"] = json.dumps(INFLATED.decision("back0"))
    cases["dated balance"] = lines(by_date(DATED, None, "2025-11-01", balance_only=True))
    cases |= {f"dated: {name}": text for name, (text, _) in tampered_dated_statements().items()}
    cases |= {f"short {name}": lines(pages) for name, pages in honest_short_proofs().items()}
    cases |= {f"short: {name}": text for name, (text, _) in tampered_short_proofs().items()}
    cases["past balance"] = lines(BANK.statement("bank", balance_only=True, to_us=time_of(2)))
    for kind, table in [("decision", tampered_decisions()), ("statement", tampered_statements())]:
        cases |= {f"{kind}: {name}": text for name, (text, _) in table.items()}
    for name, golden in [("payment", GOLDEN["payment"]), ("balance", GOLDEN["balance"][0])]:
        changed = (case for case in changed_cases(golden) if not case.name.startswith(SHARED))
        cases |= {f"{name} {case.name}": case.text for case in changed}
    cases |= {f"author {name}": json.dumps(proof) for name, proof in honest_proofs().items()}
    cases |= {f"author: {name}": json.dumps(one) for name, (one, _) in tampered_proofs().items()}
    return cases | dict(sealed_cases()) | dict(late_cases())


def late_cases():
    for day in ("2025-11-01", "2025-11-02"):
        yield f"late transfer {day}", json.dumps(BACKDATED.decision(day))
    for first, last in LATE_COUNTS:
        yield f"late {first} {last}", lines(by_date(BACKDATED, first, last))
        yield f"late short {first} {last}", lines(short(BACKDATED, first, last))
        yield f"late short balance {last}", lines(short(BACKDATED, None, last, balance_only=True))
        yield f"late balance {last}", lines(by_date(BACKDATED, None, last, balance_only=True))


def sealed_cases():
    """Yield proofs of malformed parts that only a malicious member would seal."""
    stored = decode_stored(BANK.blocks[4].transactions[1])
    operation, state = (msgspec.msgpack.decode(part[16:]) for part in stored.parts[:2])
    changes = [("0.0", bytes(16)), ("0.1", "a\0"), ("0.3", b"bin"), ("0.3", "\0"), ("0.5", [1])]
    changes += [("0.4.0", "gift"), ("0.4.2", 1), ("0.4.5", 0), ("0.4", operation[4][:-1])]
    changes += [("1.5", "+1"), ("1.5", "-0"), ("1.5", "1" + "0" * 38), ("1.5", 1), ("1.0", 4)]
    keys, opening = [1, [bytes(32)]], ["open", "EUR", 2, None]
    ends = [[None], [keys], [[1, [b"short"]]], [["1", []]], [None, None], [None, keys], [keys] * 3]
    changes += [
        (path, start + end) for end in ends for path, start in [("0.4", opening), ("1", state)]
    ]
    changes += [("0.4", ["record"]), ("0.4", ["record", keys]), ("0.4", "record")]
    changes += [
        ("0.4.4.0.1", text) for text in ("", "x", "1e3", "1\n", "-0", "01.50", "0." + "1" * 19)
    ]
    cases = [("accepted", *change) for change in changes]
    cases += [("itemized", *change) for change in format_3_changes(operation[4], state)]
    cases.append(("accepted", "1", [4, operation[4][4]]))
    for verdict, path, value in cases:
        parts = edited([operation, state], path, value)
        salted = [bytes(16) + msgspec.msgpack.encode(part) for part in parts]
        bank = Bank()
        bank.seal([msgspec.msgpack.encode((stored.id, verdict, salted))])
        (leaf,) = leaves_of(bank.blocks[-1].transactions)
        shown = Chain(bank.blocks).prove()
        request, *results = (part.hex() for part in salted)
        decision = {"position": 0, "path": [], "leaf": leaf.hex(), "operation": request}
        anchor = {name: shown[name] for name in ("block", "size", "head", "members")}
        proof = GOLDEN["payment"] | anchor | {"verdict": verdict}
        yield (
            f"sealed {verdict} {path} {value!r}",
            json.dumps(proof | {"decision": decision | {"results": results}}),
        )


def format_3_changes(transfer, state):
    """Return terms and results with valid, misplaced and non-canonical fields of options."""
    postings, bad = transfer[4], [["ada", "1e3", "EUR"]]
    values = {
        "amount": ["1", None],
        "ceiling": [None],
        "draw": [[["ada"], "shop", "EUR", None, None], [["ada"], "shop"]],
        "final": [False, True],
        "force": [True, False, 1],
        "frozen": ["all", "some"],
        "group": [[0, 1, bytes(32)], [0, 1, b"short"]],
        "hold_s": [0],
        "if_available": [[["ada", None, "1"]], []],
        "postings": [postings, [], bad],
        "sets_metadata": [True, False],
        "valid_until_us": [0, -1, 1 << 62],
        "unknown": [1],
    }
    maps = [{name: one} for name, choices in values.items() for one in choices]
    maps += [{}, None, {"valid_until_us": 0, "group": [0, 1, bytes(32)]}]
    follow_up = [None, None, None, bytes(16)]
    starts = [transfer, ["capture", *follow_up, None], ["increase", *follow_up]]
    starts += [["update", False, None, None, None]]
    terms = [[*start, one] for start in starts for one in maps]
    terms += [[action, *follow_up, {"force": True}] for action in ("reverse", "void", "expire")]
    others = [["lock_period", None], ["expire", *follow_up], ["open", "EUR", 2, None]]
    terms += [[*start, {"valid_until_us": 0}] for start in others]
    controls = [{}, None, {"ceiling": "5"}, {"ceiling": 5}, {"ceiling": "1" + "0" * 38}]
    controls += [{"frozen": None}, {"frozen": "all"}, {"metadata_id": "text"}, {"unknown": 1}]
    rests = [{}, None, {"postings": postings}, {"postings": bad}, {"is_captured": True}]
    rests += [{"is_captured": False, "postings": []}, {"postings": [], "previous_deadline_us": "1"}]
    results = [[*state, None, None, one] for one in controls]
    results += [[2, bytes(16), "held", 1, one] for one in rests]
    results += [[4, postings], [4, []], [4, bad], [4], [5, None], [5, 1], [6]]
    return [*(("0.4", one) for one in terms), *(("1", one) for one in results)]


def python_verdict(text, cluster_id=BANK.cluster_id):
    try:
        return _statement(text, cluster_id) if "bitnexus-statement/" in text else _decision(text)
    except ProofError as error:
        return {"field": error.field}


def javascript_verdict(result):
    if "decision" in result:
        names = ("outcome", "reason", "facts", "signed_by", "state", "discloses", *AMOUNTS)
        names += ("author", "withheld_results", "forced")
        shown = {name: result["decision"][name] for name in names}
        operation = json.loads(result["decision"]["operation_json"])
        return shown | {"ok": result["ok"], "operation": operation, "warnings": result["warnings"]}
    if not result["ok"]:
        return {"field": result["steps"][-1]["field"]}
    statement = result["statement"]
    names = ("account", "opening_balance", "closing_balance", "through", "attested_by")
    names += ("opening_held", "closing_held", "by", "locked", "closing", "recorded_balance")
    names += ("short", "attesters", "member_count", "recorded_closing_balance")
    entries = [
        [one["outcome"], one["operation"], one["signed_by"], one["state"], one["date"]]
        for one in statement["entries"]
    ]
    return {name: statement[name] for name in names} | {
        "entries": entries,
        "warnings": result["warnings"],
    }


def _decision(text):
    proved, ok = verify_decision(text, cluster_id=BANK.cluster_id, allow=OUTCOMES), True
    try:
        verify_decision(text, cluster_id=BANK.cluster_id)
    except OutcomeError:
        ok = False
    shown = {name: getattr(proved, name) for name in ("outcome", "reason", "facts", "operation")}
    return shown | {
        "ok": ok,
        "discloses": proved.discloses,
        "author": proved.author,
        "forced": proved.forced,
        "withheld_results": proved.withheld_results,
        "warnings": proved.warnings,
        **{name: json.loads(encode_exact(getattr(proved, name))) for name in AMOUNTS},
        "signed_by": list(proved.signed_by),
        "state": proved.state and _state(proved.state),
    }


def _statement(text, cluster_id):
    proved = verify_statement(text, cluster_id=cluster_id)
    at_end = proved.recorded_closing_balance
    return {
        "account": proved.account,
        "opening_balance": str(proved.opening_balance),
        "closing_balance": str(proved.closing_balance),
        "opening_held": str(proved.opening_held),
        "closing_held": str(proved.closing_held),
        "by": proved.by,
        "short": proved.short,
        "attesters": [member.name for member in proved.attesters],
        "member_count": proved.member_count,
        "warnings": proved.warnings,
        "recorded_balance": None if proved.by == "time" else str(proved.recorded_balance),
        "recorded_closing_balance": None if at_end is None else str(at_end),
        "locked": proved.locked,
        "closing": proved.closing and _state(proved.closing),
        "through": time_text(proved.through_us),
        "attested_by": proved.attested_by and proved.attested_by.name,
        "entries": [
            [one.outcome, one.operation, list(one.signed_by), _state(one.state), one.date]
            for one in proved.entries
        ],
    }


def _state(state):
    fields = (asdict(state) | {"keys": list(state.keys)}).items()
    return {name: str(value) if isinstance(value, Decimal) else value for name, value in fields}
