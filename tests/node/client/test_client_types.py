"""What a type checker reports in an application, and the accessors for times and dates."""

import datetime as dt
import re
import subprocess
import sys
from pathlib import Path
from typing import get_args

import msgspec

from bitnexus import DeclineReason, OperationKind, Transfer, TransferStatus
from bitnexus.consensus.accounts import results
from tests.house_rules import ROOT
from tests.node.client import typed_application


def test_mypy_reports_exactly_the_planted_mistakes():
    path = Path(typed_application.__file__)
    lines = enumerate(path.read_text().splitlines(), 1)
    planted = {(str(number), line.split("# ")[1]) for number, line in lines if "  # " in line}
    command = [sys.executable, "-m", "mypy", "--strict", str(path)]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    assert planted
    assert planted == set(re.findall(r"(?m)^\S+:(\d+): error: .*\[([a-z-]+)\]$", output)), output


def test_the_accepted_forms_work(memory_ledger):
    for name in ("ada", "shop"):
        memory_ledger.open_account(name, currency="EUR", floor=None)
    assert ["posted"] * 5 + ["held"] == typed_application.working_forms(memory_ledger)


def test_the_literal_types_have_every_value(memory_ledger):
    assert set(results.DeclineReason) == set(get_args(DeclineReason))
    assert set(results.TransferStatus) == set(get_args(TransferStatus))
    with memory_ledger.batch() as batch:
        for name in ("ada", "shop"):
            batch.open_account(name, currency="EUR", floor=None)
        batch.update_account("shop", ceiling=100)
        batch.lock_period("2020-01-31")
        batch.transfer("ada", "shop", 1, "EUR", id="paid")
        batch.reverse("paid")
        batch.transfer("ada", "shop", 3, "EUR", hold_s=60, id="held")
        for follow_up in (batch.increase, batch.void):
            follow_up("held", amount=1)
        batch.capture("held", amount=1, final=False)
    memory_ledger.advance(seconds=60)
    kinds = {one.kind for one in (*batch.results, *memory_ledger.activity())}
    assert set(get_args(OperationKind)) == kinds


def test_accessors_convert_times_and_dates(memory_ledger):
    for name in ("ada", "shop"):
        memory_ledger.open_account(name, currency="EUR", floor=None)
    lock, day = memory_ledger.lock_period("2020-01-31"), dt.date(2020, 2, 29)
    hold = memory_ledger.transfer("ada", "shop", 1, "EUR", hold_s=60, date=day)
    entry = next(memory_ledger.entries("ada"))
    assert hold.timestamp == hold.recorded_at.strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    assert hold.recorded_at == entry.recorded_at == memory_ledger.block(hold.index).recorded_at
    assert dt.UTC is hold.recorded_at.tzinfo
    assert hold.recorded_at + dt.timedelta(seconds=60) == hold.deadline
    assert ("2020-02-29", day, day) == (hold.date, hold.booking_date, entry.booking_date)
    locked = memory_ledger.trial_balance().locked_through_date
    assert dt.date(2020, 1, 31) == lock.through_date == locked
    assert memory_ledger.void(hold.id).deadline is None


def test_a_value_of_a_later_version_is_decoded(memory_ledger):
    for name in ("ada", "shop"):
        memory_ledger.open_account(name, currency="EUR", floor=None)
    fields = msgspec.to_builtins(memory_ledger.transfer("ada", "shop", 1, "EUR"))
    later = msgspec.convert(fields | dict.fromkeys(("status", "kind", "reason"), "new"), Transfer)
    assert ("new", "new", "new") == (later.status, later.kind, later.reason)
