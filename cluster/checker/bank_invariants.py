"""The invariants of accounts, checked on the recorded results alone.

These checks do not use the model's rules, so they detect a mistake that the node and the model
share.
"""

from collections import defaultdict
from collections.abc import Callable
from enum import StrEnum, unique
from fractions import Fraction

from bitnexus.cluster.checker.bank_decoding import ACCEPTED, Recorded
from bitnexus.cluster.checker.bank_model import ZERO, Account, Id, Request


@unique
class BankRule(StrEnum):
    """The rules for accounts. The values identify them in JSON output.

    `FLOOR`, `CEILING` and `FREEZE` apply to every operation without `force`, even on an account
    that a forced operation has taken past its limit. A forced capture may exceed its hold, but it
    must not reserve money, or release more than the hold reserved.
    """

    MODEL = "decisions match the reference model"
    SUMS = "balances sum to zero in each currency"
    FLOOR = "no debit breaks a floor"
    CAPTURE = "no more is captured than was held"
    REFUND = "no more is refunded than was paid"
    CEILING = "no credit passes a ceiling"
    FREEZE = "no transfer passes a freeze"
    PERIOD = "no transfer is booked in a locked period"
    GROUP = "no group is partial"
    SIGNATURES = "recorded signatures are valid"
    OUTCOME = "an id has one outcome"
    BATCH = "a batch keeps its order"
    BALANCE = "balance reads are linearizable"
    EXPIRY = "due holds expire"


class Invariants:
    """Follows the recorded results, and passes each rule, detail and condition to `check`."""

    def __init__(self, check: Callable[[BankRule, str, bool], object]) -> None:
        self._check = check
        self._accounts: dict[str, Account] = {}
        self._locked_through: str | None = None
        self._held: defaultdict[tuple[Id | None, str], Fraction] = defaultdict(Fraction)
        """The amount that a hold still reserves, by hold and account."""
        self._paid: defaultdict[tuple[Id | None, str], Fraction] = defaultdict(Fraction)
        """The change of a balance that has not been reversed, by transfer and account."""

    def add(self, where: str, decision: Recorded) -> None:
        """Check the next decision of the chain, which `where` describes."""
        request, sums = decision.request, defaultdict[str, Fraction](Fraction)
        for name, new in decision.accounts.items():
            old = self._accounts.get(name) or Account(new.currency, new.decimals, None, None)
            sums[new.currency] += new.balance - old.balance
            if not request.is_forced:
                self._check_limits(f"{where} leaves {name} with", old, new)
            self._check_remainder(where, request, name, old, new)
        self._accounts.update(decision.accounts)
        self._check(BankRule.SUMS, f"{where} creates {dict(sums)}", not any(sums.values()))
        if decision.locks:
            self._locked_through = decision.locks[-1]
        elif request.date and self._locked_through and decision.verdict == ACCEPTED:
            detail = f"{where} is booked on {request.date}, in a locked period"
            self._check(BankRule.PERIOD, detail, request.date > self._locked_through)

    def _check_limits(self, leaves: str, old: Account, new: Account) -> None:
        if new.available < old.available and new.floor is not None:
            detail = f"{leaves} {new.available}, below its floor of {new.floor}"
            self._check(BankRule.FLOOR, detail, new.available >= new.floor)
        if new.balance > old.balance and new.ceiling is not None:
            detail = f"{leaves} {new.balance}, above its ceiling of {new.ceiling}"
            self._check(BankRule.CEILING, detail, new.balance <= new.ceiling)
        if old.frozen is not None:
            is_posted = old.frozen == "all" and new.balance != old.balance
            detail = f"{leaves} {new.available}, although it is frozen ({old.frozen})"
            self._check(BankRule.FREEZE, detail, new.available >= old.available and not is_posted)

    def _check_remainder(
        self, where: str, request: Request, name: str, old: Account, new: Account
    ) -> None:
        posted, held = new.balance - old.balance, new.held - old.held
        subject = request.id if request.original is None else request.original, name
        if held:
            self._held[subject] += held
        if request.action in {"capture", "void", "expire"}:
            detail = f"{where} takes more from {name} than its hold reserved"
            from_hold = ZERO if request.is_forced else min(posted, ZERO)
            is_covered = self._held[subject] >= 0 and from_hold >= held
            self._check(BankRule.CAPTURE, detail, is_covered)
        if request.action == "reverse":
            paid = self._paid[subject]
            detail = f"{where} returns {posted} to {name}, but only {-paid} was not yet refunded"
            self._check(BankRule.REFUND, detail, min(paid, ZERO) <= -posted <= max(paid, ZERO))
            self._paid[subject] += posted
        elif posted:
            self._paid[request.id, name] = posted
