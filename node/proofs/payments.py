"""Verifies offline that the proof of a decision shows one specific payment.

`tools/client/typescript/src/payments.ts` applies the same rules in the same order.
"""

from collections.abc import Collection
from dataclasses import replace
from decimal import Decimal
from typing import Final

from bitnexus.consensus.accounts.operations import check_currency
from bitnexus.consensus.decisions import ACCEPTED
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.proofs.decisions import OUTCOMES, NetAmount, ProvedDecision, verify_decision
from bitnexus.node.proofs.errors import PaymentError, ProofError
from bitnexus.node.proofs.policy import Policy
from bitnexus.node.proofs.shapes import DECISION_FORMATS, STATEMENT_FORMATS
from bitnexus.node.proofs.verify import format_of, verify_proof
from bitnexus.node.protocol.input.identifiers import HashLike
from bitnexus.node.protocol.input.operations import AmountLike, amount_text

_NOT_PAYMENTS: Final = {
    "declined": "the request was declined, and no money moved",
    "held": "a hold only reserves money. Verify the proof of its capture",
    "voided": "a hold was voided, and no money moved",
    "expired": "a hold expired, and no money moved",
    "empty": "the transfer was accepted, but no money moved",
    "applied": "an account was opened or changed, or a lock was set, and no money moved",
    "recorded": "a record moves no money between accounts",
}


def verify_payment(
    raw: bytes | str,
    account: str,
    amount: AmountLike,
    currency: str,
    *,
    reference: str | None = None,
    hold: bytes | str | None = None,
    cluster_id: HashLike | None = None,
    policy: Policy | None = None,
    signed_by: Collection[HashLike] = (),
) -> ProvedDecision:
    """Verify that a transfer or a capture credited `account` with exactly this net amount.

    `cluster_id` and `policy` work as in `verify_proof`. The proof cannot show a later reversal.
    Store the result's `id`, so that the same payment is not accepted twice.

    For a capture, pass the proof of its hold as `hold`. That proof shows the payee, and the
    reference that the capture inherits. Other payments do not use `hold`.

    Raises:
        PaymentError: the proof does not show this payment.
        ProofError: the proof is invalid.
        ValueError: an argument is invalid.
    """
    expected = Decimal(amount_text("amount", amount))
    if expected <= 0:
        raise InvalidTransactionError("amount", "must be positive")
    check_currency(currency)
    stated = format_of(raw)
    if stated in STATEMENT_FORMATS:
        raise PaymentError("format", "this is a balance or a statement. Use the transfer's proof")
    if stated not in DECISION_FORMATS:
        verify_proof(raw, cluster_id=cluster_id, policy=policy)
        raise PaymentError("outcome", _NOT_PAYMENTS["recorded"])
    proved = verify_decision(
        raw, cluster_id=cluster_id, allow=OUTCOMES, policy=policy, signed_by=signed_by
    )
    _require_payment(proved)
    assert proved.operation is not None
    is_listed = any(one.account == account for one in proved.net_amounts)
    if proved.operation["type"] == "capture" and proved.verdict == ACCEPTED and not is_listed:
        if hold is None:
            detail = f"this proof of a capture does not show {account!r}. {_hold_advice(proved)}"
            raise PaymentError("account", detail)
        proved = replace(proved, net_amounts=_captured(proved, _verify_hold(proved, hold, policy)))
    _require_credit(proved, account, expected, currency)
    if reference is not None:
        found = _reference_of(proved, hold, policy)
        if found != reference:
            shown = "missing" if found is None else repr(found)
            raise PaymentError("reference", f"is {shown}, but {reference!r} is required")
    return proved


def _require_payment(proved: ProvedDecision) -> None:
    if proved.outcome in _NOT_PAYMENTS:
        raise PaymentError("outcome", _NOT_PAYMENTS[proved.outcome])
    if proved.operation is None:
        detail = "is withheld, so this could be a reversal. Get a proof that discloses it"
        raise PaymentError("operation", detail)
    if proved.outcome == "undisclosed":
        detail = "the proof withholds the amounts that moved. Get a proof that discloses them"
        raise PaymentError("outcome", detail)
    if proved.operation["type"] == "reverse":
        original = proved.operation["original"]
        raise PaymentError("operation", f"is a reversal, which returned the money of {original}")


def _captured(capture: ProvedDecision, hold: ProvedDecision) -> tuple[NetAmount, ...]:
    """Return the amounts of a capture that is not itemized.

    Such a capture is its hold's only accepted follow-up. It posts the whole hold, or its `amount`
    if the hold has two postings (`is_plain` in `consensus/accounts/follow_ups.py`).
    """
    assert capture.operation is not None
    # After a forced recovery, another hold can reuse the id of a lost hold whose proof stays valid.
    if capture.deadline_us is None or capture.deadline_us != hold.deadline_us:
        detail = "does not show the same deadline as the capture, so it may be another hold"
        raise PaymentError("hold", f"{detail}. Get both proofs again")
    if (amount := capture.operation.get("amount")) is None:
        return hold.held_amounts
    try:
        part = Decimal(amount_text("amount", amount))
    except InvalidTransactionError as error:
        raise ProofError("decision.operation", str(error)) from None
    return tuple(replace(one, amount=part.copy_sign(one.amount)) for one in hold.held_amounts)


def _require_credit(proved: ProvedDecision, account: str, amount: Decimal, currency: str) -> None:
    net = next((one for one in proved.net_amounts if one.account == account), None)
    if net is None:
        raise PaymentError("account", f"the transfer does not affect {account!r}")
    if (net.amount, net.currency) != (amount, currency):
        found = f"{account!r} changed by {net.amount:f} {net.currency}"
        raise PaymentError("amount", f"the balance of {found}, not by {amount:f} {currency}")


def _reference_of(
    proved: ProvedDecision, hold: bytes | str | None, policy: Policy | None
) -> object:
    """Return the payment's reference, or the reference that a capture inherits from its hold."""
    assert proved.operation is not None
    own, hold_id = proved.operation.get("reference"), proved.operation.get("original")
    if own is not None or hold_id is None:
        return own
    if hold is None:
        detail = "the capture has none of its own, and this proof does not contain its hold"
        raise PaymentError("reference", f"{detail}. {_hold_advice(proved)}")
    return (_verify_hold(proved, hold, policy).operation or {}).get("reference")


def _hold_advice(capture: ProvedDecision) -> str:
    assert capture.operation is not None
    return f"Pass the proof of {capture.operation['original']} with --hold, or as `hold` in Python"


def _verify_hold(
    proved: ProvedDecision, hold: bytes | str, policy: Policy | None
) -> ProvedDecision:
    """Verify that `hold` proves a capture's original, and discloses its operation."""
    assert proved.operation is not None
    hold_id = proved.operation["original"]
    try:
        held = verify_decision(hold, cluster_id=proved.cluster_id, allow=OUTCOMES, policy=policy)
    except ProofError as error:
        raise type(error)("hold", str(error)) from error
    if str(held.id) != str(hold_id):
        raise PaymentError("hold", f"is the proof of {held.id}, but the capture ends {hold_id}")
    if held.operation is None:
        raise PaymentError("hold", "its operation is withheld. Get a proof that discloses it")
    return held
