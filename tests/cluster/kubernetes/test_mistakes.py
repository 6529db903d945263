"""The operations after an operator's mistake, with a stand-in for `kubectl`."""

import json
from dataclasses import replace
from unittest.mock import create_autospec

import pytest

from bitnexus.cluster.errors import CommandError
from bitnexus.cluster.kubernetes import operations
from bitnexus.cluster.kubernetes.kubectl import GATE, NODE, Kubectl, PodState, ReleaseState
from bitnexus.cluster.kubernetes.messages import Claim, Join, Response
from bitnexus.consensus.membership.members import Genesis, Member, dump_genesis
from bitnexus.node.keys.identity import create_key

PODS = ("books-0", "books-1", "books-2")


def release(container, members=PODS):
    kubectl = create_autospec(Kubectl, instance=True)
    kubectl.release = "books"
    state = {"container": container, "is_ready": container == NODE, "has_gate": True}
    pods = {name: PodState(name=name, uid=name, revision="old", **state) for name in PODS}
    kubectl.state.return_value = ReleaseState("new", pods)
    kubectl.claim.return_value = Claim("claim")
    status = {"leader": PODS[0], "nodes": [{"name": name} for name in members]}
    kubectl.execute.return_value.stdout = json.dumps(status)
    return kubectl


def test_roll_evicts_no_voter_while_a_removed_member_counts_as_ready():
    assert PODS[1] == next(operations.roll(release(NODE), token="", timeout_s=0))
    with pytest.raises(CommandError, match=r"books-2 .* no longer a member"):
        next(operations.roll(release(NODE, PODS[:2]), token="", timeout_s=0))


def test_join_does_not_report_a_removed_member_as_a_voter():
    kubectl = release(NODE, PODS[:2])
    request = Join(token="", replaces=False, adopts=False, save_tail=None)
    assert (False, False) == operations.join(kubectl, PODS[1], request, timeout_s=0)
    with pytest.raises(CommandError, match="no longer a member"):
        operations.join(kubectl, PODS[2], request, timeout_s=0)


def test_init_from_backup_checks_an_existing_genesis(tmp_path):
    members = (Member("a", create_key(tmp_path / "key").public_key, "a:1", "a:2"),)
    own, other = (dump_genesis(Genesis(name=one, created_us=1, members=members)) for one in "ab")

    def init(container, saved):
        kubectl = release(container)
        kubectl.get.return_value = {"data": {"genesis.json": own}}
        kubectl.request.return_value = Response(genesis=saved)
        return operations.init(kubectl, backup="s3://backups", timeout_s=0)

    assert (own, False) == init(GATE, own)
    with pytest.raises(CommandError, match="but books has the ledger"):
        init(GATE, other)
    with pytest.raises(CommandError, match="already runs a node"):
        init(NODE, own)


@pytest.mark.parametrize(
    ("container", "detail", "expected"),
    [
        (None, "PodInitializing", "its containers are starting"),
        (None, "ErrImagePull", "ErrImagePull"),
        (NODE, "", "kubectl logs"),
    ],
)
def test_unready_pod_has_a_reason_or_a_next_step(container, detail, expected):
    kubectl = Kubectl(release="books", namespace=None, context=None)
    assert expected in kubectl.explain(PodState(name=PODS[0], container=container, detail=detail))


def test_only_a_pod_that_starts_slowly_points_to_a_missing_secret():
    kubectl = Kubectl(release="books", namespace=None, context=None)
    pod = PodState(name=PODS[0], detail="PodInitializing", age_s=5)
    assert "Secret" not in kubectl.explain(pod)
    assert "a missing Secret" in kubectl.explain(replace(pod, age_s=61))


def test_the_advice_to_join_is_repeated_only_after_a_timeout(monkeypatch, capsys):
    monkeypatch.setattr(operations, "POLL_S", 0)
    kubectl = release(GATE)
    kubectl.explain.return_value = "the volume is empty. Run `bitnexus kubernetes join`"
    with pytest.raises(CommandError, match=r"timed out .* the volume is empty"):
        operations.wait_joined(kubectl, PODS[0], timeout_s=0)
    kubectl.state.side_effect = [kubectl.state(), release(NODE).state()]
    operations.wait_joined(kubectl, PODS[0], timeout_s=600)
    assert "" == capsys.readouterr().err
