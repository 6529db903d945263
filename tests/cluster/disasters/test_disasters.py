"""The procedures of docs/operate/restoring.md, the generator's seeds, and its planted faults."""

import shutil
from itertools import count
from pathlib import Path

import pytest

import bitnexus
from tests.cluster.disasters.generator import Scenario, draw, run
from tests.cluster.disasters.machines import ViolationError
from tests.cluster.disasters.mistakes import MISTAKES
from tests.programs import require_program

pytestmark = [pytest.mark.postgres, pytest.mark.timeout(600)]
THOROUGH = pytest.mark.thorough


@pytest.fixture(autouse=True)
def jq():
    require_program("jq")


@pytest.mark.parametrize(
    "source", ["standby", *(pytest.param(one, marks=THOROUGH) for one in ("snapshot", "backup"))]
)
def test_the_ledger_survives_the_loss_of_a_site(tmp_path, postgres, source):
    scenario = Scenario(
        source, has_postgres=True, has_traffic=True, adds_members=True, checks_books=True
    )
    run(scenario, tmp_path, server=postgres)


@pytest.mark.parametrize("seed", [6, *(pytest.param(one, marks=THOROUGH) for one in range(7, 20))])
def test_seed(tmp_path, postgres, seed):
    run(draw(seed), tmp_path, server=postgres)


@pytest.mark.parametrize(
    "mistake",
    [
        pytest.param(one, marks=() if one == "old site is ready only briefly" else THOROUGH)
        for one in MISTAKES
    ],
)
def test_one_site_pays_after_a_mistake_in_a_restore(tmp_path, postgres, mistake):
    voters = 3 if "second" in mistake else 1
    scenario = Scenario("backup", None, voters, "slow copy" in mistake, (), mistake=mistake)
    run(scenario, tmp_path, server=postgres)


@THOROUGH
def test_a_briefly_ready_old_site_may_copy_its_last_payments(tmp_path, postgres):
    history, mistake = ("snapshot", "pay", "back_up"), "old site is ready only briefly"
    scenario = Scenario(
        "snapshot", voters=3, has_postgres=True, history=history, has_traffic=True, mistake=mistake
    )
    run(scenario, tmp_path, server=postgres)


@THOROUGH
def test_a_switchover_loses_no_payment(tmp_path):
    run(Scenario("switchover", voters=3, history=()), tmp_path)


def loses_payments(scenario):
    later = scenario.history[scenario.history.index("snapshot") :]
    return "pay" in later and "back_up" in later[later.index("pay") :]


def at_a_standby(mistake):
    return lambda one: (one.mistake, one.disaster, one.voters) == (mistake, "standby", 1)


FAULTS = {
    "a recovered node ignores a ready old site": (
        {"node/runtime/monitors/history_watch.py": ("def find_old_site(", "        return None\n")},
        at_a_standby("old site elects before the start"),
        "a recovery that sees the old site pays",
    ),
    "a pending node releases its evidence": (
        {
            "node/runtime/monitors/history_watch.py": (
                "is_withheld = ",
                "        is_withheld = False\n",
            )
        },
        at_a_standby("old site pays into a slow copy"),
        "both sites have halted",
    ),
    "an expiry halts a takeover": (
        {"node/recovery/copies/compare.py": ("def _is_expiry(", "    return False\n")},
        at_a_standby("old site expires an overdue hold"),
        "halted without a loss",
    ),
    "an empty block hides the repository's payments": (
        {
            "cluster/recovery/copies.py": (
                "    if isinstance(found, Forked):",
                "        return None\n",
            ),
            "node/recovery/copies/guard.py": (
                "def _is_of_old_site(",
                "        return False\n",
            ),
        },
        lambda one: one.twist == "late mount" and one.voters == 3 and loses_payments(one),
        "discarded payments that a copy held",
    ),
    "an unreadable repository only warns": (
        {
            "cluster/recovery/copies.py": (
                "    dsn = None if",
                "    ignores_repository = True\n",
            )
        },
        lambda one: (
            (one.mistake, one.disaster, one.has_postgres)
            == ("wrong credentials", "snapshot", False)
        ),
        "skipped an unreadable repository",
    ),
    "a recovered node ignores the old site's payments": (
        {
            "node/recovery/copies/guard.py": (
                "def _is_of_old_site(",
                "        return False\n",
            )
        },
        lambda one: (
            (one.mistake, one.disaster, one.voters)
            == ("old site pays and is lost again", "backup", 1)
        ),
        "a recovery that lacks payments pays",
    ),
    "an idle clone halts production": (
        {"node/recovery/copies/compare.py": ("async def _is_harmless(", "    return False\n")},
        lambda one: one.twist == "idle" and not one.has_postgres,
        "halted without a loss",
    ),
    "the alarm ignores a fork": (
        {
            "node/recovery/copies/guard.py": (
                "def _judge_branch(",
                "        self._has_transactions_from = lambda _: False\n",
            )
        },
        lambda one: one.twist == "paying" and not one.has_postgres,
        "advises discarding",
    ),
    "a failure closes a deleted chain": (
        {
            "node/runtime/monitors/halt_guard.py": ("def absorbs(", "        return False\n"),
            "node/process/run.py": ("def rescue_path(", "        return None\n"),
        },
        lambda one: one.disaster == "deletion",
        "closed the only copy",
    ),
    "an alarm is saved only once": (
        {"node/runtime/monitors/halt_guard.py": ("async def run(", "        return\n")},
        lambda one: one.twist == "alarm not saved" and loses_payments(one),
        "would forget the alarm",
    ),
    "an adoption erases a standby's newest blocks": (
        {"cluster/offline/adoption.py": ("def _keep_tail(", "    return 0\n")},
        lambda one: one.twist == "standby ahead",
        "discarded payments that a copy held",
    ),
    "a reboot discards a restore": (
        {"cluster/offline/restore.py": ("def _is_passing(", "    return False\n")},
        lambda one: one.twist == "reboot",
        "discarded its work",
    ),
    "a passing error discards a restore": (
        {"cluster/offline/restore.py": ("def _is_passing(", "    return False\n")},
        lambda one: one.twist == "repository fails",
        "discarded its work",
    ),
}
"""Each fault's inserted lines and the lines before them, its seeds, and the expected violation."""


@THOROUGH
@pytest.mark.parametrize("fault", FAULTS)
def test_the_generator_finds_a_planted_fault(tmp_path, postgres, fault):
    insertions, is_exposed, violation = FAULTS[fault]
    package = shutil.copytree(Path(bitnexus.__file__).parent, tmp_path / "planted/bitnexus")
    for name, (marker, line) in insertions.items():
        before, after = (package / name).read_text().split(marker)
        rest, newline, after = (marker + after).partition("\n")
        (package / name).write_text(before + rest + newline + line + after)
    (base := tmp_path / "site").mkdir()
    scenario = next(filter(is_exposed, map(draw, count())))
    with pytest.raises(ViolationError, match=violation):
        run(scenario, base, server=postgres, python_path=package.parent)
