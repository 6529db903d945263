"""The order in which `roll` evicts pods, with a stand-in for kubectl and no disruption budget."""

import json
from dataclasses import replace
from subprocess import CompletedProcess

import pytest

from bitnexus.cluster.errors import CommandError
from bitnexus.cluster.kubernetes.kubectl import KubectlError, PodState, ReleaseState
from bitnexus.cluster.kubernetes.operations import roll


class FakeKubectl:
    """Three outdated pods, of which `a` leads."""

    def __init__(self, *, unready="", fails_again="", status_code=0, key="old", chain_format=4):
        self._chain_format = chain_format
        self._key = key
        self.evicted, self._fails_again, self._status_code = "", fails_again, status_code
        self._pods = {
            name: PodState(name=name, uid=name, has_gate=True, is_ready=name not in unready)
            for name in "abc"
        }

    def state(self):
        return ReleaseState("new", self._pods)

    def values(self):
        return {"settings": {"initial_recovery_key": self._key}}

    def evict(self, pod):
        self.evicted += pod.name
        is_ready = pod.name not in self._fails_again
        self._pods[pod.name] = replace(pod, revision="new", is_ready=is_ready)
        return True

    def execute(self, *command, stdin):
        assert (True, "secret") == ("--strict" in command, stdin)
        status = {
            "leader": "a",
            "chain_format": self._chain_format,
            "recovery_key": "old",
            "nodes": [{"name": name} for name in self._pods],
        }
        done = CompletedProcess(command, self._status_code, json.dumps(status), "")
        if done.returncode:
            raise KubectlError("exec", done)
        return done

    def explain(self, pod):
        return f"{pod.name} is not ready"


@pytest.mark.parametrize(("unready", "order"), [("", "bca"), ("c", "cba")])
def test_unready_pod_is_first_and_the_leader_is_last(unready, order):
    kubectl = FakeKubectl(unready=unready)
    assert [order, ""] == ["".join(roll(kubectl, token="secret", timeout_s=0)) for _ in range(2)]


@pytest.mark.parametrize(
    ("conditions", "evicted", "exit_code"),
    [
        ({"fails_again": "abc"}, "b", 15),
        ({"unready": "c", "fails_again": "c"}, "c", 15),
        ({"status_code": 15}, "", 15),
        ({"status_code": 28}, "", 28),
        ({"key": "new"}, "bca", 3),
        ({"key": "old", "chain_format": 1}, "bca", 3),
    ],
)
def test_roll_stops_at_an_unready_voter_and_reports_an_ignored_recovery_key(
    conditions, evicted, exit_code
):
    kubectl = FakeKubectl(**conditions)
    with pytest.raises(CommandError) as raised:
        list(roll(kubectl, token="secret", timeout_s=0))
    assert (evicted, exit_code) == (kubectl.evicted, raised.value.exit_code)
