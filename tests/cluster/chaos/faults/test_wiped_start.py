"""A wiped node must refuse to start, unless another fault ends its process first."""

import asyncio
import sys
from types import SimpleNamespace

import pytest

from bitnexus.cluster.chaos.faults import member_faults
from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.local.process import Program, SupervisedProcess
from tests.support.waiting import until


def wiped_node(directory, source):
    """Return a process that runs `source`, the context of a fault, and the reported breaches."""
    command = (sys.executable, "-I", "-S", "-c", source)
    program = Program(name="node1", command=command, log=directory / "log", restart=False)
    process, breaches = SupervisedProcess(program, report=lambda _: None), []
    site = SimpleNamespace(nodes={"node1": SimpleNamespace(process=process)})
    context = SimpleNamespace(site=site, journal=SimpleNamespace(breach=breaches.append))
    return process, context, breaches


@pytest.mark.parametrize(("code", "count"), [(int(ExitCode.LOST_CHAIN), 0), (0, 1), (1, 1)])
@pytest.mark.asyncio
async def test_only_the_exit_code_of_a_lost_chain_passes(tmp_path, code, count):
    _, context, breaches = wiped_node(tmp_path, f"raise SystemExit({code})")
    assert code == await member_faults._expect_start_failure(context, "node1")
    assert count == len(breaches)


@pytest.mark.asyncio
async def test_a_node_that_keeps_running_fails_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(member_faults, "_REFUSAL_S", 0)
    _, context, breaches = wiped_node(tmp_path, "import signal; signal.pause()")
    await member_faults._expect_start_failure(context, "node1")
    assert ["node1 kept running although its chain was deleted"] == breaches


@pytest.mark.parametrize("is_killed", [True, False])
@pytest.mark.asyncio
async def test_another_fault_may_end_the_start(tmp_path, is_killed):
    process, context, breaches = wiped_node(tmp_path, "import signal; signal.pause()")
    start = asyncio.create_task(member_faults._expect_start_failure(context, "node1"))
    await until(lambda: process.pid is not None)
    if is_killed:
        process.kill_now()
    else:
        await process.stop(deadline_s=10)
    assert await start < 0
    assert [] == breaches
