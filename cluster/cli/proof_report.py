"""Prints verified decisions, balances and statements for `proof`, `balance` and `statement`."""

import json
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import asdict
from decimal import Decimal
from itertools import islice
from typing import Annotated, Any, Final

import typer

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.files import open_scratch_file
from bitnexus.cluster.output import (
    TextTable,
    counted,
    encode_json,
    one_line,
    print_fields,
    print_line,
    print_lines,
    write_json,
)
lazy from bitnexus.cluster.kept_head import ProvedHead
lazy from bitnexus.node.api.messages.serializers import time_text
lazy from bitnexus.node.proofs.decisions import (
    FINAL_OUTCOMES,
    ProvedBalance,
    ProvedDecision,
    requested_amounts,
)
lazy from bitnexus.node.proofs.statements import ProvedEntry, ProvedStatement
lazy from bitnexus.node.proofs.verify import ProvedTransaction

type Proved = ProvedDecision | ProvedHead | ProvedStatement | ProvedTransaction
type OnEntry = Callable[[ProvedEntry], object]

AllowOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="OUTCOME",
        help="Also exit with 0 for this outcome: declined, held, voided, expired, undisclosed or "
        "empty.",
    ),
]
_CONCLUSIONS: Final = {
    "posted": "The proof is valid: this transfer was posted.",
    "recorded": "The proof is valid: this record is in the cluster's chain. It is not a transfer.",
    "applied": "The proof is valid: this account operation was accepted. It moved no money.",
    "declined": "NOT A PAYMENT: this request was declined.",
    "held": "NOT A PAYMENT: this hold only reserved money.",
    "voided": "NOT A PAYMENT: a hold was voided.",
    "expired": "NOT A PAYMENT: a hold expired.",
    "undisclosed": "NOT A PAYMENT: the proof withholds the operation or its amounts.",
    "empty": "NOT A PAYMENT: this transfer was accepted, but it moved no money.",
}
_REVERSED: Final = "The proof is valid: this reversal returned the money of an earlier transfer."
_GROUPED: Final = " It is one operation of a group. The proof does not show the other operations."
_FORCED: Final = (
    " This operation was FORCED: it could override floors, ceilings, freezes and the state of a"
    " hold."
)
_UNLISTED: Final = (
    " The proof does not show when earlier transfers were recorded, so the {} may be backdated."
)
_AMOUNT_LABELS: Final = {"posted": "posting", "held": "reserved", "declined": "requested"}
_TABLE_ROWS: Final = 1_000
_ENTRY_COLUMNS: Final = ("RECORDED", "OUTCOME", "AMOUNT", "BALANCE", "HELD", "REFERENCE", "MEMO")


def allowed_outcomes(given: list[str] | None) -> set[str]:
    """Return the outcomes for which a command exits with 0. Raises CommandError."""
    for outcome in given or ():
        if outcome not in _CONCLUSIONS:
            detail = f"--allow: {outcome!r} is not one of {', '.join(_CONCLUSIONS)}"
            raise CommandError(detail, ExitCode.USAGE)
    return {*FINAL_OUTCOMES, *(given or ())}


def report_decision(
    proved: ProvedDecision, *, is_known: bool, as_json: bool, conclusion: str | None = None
) -> None:
    """Print a decision and what its proof withholds. Call `require_outcome` afterwards."""
    summary = {"outcome": proved.outcome, "reason": proved.reason, "id": str(proved.id)}
    state = _state_fields(proved.state)
    place = {
        "index": proved.index,
        "position": proved.position,
        "block_hash": proved.block_hash.hex(),
        "timestamp": _time_text(proved.timestamp_us),
        **_head_fields(proved),
    }
    if as_json:
        parts: dict[str, object] = {
            "facts": proved.facts,
            "operation": proved.operation,
            "state": state,
            "discloses": proved.discloses,
            "warnings": proved.warnings,
        }
        parts |= {"net_amounts": proved.net_amounts, "signed_by": proved.signed_by}
        parts |= {"author": proved.author, "forced": proved.forced}
        parts |= {"held_amounts": proved.held_amounts, "remaining": proved.remaining}
        write_json({**summary, **parts, "withheld_results": proved.withheld_results, **place})
    else:
        operation = dict(proved.operation or {})
        operation.pop("postings", None)
        if group := operation.get("group"):
            place_text = f"position {group['position']} in a group of {group['size']}"
            operation["group"] = f"{place_text}, digest {group['digest']}"
        if bound := proved.requested_up_to:
            operation["requested up to"] = f"{bound} (a bound, not the amount that moved)"
        amounts = proved.net_amounts or proved.held_amounts
        amounts = requested_amounts(proved) if proved.reason else amounts
        own = _AMOUNT_LABELS.get(proved.outcome, "released")
        for label, listed in (own, amounts), ("remaining", proved.remaining):
            for number, one in enumerate(listed, 1):
                text = f"{one.amount:f} {one.currency} {one.account}"
                operation[f"{label} {number} (net)"] = text
        withheld = ["the operation"] * (proved.operation is None)
        withheld += [counted(proved.withheld_results, "part")] * (proved.withheld_results > 0)
        signed = {"author": proved.author, "signed_by": proved.signed_by}
        hidden = {"withheld": " and ".join(withheld) or None}
        is_reversal = proved.outcome == "posted" and operation.get("type") == "reverse"
        usual = _REVERSED if is_reversal else _CONCLUSIONS[proved.outcome]
        verdict = (conclusion or usual) + _GROUPED * ("group" in operation)
        if proved.forced and proved.reason is None:
            verdict += _FORCED
        print_verdict(verdict, proved, is_known=is_known)
        _print_warnings(proved.warnings)
        _print_rows(summary, proved.facts, operation, signed, state or {}, hidden, place)
        print_line("")
        print_line(disclosure_text(proved))


def disclosure_text(proved: ProvedDecision) -> str:
    """Describe whose balance the proof of a decision discloses, and what its author proves."""
    text, operation = "This proof discloses no account's balance.", proved.operation or {}
    if proved.state or "available" in proved.facts:
        text = f"This proof discloses the balance of {proved.discloses}."
    if proved.outcome == "posted" and not proved.net_amounts:
        text += " It lists no postings, so add the proof of the original, or disclose an account."
    if "sources" in operation:
        text += " The amounts of a transfer from sources or up to a bound can reveal a balance."
    if names := ", ".join(operation.get("if_available", ())):
        text += f" Its conditions reveal bounds on the balance of {names}."
    if proved.author is not None:
        text += (
            f" It shows that a node recorded the token {proved.author} as the author. Only the"
            " signatures of account keys prove who acted."
        )
    return text


def require_outcome(proved: ProvedDecision, allowed: Collection[str]) -> None:
    """Raise CommandError if a decision's outcome is not in `allowed`."""
    if proved.outcome not in allowed:
        detail = f"the proof is authentic, but its outcome is {proved.outcome}, not a payment"
        advice = f"Pass --allow {proved.outcome} if you expect this outcome"
        raise CommandError(f"{detail}. {advice}", ExitCode.NOT_A_PAYMENT)


def report_statement(
    verify: Callable[[OnEntry], ProvedStatement], *, is_known: bool, as_json: bool
) -> None:
    """Verify a statement or a balance, and print it with the time up to which it is proved.

    The entries wait in a temporary file, so that an invalid proof prints no entry.
    """
    with open_scratch_file() as entries:
        proved = verify(lambda entry: entries.write(encode_json(_entry_fields(entry)) + b"\n"))
        has_entries = entries.tell() > 0
        entries.seek(0)
        if as_json:
            _write_statement(proved, entries)
            return
        print_verdict(_statement_conclusion(proved), proved, is_known=is_known)
        _print_warnings(proved.warnings)
        columns = "VERSION", *["DATE"] * (proved.by == "date"), *_ENTRY_COLUMNS
        table = TextTable(columns, right="VERSION AMOUNT BALANCE HELD")
        while rows := [
            _entry_row(json.loads(one), proved.by) for one in islice(entries, _TABLE_ROWS)
        ]:
            print_lines(table.lines(rows))
    if has_entries:
        print_line("")
    fields = _statement_fields(proved)
    if proved.attesters:
        fields["attested_by"] = ", ".join(member.name for member in proved.attesters)
    _print_rows(fields)


def _statement_fields(proved: ProvedStatement) -> dict[str, object]:
    # By booking date, the version and the controls are not those of the end of the period.
    closing = _state_fields(proved.closing if proved.by == "time" else None) or {}
    recorded, at_end = proved.recorded_balance, proved.recorded_closing_balance
    return {
        "account": proved.account,
        "currency": proved.currency,
        "by": proved.by,
        "from": proved.from_date or _time_text(proved.from_us),
        "to": proved.to_date or _time_text(proved.to_us),
        "through": _time_text(proved.through_us),
        "opening_balance": None if proved.balance_only else f"{proved.opening_balance:f}",
        "opening_held": None if proved.balance_only else f"{proved.opening_held:f}",
        "closing_balance": f"{proved.closing_balance:f}",
        "recorded_closing_balance": None if at_end is None else f"{at_end:f}",
        "recorded_balance": None if recorded is None else f"{recorded:f}",
        "held": f"{proved.closing_held:f}" if proved.closing or proved.short else None,
        **{
            name: closing.get(name)
            for name in ("ceiling", "frozen", "version", "keys", "threshold")
        },
        **_head_fields(proved),
        "attested_by": proved.attested_by and proved.attested_by.name,
    }


def _write_statement(proved: ProvedStatement, entries: Iterator[bytes]) -> None:
    """Write a statement as one line of JSON. Each of `entries` is a line of JSON."""
    lock = proved.lock and {
        "through": proved.lock.through,
        "index": proved.lock.index,
        "timestamp": _time_text(proved.lock.timestamp_us),
    }
    fields = _statement_fields(proved) | {
        "balance_only": proved.balance_only,
        "starts_after_head": proved.starts_after_head,
        "lock": lock,
        "locked": proved.locked,
        "warnings": proved.warnings,
        "short": proved.short,
        "attesters": [{"name": one.name, "key": one.public_key.hex()} for one in proved.attesters],
        "member_count": proved.member_count,
        "entries": [],
    }
    out = sys.stdout.buffer
    out.write(encode_json(fields).removesuffix(b"]}"))
    out.writelines(b"," * (number > 0) + line.rstrip() for number, line in enumerate(entries))
    out.write(b"]}\n")
    out.flush()


def _print_warnings(warnings: Mapping[str, str]) -> None:
    for message in warnings.values():
        print_line(f"WARNING: {message}")
        print_line("")


def _statement_conclusion(proved: ProvedStatement) -> str:
    balance = f"{proved.closing_balance:f} {proved.currency}"
    period = proved.from_us, proved.to_us
    claim = "the statement is complete through"
    if proved.balance_only:
        claim = f"the balance was {balance} at"
    if proved.closing is None:
        claim = "the account did not exist at"
    if proved.by == "date":
        day = f" at the end of {proved.to_date}" if proved.to_date else ""
        days = f"from {proved.from_date or 'the start'} to {proved.to_date or 'the end'}"
        claim = f"no entry is missing {days}"
        if proved.balance_only:
            claim = f"the balance{day} was {balance}"
        claim = f"by booking date, {claim}, as recorded through"
    end = " The period is selected by recording time." * (proved.by == "time" and any(period))
    if proved.attested_by is not None:
        end = " The note that no later entry exists satisfies the policy." * (
            bool(proved.cosigners) and not proved.short
        )
        end += f" Blocks after {proved.head.size - 1} are not covered."
    if proved.starts_after_head:
        end += " The statement's period starts later, so nothing is proved about that period."
    if proved.by == "date":
        end = f" {_recorded_text(proved)}{end} {_lock_text(proved)} {_basis_text(proved)}"
    verdict = "authentic, but read the warnings below" if proved.warnings else "valid"
    return f"The proof is {verdict}: {claim} {_time_text(proved.through_us)}.{end}"


def _recorded_text(proved: ProvedStatement) -> str:
    newest = f"{proved.recorded_balance:f} {proved.currency} at the proof's last block"
    end = f"at the end of {proved.to_date} (UTC)"
    if (at_end := proved.recorded_closing_balance) is not None:
        return f"The recorded balance was {at_end:f} {proved.currency} {end}, and {newest}."
    unknown = f" The proof does not show the recorded balance {end}." * bool(proved.to_date)
    return f"The recorded balance was {newest}.{unknown}"


def _basis_text(proved: ProvedStatement) -> str:
    if not proved.short:
        return "The proof discloses all transfers of the account."
    names = ", ".join(member.name for member in proved.attesters)
    count = f"{len(proved.attesters)} of {counted(proved.member_count or 0, 'member')}"
    attested = f"Attested by {count} ({names}): the balances, the held amounts, the lock in force"
    if proved.balance_only:
        caveat = _UNLISTED.format("balance")
        return f"{attested}. No entry in the proof confirms these figures.{caveat}"
    caveat = _UNLISTED.format("opening balance") if proved.from_date else ""
    return f"Proved: each entry is in the chain. {attested}, and that no entry is missing.{caveat}"


def _lock_text(proved: ProvedStatement) -> str:
    if not proved.short:
        return (
            "A whole-history proof cannot show that a period is closed, or that it stayed closed. "
            "Request a short proof for that."
        )
    if proved.lock is None or not proved.locked:
        return "The period can still change: the proof shows no lock that covers it."
    return (
        f"The period was closed: block {proved.lock.index} locked the dates through "
        f"{proved.lock.through}. It can change only if that lock is lifted."
    )


def print_verdict(sentence: str, proved: Proved, *, is_known: bool) -> None:
    """Print the result of a verification, the recoveries, and a warning for an unchecked id."""
    print_line(sentence)
    print_trust(proved)
    if not is_known:
        print_line(
            "Check that the cluster id is the expected one, or pass --cluster-id or --genesis."
        )
    print_line("")


def print_trust(proved: Proved, *, head: str = "The head") -> None:
    """Print the members and witnesses that satisfy the policy, and every forced recovery."""
    if proved.cosigners:
        names = ", ".join(member.name for member in proved.cosigners)
        print_line(f"{head} satisfies the policy. It is signed by {names}.")
    for each in proved.witnesses:
        time = _time_text(each.timestamp_us)
        print_line(f"The witness {each.witness.name} cosigned the head at {time}.")
    for one in proved.recoveries:
        means = " with the recovery key" if one.with_recovery_key else ""
        print_line(
            f"Block {one.index} is a forced recovery{means}, which left only {one.member}. "
            "Transactions that were acknowledged before that block may be missing. "
            f"The block's hash is {one.block_hash}."
        )


def _print_rows(*groups: Mapping[str, object]) -> None:
    print_fields(
        (name.replace("_", " "), text)
        for group in groups
        for name, value in group.items()
        if value is not None
        and name not in {"recoveries", "cosigners", "witnesses"}  # `print_trust` prints these
        for text in _row_texts(name, value)
    )


def _row_texts(name: str, value: object) -> list[str]:
    """Return the rows of one field. Each key or source has its own row. Threshold 0 has none."""
    if name in {"keys", "signed_by", "sources"} and isinstance(value, list | tuple):
        return list(value) or ["none"] * isinstance(value, list)  # a request that removes all keys
    if (name, value) == ("threshold", 0):
        return []
    return [value if isinstance(value, str) else one_line(value)]


def _head_fields(proved: ProvedDecision | ProvedStatement) -> dict[str, object]:
    return {
        "cluster_id": proved.cluster_id.hex(),
        "size": proved.head.size,
        "root": proved.head.root.hex(),
        "signer": proved.signer.name,
        "signer_key": proved.signer.public_key.hex(),
    } | trust_fields(proved)


def trust_fields(proved: Proved) -> dict[str, object]:
    """Return the fields `cosigners`, `witnesses` and `recoveries`, each only if it is not empty."""
    cosigners = [{"name": one.name, "key": one.public_key.hex()} for one in proved.cosigners]
    witnesses = [
        {"vkey": str(one.witness), "timestamp": _time_text(one.timestamp_us)}
        for one in proved.witnesses
    ]
    fields = {
        "cosigners": cosigners,
        "witnesses": witnesses,
        "recoveries": [asdict(one) for one in proved.recoveries],
    }
    return {name: value for name, value in fields.items() if value}


def _state_fields(state: ProvedBalance | None) -> dict[str, object] | None:
    if state is None:
        return None
    fields = asdict(state).items()
    return {name: f"{value:f}" if isinstance(value, Decimal) else value for name, value in fields}


def _entry_fields(entry: ProvedEntry) -> dict[str, object]:
    return {
        "id": str(entry.id),
        "outcome": entry.outcome,
        "operation": entry.operation,
        "forced": entry.forced,
        "signed_by": entry.signed_by,
        "state": _state_fields(entry.state),
        "index": entry.index,
        "position": entry.position,
        "timestamp": _time_text(entry.timestamp_us),
        "date": entry.date,
    }


def _entry_row(entry: dict[str, Any], by: str) -> list[str]:
    """Convert the result of `_entry_fields` to a row of the table."""
    state, operation = entry["state"], entry["operation"] or {"memo": "(operation withheld)"}
    amounts = (state[name] for name in ("amount", "balance", "held"))
    texts = (operation.get(name, "") for name in ("reference", "memo"))
    times = [entry["date"], entry["timestamp"]] if by == "date" else [entry["timestamp"]]
    outcome = f"{entry['outcome']}, forced" if entry["forced"] else entry["outcome"]
    return [str(state["version"]), *times, outcome, *amounts, *texts]


def _time_text(timestamp_us: int | None) -> str | None:
    return None if timestamp_us is None else time_text(timestamp_us)
