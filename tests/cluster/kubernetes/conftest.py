"""One control plane for each file of tests, and one namespace for each test."""

import os
import subprocess
from contextlib import ExitStack

import pytest

from tests.cluster.kubernetes.control_plane import until
from tests.cluster.kubernetes.stage import Conditions, Stage
from tests.cluster.kubernetes.team import Team
from tests.programs import require_program


@pytest.fixture(scope="module")
def stage(tmp_path_factory):
    if os.geteuid() or subprocess.call([require_program("unshare"), "--net", "--mount", "true"]):
        pytest.skip("network and mount namespaces need root")
    with ExitStack() as stack:
        yield Stage(tmp_path_factory.mktemp("stage"), stack)


@pytest.fixture
def team(stage, tmp_path):
    """An operator who has not created anything yet. A failed test shows the pods' logs."""
    stage.conditions = Conditions()
    team = Team(stage, tmp_path)
    yield team
    for name, pod in team.pods.items():
        print(name, pod.log("gate")[-1000:], pod.log("node")[-2000:], sep="\n")  # noqa: T201 - the report
    stage.conditions.powered_off.update(team.pods)
    team.run("kubectl delete statefulsets,pods --all --namespace payments --wait=false")
    until(lambda: not team.pods)


@pytest.fixture
def installed(team):
    """An operator with three ready voters, and 100.00 EUR in the account `ada`."""
    team.prepare()
    team.install()
    return team
