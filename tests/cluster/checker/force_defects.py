"""Planted defects in forced operations, one for each rule of chain format 5.

Each defect wraps `rules.decide`, so it does not depend on how the rules are divided into functions.
"""

from typing import NamedTuple

from msgspec.structs import replace

from bitnexus.consensus.accounts import rules
from bitnexus.consensus.accounts.checks import Declined
from bitnexus.consensus.accounts.operations import Capture, Increase, Reverse, TransferTerms
from bitnexus.consensus.accounts.results import (
    AccountState,
    DeclineReason,
    StatusChange,
    TransferStatus,
)

KINDS = {
    "transfer": lambda terms: isinstance(terms, TransferTerms) and terms.hold_s is None,
    "hold": lambda terms: isinstance(terms, TransferTerms) and terms.hold_s is not None,
    "increase": lambda terms: isinstance(terms, Increase),
    "reversal": lambda terms: isinstance(terms, Reverse),
    "capture": lambda terms: isinstance(terms, Capture),
    "operation": lambda _terms: True,
    "transfer from sources": lambda terms: terms.options.draw is not None,
    "transfer with if_version": lambda terms: bool(getattr(terms, "if_version", ())),
    "transfer with if_available": lambda terms: bool(terms.options.if_available),
}


class ForceDefect(NamedTuple):
    plant: tuple
    found_by: str


def in_forced(kind, decide_wrongly):
    """Return a plant that passes the forced operations of one kind to `decide_wrongly`."""

    def make(right):
        def decide(operation, *rest):
            if operation.terms.options.force and KINDS[kind](operation.terms):
                return decide_wrongly(right, operation, *rest)
            return right(operation, *rest)

        return decide

    return rules, "decide", make


def with_options(operation, **changes):
    options = replace(operation.terms.options, **changes)
    return replace(operation, terms=replace(operation.terms, options=options))


def keeps_check(kind, reason):
    """A forced operation is declined for a reason that it must ignore."""

    def decide(right, operation, *rest):
        try:
            right(with_options(operation, force=False), *rest)
        except Declined as decline:
            if decline.reason == reason:
                raise
        return right(operation, *rest)

    return ForceDefect(in_forced(kind, decide), f"is {reason}, but the model gives accepted")


def skips_check(kind, reason):
    """A forced operation is accepted, without an effect, although `reason` must decline it."""

    def decide(right, operation, *rest):
        try:
            return right(operation, *rest)
        except Declined as decline:
            if decline.reason == reason:
                return []
            raise

    return ForceDefect(in_forced(kind, decide), f"is accepted, but the model gives .*{reason}")


def keeps_the_floor(right, operation, *rest):
    results = right(operation, *rest)
    for state in results:
        is_debited = isinstance(state, AccountState) and state.amount < 0
        if is_debited and state.floor is not None and state.available < state.floor:
            raise Declined(DeclineReason.INSUFFICIENT_FUNDS, state.name)
    return results


def overdraws_the_first_source(right, operation, books, *rest):
    draw = operation.terms.options.draw
    results = right(operation, books, *rest)
    last = books.account(draw.sources[-1])
    if last.floor is None or last.available > last.floor:
        return results
    others = replace(draw, sources=draw.sources[:-1] or draw.sources)
    return right(with_options(operation, draw=others), books, *rest)


def always_needs_signatures(right, operation, books, *rest):
    results = right(operation, books, *rest)
    for state in results:
        is_debited = isinstance(state, AccountState) and state.amount < 0
        if is_debited and state.signers and not operation.signatures:
            raise Declined(DeclineReason.SIGNATURE_REQUIRED, state.name)
    return results


def ignores_the_time(right, operation, books, _now_us, *rest):
    return right(operation, books, 0, *rest)


def ignores_final(right, operation, *rest):
    return right(with_options(operation, final=True), *rest)


def keeps_the_reservation(right, operation, books, *rest):
    return [
        replace(result, held=books.account(result.name).held)
        if isinstance(result, AccountState)
        else result
        for result in right(operation, books, *rest)
    ]


def keeps_the_ending(right, operation, books, *rest):
    before = books.status_change(operation.terms.original)
    return [
        before if isinstance(result, StatusChange) and before and before.has_ended else result
        for result in right(operation, books, *rest)
    ]


class WithOpenHolds:
    """Books in which a hold that has ended still seems to reserve its whole amount."""

    def __init__(self, books):
        self._books = books

    def __getattr__(self, name):
        return getattr(self._books, name)

    def status_change(self, transfer_id):
        state = self._books.status_change(transfer_id)
        if state is None or not state.has_ended:
            return state
        return replace(state, status=TransferStatus.HELD)


def releases_again(right, operation, books, *rest):
    return right(operation, WithOpenHolds(books), *rest)


def inherits_force(right):
    def decide(operation, books, *rest):
        if isinstance(operation.terms, Increase | Reverse):
            original = books.decision(operation.terms.original)
            if original and original.operation.terms.options.force:
                operation = with_options(operation, force=True)
        return right(operation, books, *rest)

    return decide


def lets_debtors_pay(right):
    """An account that is already below its floor passes the check of the floor."""

    def decide(operation, books, *rest):
        try:
            return right(operation, books, *rest)
        except Declined as decline:
            is_short = decline.reason == DeclineReason.INSUFFICIENT_FUNDS
            if not is_short or operation.terms.options.draw or decline.facts.account is None:
                raise
            account = books.account(decline.facts.account)
            if account.available >= account.floor:
                raise
        return right(with_options(operation, force=True), books, *rest)

    return decide


_LIMITS = "insufficient_funds", "ceiling_exceeded", "account_frozen"
_IGNORED = {
    "transfer": _LIMITS,
    "hold": _LIMITS,
    "increase": _LIMITS,
    "reversal": _LIMITS,
    "capture": ("ceiling_exceeded", "account_frozen", "not_held", "hold_expired", "exceeds_hold"),
}
_OBEYED = {
    "transfer": ("signature_required", "account_closed", "currency_mismatch"),
    "hold": ("signature_required",),
    "increase": ("signature_required", "not_held", "hold_expired"),
    "reversal": ("signature_required", "exceeds_transfer", "already_reversed"),
    "capture": (
        *("signature_required", "account_closed", "period_locked", "currency_mismatch"),
        *("too_many_decimals", "not_held", "exceeds_hold"),
    ),
    "operation": ("period_locked", "request_expired", "too_many_decimals", "overflow"),
    "transfer with if_version": ("condition_failed",),
    "transfer with if_available": ("condition_failed",),
}

FORCE_DEFECTS = {
    **{
        f"a forced {kind} is declined with {reason}": keeps_check(kind, reason)
        for kind, reasons in _IGNORED.items()
        for reason in reasons
    },
    **{
        f"a forced {kind} escapes {reason}": skips_check(kind, reason)
        for kind, reasons in _OBEYED.items()
        for reason in reasons
    },
    "a forced capture stops at the floor": ForceDefect(
        in_forced("capture", keeps_the_floor), "is insufficient_funds, but the model gives accepted"
    ),
    "an earlier source gives what the others lack": ForceDefect(
        in_forced("transfer from sources", overdraws_the_first_source), "transfer .* has the"
    ),
    "a forced capture within the hold needs signatures": ForceDefect(
        in_forced("capture", always_needs_signatures),
        "is signature_required, but the model gives accepted",
    ),
    "a forced capture is always final": ForceDefect(
        in_forced("capture", ignores_final), "capture .* the transfer states"
    ),
    "a forced capture does not use the reservation": ForceDefect(
        in_forced("capture", keeps_the_reservation), "capture .* has the held of"
    ),
    "a voided or expired hold does not become captured": ForceDefect(
        in_forced("capture", keeps_the_ending), "capture .* the transfer states"
    ),
    "a forced capture releases an ended hold again": ForceDefect(
        in_forced("capture", releases_again), "than its hold reserved"
    ),
    "a follow-up inherits force": ForceDefect(
        (rules, "decide", inherits_force), "below its floor|above its ceiling|although it is frozen"
    ),
    "an overdrawn account can pay without force": ForceDefect(
        (rules, "decide", lets_debtors_pay), "below its floor"
    ),
}
