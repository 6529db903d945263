"""The errors and results that earlier releases pickled still load, although their modules moved."""

import base64
import json
import pickle
import subprocess
import sys
from importlib import import_module

import pytest

from bitnexus.cluster.chaos.checks.judge import Verdict
from tests import old_pickles
from tests.support.releases import unpack_old_release


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0", "0.5.0"])
def test_pickles_of_an_earlier_release_load_as_the_current_classes(release, tmp_path):
    python = unpack_old_release(tmp_path, release)
    pickles = dict(json.loads(subprocess.check_output([*python, old_pickles.__file__])))
    loaded = {name: pickle.loads(base64.b64decode(raw)) for name, raw in pickles.items()}  # noqa: S301 - our own
    assert {"DeclinedError", "RefusedError", "DataFolderInUseError", "Transfer"} <= set(loaded)
    for name, value in loaded.items():
        assert getattr(import_module(type(value).__module__), name) is type(value)
    declined, batch = loaded["DeclinedError"], loaded["BatchError"]
    assert ("reason", "id") == (declined.reason, declined.id)
    assert "detail" == batch.outcomes[0].problem.detail


def test_the_verdict_of_a_fault_test_of_0_10_loads(tmp_path):
    program = """\
import pickle, random, runpy, sys
from bitnexus.cluster.chaos.judge import judge
model = runpy.run_path("tests/cluster/chaos/ledger_model.py")["Model"](random.Random(1))
sys.stdout.buffer.write(pickle.dumps(judge(model.run(100))))
"""
    python = unpack_old_release(tmp_path, "0.10.0")
    verdict = pickle.loads(subprocess.check_output([*python, "-c", program], cwd=tmp_path))  # noqa: S301 - our own
    assert isinstance(verdict, Verdict)
    assert verdict.is_sound


def test_an_old_package_name_loads_no_file_a_second_time():
    old = import_module("bitnexus.node.input.signing")
    assert old.FileSigner is sys.modules["bitnexus.node.protocol.input.signing"].FileSigner
    with pytest.raises(ModuleNotFoundError):
        import_module("bitnexus.node.input.times")
