"""Steps of the wall clock, in virtual time."""

import pytest

from bitnexus.node.runtime.clocks.time_base import TimeBase

SECOND_US = 1_000_000
DAY_S = 86_400
GRACE_S = 600
START_S = 1_800_000_000


class Machine:
    """A node's clocks, in seconds. `error_s` is the distance of the wall clock from true time."""

    def __init__(self, error_s=0, grace_s=GRACE_S):
        self.true_s = self.last_block_s = START_S
        self.booted_s, self.boot_id = START_S - 50, "first"
        self.error_s, self.grace_s = error_s, grace_s
        self.base = self._new_base()

    def run(self, seconds=0, *, error_s=None):
        """Set the clock, let time pass, and return the error of the time for blocks."""
        self.error_s = self.error_s if error_s is None else error_s
        self._read()
        self.true_s += seconds
        return self._read() // SECOND_US - self.true_s

    def restart(self, *, down_s, error_s, boot_id="first"):
        saved = self.base.saved(self.boot_id)
        self.true_s += down_s
        if boot_id != self.boot_id:
            self.booted_s = self.true_s - 5
        self.error_s, self.boot_id = error_s, boot_id
        self.base = self._new_base()
        self.base.restore(saved, boot_id)

    def _clocks(self):
        return {
            "wall_us": (self.true_s + self.error_s) * SECOND_US,
            "boot_us": (self.true_s - self.booted_s) * SECOND_US,
        }

    def _new_base(self):
        return TimeBase(grace_us=self.grace_s * SECOND_US, **self._clocks())

    def _read(self):
        return self.base.read(**self._clocks(), last_block_us=self.last_block_s * SECOND_US)


@pytest.mark.parametrize(
    "script",
    [
        # Each row: the wall clock's error, its duration, and the expected error of block times.
        pytest.param([(DAY_S, 20, 0), (0, 0, 0), (0, DAY_S, 0)], id="glitch"),
        pytest.param([(DAY_S, 599, 0), (DAY_S, 1, DAY_S)], id="persistent step"),
        pytest.param([(DAY_S, 400, 0), (0, 1, 0), (DAY_S, 599, 0)], id="repeated glitch"),
        pytest.param([(60, 400, 0), (DAY_S, 599, 0), (DAY_S, 1, DAY_S)], id="second step"),
        pytest.param([(5, 0, 5), (10, 0, 10), (16, 0, 10)], id="small steps"),
        pytest.param([(-DAY_S, 20, -DAY_S), (0, 0, 0)], id="step back and its correction"),
        pytest.param([(-60, 20, -60), (DAY_S, 20, 0)], id="step back and then forward"),
        pytest.param([(DAY_S, 600, DAY_S), (0, 600, 0), (DAY_S, 20, 0)], id="adopted and undone"),
    ],
)
def test_time_for_blocks_after_steps(script):
    machine = Machine()
    machine.last_block_s -= 2 * DAY_S
    found = [machine.run(seconds, error_s=error_s) for error_s, seconds, _ in script]
    assert [expected for *_, expected in script] == found


def test_suspension_is_not_a_step():
    machine = Machine()
    assert (0, 0) == (machine.run(3 * DAY_S), machine.base.step_us)


def test_first_synchronization_is_adopted_immediately_if_the_clock_was_behind_the_chain():
    assert 0 == Machine(error_s=-START_S).run(error_s=0)


def test_first_synchronization_is_otherwise_adopted_after_the_grace_period():
    machine = Machine(error_s=-3_600)
    machine.last_block_s -= DAY_S
    assert [-3_600, 0] == [machine.run(GRACE_S - 1, error_s=0), machine.run(1)]


def test_node_follows_once_the_majority_has_adopted_the_step():
    machine = Machine()
    assert 0 == machine.run(10, error_s=DAY_S)
    machine.last_block_s = machine.true_s + DAY_S
    assert DAY_S == machine.run()


def test_confirmation_adopts_only_the_pending_step():
    machine = Machine()
    machine.base.confirm()
    assert 0 == machine.run(10, error_s=DAY_S)
    machine.base.confirm()
    assert [DAY_S, DAY_S] == [machine.run(), machine.run(10, error_s=2 * DAY_S)]


def test_grace_period_of_zero_follows_the_wall_clock():
    assert DAY_S == Machine(grace_s=0).run(error_s=DAY_S)


def test_restart_during_a_glitch_continues_the_grace_period():
    machine = Machine()
    machine.run(100, error_s=DAY_S)
    machine.restart(down_s=100, error_s=DAY_S)
    assert [0, DAY_S] == [machine.run(399), machine.run(1)]


def test_step_while_the_node_is_stopped_is_detected():
    machine = Machine()
    machine.restart(down_s=DAY_S, error_s=DAY_S)
    assert 0 == machine.run(GRACE_S - 1)


@pytest.mark.parametrize("boot_id", ["second", ""])
@pytest.mark.parametrize(("before_s", "after_s"), [(0, 0), (DAY_S, 0), (DAY_S, DAY_S)])
def test_reboot_keeps_only_a_step_that_is_still_present(boot_id, before_s, after_s):
    machine = Machine()
    machine.run(500, error_s=before_s)
    machine.restart(down_s=3_600, error_s=after_s, boot_id=boot_id)
    assert [0, after_s] == [machine.run(GRACE_S - 1), machine.run(1)]
