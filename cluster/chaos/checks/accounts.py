"""Checks the decisions in a history's chain, and the clients' account operations."""

from itertools import groupby
from typing import Final
from uuid import UUID

from bitnexus.cluster.chaos.checks.case import Case
from bitnexus.cluster.chaos.checks.views import Step, check_views
from bitnexus.cluster.chaos.history import ChainBlock, FaultRecord, HistoryError
from bitnexus.cluster.checker.bank import Replay
from bitnexus.cluster.checker.bank_decoding import decode_recorded
from bitnexus.cluster.checker.check import NEVER_US, Id, Tally, Write, WriteOutcome, known_indexes
from bitnexus.consensus.accounts.operations import ACCOUNTS_FORMAT

EXPIRY_US: Final = 4_000_000
"""The time without faults within which a due hold must expire."""


def unrecorded_ids(case: Case) -> set[Id]:
    """Return the ids of the decisions whose requests the history does not show in full.

    The leader creates expiries. The clients of a fault test record no account operations, and
    record a conditional or signed record as a plain record.
    """
    decided = {entry.row.id for entry in case.chain if entry.row.place in case.decided}
    return decided - {one.id for one in case.operations if isinstance(one, Write) and not one.user}


def check_accounts(tally: Tally, case: Case) -> None:
    """Replay the chain through the model, and check the calls and views. Raise HistoryError."""
    replay = Replay(tally, bytes.fromhex(case.header.cluster_id) if case.decided else b"")
    switches = [(one.index, one.version) for _, one in case.every(ChainBlock) if one.version > 1]
    steps: list[Step] = []
    for index, entries in groupby(case.chain if case.decided else (), lambda one: one.row.place[0]):
        decisions, timestamp_us = [], 0
        for entry in entries:
            if entry.row.place not in case.decided:
                replay.add_record(entry.row.id, entry.user)
                continue
            timestamp_us, (number, raw) = case.decided[entry.row.place]
            try:
                decisions.append(decode_recorded(raw, lambda one: str(UUID(bytes=one))))
            except (ValueError, TypeError, LookupError) as error:
                raise HistoryError(f"line {number}: invalid decision: {error}") from error
        # The histories of older releases record no switch, and have decisions of format 2.
        formats = [version for at, version in switches if at < index]
        chain_format = max(formats, default=ACCOUNTS_FORMAT)
        effects = replay.add_decisions(decisions, index, timestamp_us, chain_format)
        for one, effect in zip(decisions, effects, strict=True):
            steps.append(Step(index, timestamp_us, one.request, one.verdict, effect))
    check_views(tally, case, steps)
    replay.check_calls(case.operations)
    if case.decided:
        replay.check_expiries(_calm_block_time(case))


def _calm_block_time(case: Case) -> int:
    """Return a block's time after which the cluster ran without faults for `EXPIRY_US`, or 0."""
    writes = [one for one in case.operations if isinstance(one, Write)]
    acknowledged = (one.invoke_us for one in writes if one.outcome is WriteOutcome.ACKNOWLEDGED)
    since_us = max(acknowledged, default=0) - EXPIRY_US
    if any((fault.end_us or NEVER_US) > since_us for _, fault in case.every(FaultRecord)):
        return 0
    index = known_indexes(writes, (), (), ()).before(since_us)
    blocks = (block for _, block in case.every(ChainBlock) if block.index == index)
    return next((block.timestamp_us for block in blocks), 0)
