"""Planted defects in the payment rules of chain format 3 and in groups."""

from functools import partial
from unittest import mock

from msgspec.structs import replace

from bitnexus.cluster.chaos.clients.payment_teller import linked
from bitnexus.cluster.chaos.clients.teller import postings_between
from bitnexus.consensus.accounts import blocks, checks, follow_ups, groups, rules, runs, sources
from bitnexus.consensus.accounts.operations import NO_OPTIONS, Capture, Reverse
from bitnexus.consensus.accounts.tail import Tail
from bitnexus.node.member import intake
from bitnexus.node.member.mempool import QueueLimits
from tests.cluster.checker.force_defects import FORCE_DEFECTS
from tests.cluster.simulation.account_defects import DIFFERS, HOLD, PAYMENT
from tests.cluster.simulation.defects import DISTANT, Defect, replaced
from tests.cluster.simulation.scripts import await_leader, pay, request, send, sends, signed, wait

# Groups

QUEUES_SINGLY = intake, "_whole_groups", replaced(lambda new, _offered: new)
"""The leader deduplicates a forwarded group id by id, like an ordered batch."""


def keeps_earlier_members(right):
    def decide_run(operations, *rest):
        outcomes, work_us = right(operations, *rest)
        failed = next(n for n, one in enumerate(outcomes) if one.verdict != "group_declined")
        earlier = right(operations[:failed], *rest)[0] if failed else []
        return [*earlier, *outcomes[failed:]], work_us

    return decide_run


# Remainders


def forgets_the_remainder(kind):
    def make(right):
        def original(terms, transfer, state, books):
            found = right(terms, transfer, state, books)
            whole = right(terms, transfer, state and replace(state, remainder=None), books)
            return replace(found, remaining=whole.remaining) if type(terms) is kind else found

        return original

    return ((follow_ups, "_original", make),)


def only_in(rule, check):
    """Returns the plants for a rule of follow-ups that omits one check."""

    def make(right):
        def decide(*given):
            with mock.patch.object(checks, check, return_value=None):
                return right(*given)

        return decide

    return ((follow_ups, rule, make),)


# Other rules


def ignores_option(name):
    def make(right):
        def decide(operation, *rest):
            terms = operation.terms
            if terms.options != NO_OPTIONS:
                options = replace(terms.options, **{name: getattr(NO_OPTIONS, name)})
                operation = replace(operation, terms=replace(terms, options=options))
            return right(operation, *rest)

        return decide

    return ((rules, "decide", make),)


def leaves_the_last_day_open(right):
    def check_timely(operation, books, now_us):
        day = getattr(operation.terms, "date", None)
        if day is None or day != books.locked_through():
            right(operation, books, now_us)

    return check_timely


def draws_in_reverse(right):
    return lambda draw, accounts: right(draw, [*accounts[-2::-1], accounts[-1]])


# Scripts

DAY = "1969-12-30"
LOCK = request("lock_period", through=DAY)
BOBS_HOLD = signed(pay("bob", "eve", "4", hold_s=600), 0)
SPLIT_POSTINGS = [*postings_between("bob", "eve", "4"), *postings_between("ada", "club", "4")]
SPLIT_HOLD = signed(request("transfer", postings=SPLIT_POSTINGS, hold_s=600), 0)


def contests_a_member(world):
    """Send a payment to the leader, and a group with the same id to a follower."""
    leader, followers = await_leader(world)
    send(world, leader, [PAYMENT])
    send(world, followers[0], linked([pay("bank", "ada", "1"), PAYMENT]))
    wait(world, 1)
    world.clients.unresolved.clear()


payment_defect = partial(Defect, workload="payments", seconds=4.0, profile="calm")


def force_defect(name, *steps):
    """The tests of the checker plant all defects of forced operations, without a cluster."""
    plant, found_by = FORCE_DEFECTS[name]
    return payment_defect(name, (plant,), found_by, workload="mixed", script=sends(*steps))


PAYMENT_DEFECTS = (
    force_defect(
        "a forced capture releases an ended hold again",
        HOLD,
        request("void", HOLD),
        request("capture", HOLD, amount="1", force=True),
    ),
    force_defect(
        "an overdrawn account can pay without force",
        pay("ada", "eve", "15", force=True),
        pay("ada", "eve", "1"),
    ),
    payment_defect(
        "a freeze is ignored",
        ((checks, "check_not_frozen", replaced(lambda _changes: None)),),
        "although it is frozen|account_frozen",
        script=sends(request("update", "ada", frozen="all"), pay("bank", "ada", "1")),
    ),
    payment_defect(
        "the period lock is ignored",
        ((blocks.BlockState, "locked_through", replaced(lambda _self: None)),),
        "in a locked period|period_locked",
        script=sends(LOCK, pay("bank", "ada", "1", date=DAY)),
    ),
    payment_defect(
        "a group is not rolled back",
        ((blocks, "decide_run", keeps_earlier_members),),
        "takes effect in part",
        script=sends(linked([PAYMENT, pay("ada", "eve", "99")])),
    ),
    payment_defect(
        "a member does not see the members before it",
        ((groups.Overlay, "add", replaced(lambda *_: None)),),
        DIFFERS,
        script=sends(linked([PAYMENT, pay("eve", "ada", "14")])),
    ),
    payment_defect(
        "a group is queued without its contested id",
        (QUEUES_SINGLY,),
        "a valid request was dropped",
        script=sends(contests_a_member),
        fixed=DISTANT,
    ),
    payment_defect(
        "a group is sealed without its contested id",
        (QUEUES_SINGLY, (runs, "check_group", replaced(lambda *_: None))),
        "incomplete or reordered",
        script=sends(contests_a_member),
        fixed=DISTANT,
    ),
    payment_defect(
        "a refund ignores earlier refunds",
        forgets_the_remainder(Reverse),
        "reverse .* (not yet refunded|the model gives)",
        script=sends(PAYMENT, *(request("reverse", PAYMENT, amount="3") for _ in range(2))),
    ),
    payment_defect(
        "a capture ignores earlier follow-ups",
        forgets_the_remainder(Capture),
        "capture .* (than its hold reserved|the model gives)",
        script=sends(HOLD, *(request("capture", HOLD, amount="5", final=False) for _ in range(2))),
    ),
    payment_defect(
        "a capture passes a ceiling",
        only_in("_capture", "check_ceilings"),
        "capture .*(above its ceiling|ceiling_exceeded)",
        script=sends(HOLD, request("update", "eve", ceiling="10"), request("capture", HOLD)),
    ),
    payment_defect(
        "a reversal passes a freeze",
        only_in("_reverse", "check_not_frozen"),
        "reverse .*(although it is frozen|account_frozen)",
        script=sends(PAYMENT, request("update", "eve", frozen="all"), request("reverse", PAYMENT)),
    ),
    payment_defect(
        "an increase passes a floor",
        only_in("_increase", "check_floors"),
        "increase .*(below its floor|insufficient_funds)",
        script=sends(HOLD, request("increase", HOLD, amount="5")),
    ),
    payment_defect(
        "an increase needs no signature",
        only_in("_increase", "check_debits_signed"),
        "increase .*signature_required",
        script=sends(BOBS_HOLD, request("increase", BOBS_HOLD, amount="1")),
    ),
    payment_defect(
        "a part of a split hold needs no signature",
        only_in("_part_of_hold", "check_debits_signed"),
        "(capture|void) .*signature_required",
        script=sends(
            SPLIT_HOLD, request("capture", SPLIT_HOLD, postings=postings_between("bob", "eve", "1"))
        ),
    ),
    payment_defect(
        "the last day of a locked period is open",
        ((rules, "_check_timely", leaves_the_last_day_open),),
        "in a locked period|period_locked",
        script=sends(LOCK, pay("ada", "eve", "1", date=DAY)),
    ),
    payment_defect(
        "an unapplied lock is ignored",
        ((Tail, "locked_through", replaced(lambda self: self._applied.locked_through())),),
        DIFFERS + "|in a locked period",
        profile="network",
        script=sends([LOCK, pay("ada", "eve", "1", date=DAY)]),
        fixed={"queue": QueueLimits(block_transactions=1)},
    ),
    payment_defect(
        "valid_until is ignored",
        ignores_option("valid_until_us"),
        "request_expired",
        script=sends(pay("ada", "eve", "1", valid_until="2001-01-01T00:00:00Z")),
    ),
    payment_defect(
        "if_available is ignored",
        ignores_option("if_available"),
        "condition_failed",
        script=sends(pay("ada", "eve", "1", if_available={"ada": {"min": "50"}})),
    ),
    payment_defect(
        "sources are drawn in reverse order",
        ((sources, "shares", draws_in_reverse),),
        "(transfer|capture) .* has the .* but the model gives",
        script=sends(
            request("transfer", sources=["ada", "eve"], to="bank", currency="EUR", amount="1")
        ),
    ),
)
