"""Checks docs/reference/configuration.md against the actual exit codes."""

import re

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.local.supervisor import PERMANENT_CODES
from tests.support.manual import text_of

ROWS = re.findall(r"(?m)^\| (\d+) \| .+ \| (.*) \|$", text_of("reference/configuration.md"))


def test_every_exit_code_is_described_in_order():
    assert [int(code) for code in ExitCode] == [int(code) for code, _ in ROWS]


def test_permanent_exit_codes_prevent_a_service_restart():
    unit = text_of("bitnexus.service")
    listed = re.findall(r"(?m)^RestartPreventExitStatus=(.*)$", unit)[0].split()
    assert sorted(PERMANENT_CODES) == [int(code) for code in listed]
    advice = dict(ROWS)
    assert [] == [code for code in listed if not advice[code].startswith("no")]
