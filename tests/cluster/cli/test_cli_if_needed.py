"""`--if-needed` lets a script repeat a membership change or a leadership transfer."""

import json
from dataclasses import replace
from itertools import chain, count, repeat

import pytest
from nacl.signing import SigningKey

from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal, Membership
from bitnexus.consensus.membership.members import Member
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode

KEYS = {number: bytes(SigningKey(bytes([number]) * 32).verify_key) for number in range(2, 6)}
ADD, REPLACE = "member add --file new.json", "member replace node2 --file new.json"


class Stage:
    """The leader node1, the voter node2 and the learner node3. Only the leader applies changes."""

    def __init__(self, nodes, urls, file):
        self.nodes, self.leader, self.url, self.file = nodes, nodes[0], urls[1], file
        self.calls = self.leader.administration.calls
        *http, self.new_http = (url.removeprefix("http://") for url in urls)
        keys = (self.leader.member.public_key, KEYS[2], KEYS[3])
        members = tuple(Member(f"node{n + 1}", keys[n], f"h:{n + 1}", http[n]) for n in range(3))
        for number, node in enumerate(nodes, 1):
            node.name, node.membership = f"node{number}", Membership(members, frozenset({KEYS[3]}))
        self.write()

    def write(self, **changes):
        new = {"name": "node4", "public_key": KEYS[4].hex(), "peer": "h:4", "http": self.new_http}
        self.file.write_text(json.dumps(new | changes))

    def run(self, command):
        return run(*command.split(), "--if-needed", "--json", "--node", self.url)


@pytest.fixture
def stage(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    nodes = [FakeNode() for _ in range(4)]
    with serving(*nodes) as urls:
        yield Stage(nodes, urls, tmp_path / "new.json")


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (ADD, "node4"),
        (REPLACE, "node4"),
        (REPLACE, "node2"),
        ("member promote node3", None),
        ("member move node2 --peer h:9", None),
        ("member remove node3", None),
    ],
)
def test_second_run_changes_nothing_even_through_a_lagging_follower(stage, command, name):
    stage.write(name=name)
    first, calls, second = stage.run(command), list(stage.calls), stage.run(command)
    assert (0, True) == (first.code, first.document["changed"])
    assert (0, calls) == (second.code, stage.calls)
    assert first.document | {"changed": False, "index": None, "block_hash": None} == second.document


def test_leadership_is_transferred_once(stage):
    command = "transfer-leadership --to node2"
    assert {"leader": "node2", "changed": True} == stage.run(command).document
    stage.nodes[1].leader = "node2"
    assert {"leader": "node2", "changed": False} == stage.run(command).document
    assert "--if-needed requires --to" == stage.run("transfer-leadership").error


@pytest.mark.parametrize("done", ["member remove node2", ADD])
def test_partial_replacement_is_completed(stage, done):
    stage.run(done)
    assert stage.run(REPLACE).document["changed"]
    assert ["add node4", "remove node2"] == sorted(stage.calls)


def test_repeated_add_still_waits_for_the_promotion(stage):
    stage.run("member remove node3")
    stage.run(ADD)
    stage.leader.administration.looks_to_promote = 4
    change, member = stage.run(f"{ADD} --wait").documents
    assert (False, "learner") == (change["changed"], change["members"][-1]["role"])
    assert ("node4", "follower") == (member["name"], member["role"])


@pytest.mark.parametrize("other", [{"public_key": KEYS[5].hex()}, {"peer": "h:5"}, {"name": "n5"}])
def test_member_that_differs_from_the_request_is_a_conflict(stage, other):
    stage.run(ADD)
    stage.write(**other)
    assert 24 == stage.run(ADD).code


def test_other_failures_keep_their_exit_codes(stage):
    assert 17 == stage.run("member promote node9").code
    stage.leader.administration.faults = [ChangeError(ChangeRefusal.NO_QUORUM, "too few")]
    assert 24 == stage.run("member remove node2").code
    stage.leader.leader = None
    assert 15 == stage.run("member remove node9 --timeout 0.3").code


def test_uncommitted_change_is_not_reported_as_done(stage):
    before = stage.leader.status()
    pending = replace(before, members=before.members[:2], last_index=1)
    discarded = replace(before, term=2, last_index=1, commit_index=1)
    stage.leader.status = chain([pending] * 2, repeat(discarded)).__next__
    assert stage.run("member remove node3").document["changed"]


def test_leader_that_always_has_uncommitted_payments_confirms_the_state(stage):
    idle = stage.leader.status()
    busy = (replace(idle, commit_index=index, last_index=index + 1) for index in count())
    stage.leader.status = busy.__next__
    assert stage.run("member remove node9").document["changed"] is False


def test_same_change_by_another_client_counts_as_done(stage):
    remove = stage.leader.administration.remove

    async def remove_twice(name, **options):
        await remove(name, **options)
        return await remove(name, **options)

    stage.leader.administration.remove = remove_twice
    assert stage.run("member remove node3").document["changed"] is False
