"""The payment rules on the command line."""

import re

import pytest

from bitnexus.cluster.errors import ExitCode


def amounts(result):
    return [one["amount"] for one in result.document["postings"]]


def test_sources_bounds_and_conditions(served, command):
    bank, ada, shop = served.open()
    paid = command(f"transfer {ada} {shop} 130 EUR --then-from {bank} --json")
    assert ["-100.00", "-30.00", "130.00"] == amounts(paid)
    shown = command(f"transfer {paid.document['id']}").stdout
    assert f"130 EUR from {ada}, then {bank} to {shop}" in shown
    payout = f"transfer {shop} {bank} EUR --json --up-to"
    for options, reason in {
        "all --at-least 131": "insufficient_funds",
        f"5 --if-available {shop}=..129.99": "condition_failed",
        f"5 --if-available {shop}=130.01..": "condition_failed",
        "5 --valid-until 2020-01-01T00:00:00Z": "request_expired",
    }.items():
        assert reason == command(f"{payout} {options}", ExitCode.DECLINED).document["reason"]
    assert ["-130.00", "130.00"] == amounts(
        command(f"{payout} all --if-available {shop}=-1.5..130")
    )
    assert [] == amounts(command(f"{payout} all --at-least 0"))


def test_partial_follow_ups(served, command):
    _, ada, shop = served.open()
    command(f"transfer {ada} {shop} 50 EUR --hold 600 --id {ada}:stay")
    command(f"increase {ada}:stay --amount 20 --hold 900")
    command(f"void {ada}:stay --posting '{ada} -5 EUR' --posting '{shop} 5 EUR'")
    command(f"capture {ada}:stay --amount 30 --keep-open --id {ada}:night")
    command(f"reverse {ada}:night --amount 12")
    assert re.search(rf"remaining +currency\n{ada} +-35.00", command(f"transfer {ada}:stay").stdout)
    listed = command(f"transfer {ada}:stay --show follow-ups").stdout
    assert ["increase", "void", "capture"] == re.findall(r"^kind +(\w+)", listed, re.MULTILINE)
    command(f"transfer {ada}:stay --show group", ExitCode.NOT_FOUND)
    assert "82.00 EUR (35.00 held, 47.00 available)" in command(f"balance {ada}").stdout
    assert (
        "exceeds transfer" in command(f"reverse {ada}:night --amount 19", ExitCode.DECLINED).stderr
    )


def test_ceiling_freeze_and_period_lock(served, command, tmp_path):
    bank, ada, _ = served.open()
    command(f"account open {ada}:card --currency EUR --ceiling 5 --metadata '{{\"tier\": 1}}'")
    pay = f"transfer {bank} {ada}:card 6 EUR --date 2020-01-31 --json"
    assert "ceiling_exceeded" == command(pay, ExitCode.DECLINED).document["reason"]
    shown = command(f"account show {ada}:card").stdout
    assert re.search(r'ceiling +5.00\n.*\nmetadata +{"tier": ?1}', shown)
    assert "is frozen" in command(f"account update {ada}:card --ceiling none --frozen all").stdout
    assert "account_frozen" == command(pay, ExitCode.DECLINED).document["reason"]
    command(f"account update {ada}:card --frozen none")
    command(f"lock-period 2020-01-31 --prepare {tmp_path}/lock.json")
    assert (
        "through 2020-01-31 are locked" in command(f"prepared submit {tmp_path}/lock.json").stdout
    )
    assert "period_locked" == command(pay, ExitCode.DECLINED).document["reason"]
    assert ", locked" in command("trial-balance --at 2020-01-31").stdout
    assert ", locked" in command(f"statement {ada} --to 2020-01-31").stdout
    assert "no booking date is locked" in command("lock-period none").stdout
    listed = command("lock-period").stdout.splitlines()
    assert ["through", "none", "2020-01-31"] == [line.split()[0] for line in listed]
    command(pay)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("transfer a b 5 EUR --up-to 5", "FROM TO CURRENCY with --up-to"),
        ("transfer order-1 --then-from c", "specify FROM TO"),
        ("transfer a b 5 EUR --if-available a=5", "a range, such as"),
        ("increase stay", "specify --amount, --posting or --hold"),
        ("account update a", "specify --floor, --ceiling"),
    ],
)
def test_usage_errors(command, line, message):
    assert message in command(line, ExitCode.USAGE).stderr
