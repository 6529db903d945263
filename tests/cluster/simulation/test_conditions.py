"""The conditions that seeds draw, the operator that acts on alarms, and known signatures."""

import gc
import re
from itertools import count

import pytest
from nacl.exceptions import BadSignatureError
from nacl.signing import SigningKey

from bitnexus.cluster.simulation.administrator import Administrator
from bitnexus.cluster.simulation.conditions import SMALL_BLOCKS, Conditions
from bitnexus.cluster.simulation.faults import Scenario
from bitnexus.cluster.simulation.known_signatures import remember_signatures
from bitnexus.cluster.simulation.plans import from_seed
from bitnexus.cluster.simulation.rejoins import Rejoins
from bitnexus.cluster.simulation.world import World, simulate
from bitnexus.node.member.channel import Channel
from tests.cluster.simulation.search import assert_reached, search, seeds_of

REJOINED = "nodes that needed `node rejoin`"


def test_a_message_takes_half_a_round_trip_and_its_transmission_time():
    scenarios = (Scenario(seed, profile="calm", varies_conditions=True) for seed in count())
    scenario = next(
        run
        for run in scenarios
        if run.conditions.round_trip_us and run.conditions.bytes_per_s < 1e6
    )
    world = World(scenario, readable=False)
    arrivals_us = []
    world.network._deliver = lambda *_: arrivals_us.append(world.queue.now_us)
    for _ in range(2):
        world.network.send(0, 1, Channel.BULK, bytes(int(scenario.conditions.bytes_per_s)), bytes)
    world.queue.run_until(3_000_000)
    one_way_us = world.network.one_way_us(0, 1)
    assert 0 < one_way_us <= scenario.conditions.round_trip_us // 2
    expected_us = [one_way_us + 1_000_000, one_way_us + 2_000_000]
    assert pytest.approx(expected_us, abs=500) == arrivals_us


def test_default_seeds_draw_round_trips_up_to_200_ms():
    round_trips_us = [from_seed(seed).conditions.round_trip_us for seed in range(2_000)]
    assert 0 == min(round_trips_us)
    assert 180_000 < max(round_trips_us) <= 200_000


def test_a_description_names_only_the_conditions_that_differ_from_the_defaults():
    assert "default" == Conditions().describe()
    slow = Conditions(round_trip_us=12_500, bytes_per_s=5e4)
    assert "round trip 12.5 ms, bandwidth 50 kB/s" == slow.describe()
    small = Conditions(max_append_bytes=1, queue=SMALL_BLOCKS, limits={"WINDOW_BLOCKS": 4})
    queue = "2 transactions per block, 16 transactions or 67,108,864 bytes per queue"
    assert f"one block per append, {queue}, WINDOW_BLOCKS = 4" == small.describe()


def test_varied_conditions_reach_their_states():
    wanted = {"admissions refused", "messages lost with their sender"}
    scenarios = seeds_of(Scenario(0, nodes=3, seconds=5.0, varies_conditions=True))
    assert_reached(
        wanted, (run for run in scenarios if "SUBMITTED_PER_PUMP" in run.conditions.limits)
    )


@pytest.mark.thorough
def test_a_node_that_refuses_every_member_stays_behind_without_the_operator(monkeypatch):
    monkeypatch.setattr(Rejoins, "_rejoin", lambda *_: None)
    scenario = Scenario(0, nodes=3, seconds=30.0, profile="membership", clients=1)
    failed = search(map(simulate, seeds_of(scenario)), lambda result: result.violation)
    monkeypatch.undo()
    result = simulate(failed.scenario)
    assert result.violation is None
    assert REJOINED in result.coverage


@pytest.mark.parametrize(("rejoins", "within_s"), [(0, 20), (1, 31)])
def test_only_a_rejoin_extends_the_deadline_of_the_membership(monkeypatch, rejoins, within_s):
    def is_settled(administrator):
        administrator.rejoins.count += rejoins
        return False

    monkeypatch.setattr(Administrator, "is_settled", property(is_settled))
    result = simulate(Scenario(0, nodes=3, seconds=0.001, profile="membership", clients=1))
    assert re.search(
        f"has not converged .* after healing and waiting {within_s} s", result.violation
    )


@pytest.mark.parametrize(("seconds", "collects"), [(6.0, False), (60.0, True)])
def test_only_a_short_run_suspends_the_garbage_collector(monkeypatch, seconds, collects):
    states = []
    monkeypatch.setattr(World, "run", lambda _world: states.append(gc.isenabled()))
    simulate(Scenario(0, seconds=seconds))
    assert [collects] == states


def test_only_the_exact_signature_is_remembered():
    key = SigningKey(bytes(32))
    other = SigningKey(b"\1" * 32)
    with remember_signatures():
        signature = key.sign(b"block").signature
        assert b"block" == key.verify_key.verify(b"block", signature)
        with pytest.raises(BadSignatureError):
            key.verify_key.verify(b"other block", signature)
        with pytest.raises(BadSignatureError):
            other.verify_key.verify(b"block", signature)
