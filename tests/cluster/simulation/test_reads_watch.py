"""A defect in the confirmation of reads whose sequence of messages random faults rarely produce."""

from unittest import mock

import msgspec
import pytest

from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, Scenario
from bitnexus.cluster.simulation.world import World
from bitnexus.consensus.messages import ReadRequest, encode_message
from bitnexus.consensus.raft import Raft


def accepts_older_terms(right):
    def step(self, source, message):
        if isinstance(message, ReadRequest) and message.term < self.term:
            message = msgspec.structs.replace(message, term=self.term)
        right(self, source, message)

    return step


def repeat_a_request_in_a_later_term():
    world = World(Scenario(0, nodes=3, seconds=60.0, profile="calm"), readable=False)

    def wait():
        world.queue.run_until(world.queue.now_us + MICROS_PER_SECOND)

    def transfer(source, target):
        source.call(lambda machine: machine.running.raft.transfer_leadership(target.member))
        wait()
        assert target.running.raft.leadership is not None

    for machine in world.machines:
        machine.start()
    wait()
    leader, follower, third = sorted(world.machines, key=lambda m: not m.running.raft.leadership)
    with mock.patch.object(follower, "transmit", wraps=follower.transmit) as transmit:
        world.clients.probe_reads([follower])
        wait()
    sent = [call.args[-1] for call in transmit.call_args_list]
    (request,) = [message for message in sent if isinstance(message, ReadRequest)]
    transfer(leader, third)
    transfer(third, leader)
    leader.receive(follower.member, encode_message(request))
    wait()


def test_simulator_finds_a_request_of_an_older_term_that_confirms_itself():
    repeat_a_request_in_a_later_term()
    with (
        mock.patch.object(Raft, "step", accepts_older_terms(Raft.step)),
        pytest.raises(AssertionError, match="in term 3 to a read request of term 1"),
    ):
        repeat_a_request_in_a_later_term()
