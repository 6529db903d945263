"""Runs the examples of the Python client's pages, changing only the nodes' addresses.

test_unit_tests_page.py runs the unit tests.
"""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

import bitnexus
from bitnexus.cluster.local.directory import free_ports
from tests.support.manual import examples, text_of
from tests.support.subprocesses import run_pytest

SCRIPT, BATCH, BALANCES, PAST, FASTAPI, PROOF = examples("develop/python.md", "python")
(PAYMENT,) = examples("develop/retries.md", "python")
(EVENTS,) = examples("develop/events.md", "python", "Follow the events")
(FAULT_TEST,) = examples("develop/testing.md", "python", "Fault tests")
(EMBEDDED,) = examples("examples/embedding.md", "python")
DEADLINE_S = 60.0
CLIENT_ERRORS = [
    name
    for name in bitnexus.__all__
    if getattr(getattr(bitnexus, name), "__module__", "") == "bitnexus.node.client.errors"
]


@pytest.fixture
def start(tmp_path, served):
    """Start an example in a subprocess in a temporary directory."""

    def begin(example):
        return subprocess.Popen(
            [sys.executable, "-c", re.sub(r"http://127\.0\.0\.1:800\d", served.url, example)],
            cwd=tmp_path,
            env=os.environ | {"BITNEXUS_TOKEN": served.tokens["admin"]},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    return begin


def commented_output(example):
    return re.findall(r"print\(.*  # (.*)", example)


def test_the_program_prints_its_comments(start):
    program = SCRIPT + BATCH + BALANCES + PAST + PAYMENT + PROOF
    process = start(program)
    output, errors = process.communicate(timeout=DEADLINE_S)
    assert (0, "") == (process.returncode, errors)
    assert commented_output(program) == output.splitlines()


@pytest.mark.asyncio
async def test_the_fastapi_handler_returns_its_transfer(memory_ledger):
    memory_ledger.open_account("cleo", currency="EUR", floor=None)
    memory_ledger.open_account("cafe", currency="EUR")
    page = {"ledger": memory_ledger}
    exec(FASTAPI, page)  # noqa: S102 - our own page
    page["app"].post("/plain")(lambda: memory_ledger.transfer("cleo", "cafe", "1.00", "EUR"))
    transport = httpx.ASGITransport(page["app"], raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://app.invalid") as http:
        for _ in range(2):
            response = await http.post("/orders/7/payment")
            assert 200 == response.status_code
            assert ["-4.50", "4.50"] == [row["amount"] for row in response.json()["postings"]]
        assert 500 == (await http.post("/plain")).status_code
    assert "5.50" == str(memory_ledger.account("cafe").balance)


@contextmanager
def following(start):
    """Yield the output of the events example, and then press Ctrl-C."""
    with start(EVENTS) as follower:
        try:
            yield follower.stdout
            follower.send_signal(signal.SIGINT)
            _, errors = follower.communicate(timeout=DEADLINE_S)
        finally:
            follower.kill()
    assert "KeyboardInterrupt" in errors.splitlines()


def test_the_events_example_resumes_at_its_saved_position(start, served):
    bank, ada, shop = served.open()
    with served.ledger() as ledger:
        ledger.transfer(bank, ada, "1", "EUR", reference="first")
        with following(start) as lines:
            assert "first posted\n" in lines
            ledger.transfer(ada, shop, "1", "EUR", reference="second")
            assert "second posted\n" == next(lines)

        with pytest.raises(bitnexus.DeclinedError):
            ledger.transfer(ada, shop, "500", "EUR", reference="third")
        with following(start) as lines:
            line = next(lines)
            if line == "second posted\n":  # it was interrupted before it saved this position
                line = next(lines)
            assert "third declined\n" == line


def test_the_fault_test(tmp_path):
    code, output = run_pytest(tmp_path, code=FAULT_TEST)
    assert 0 == code, output
    assert "1 passed" in output


def test_the_embedded_node(tmp_path):
    commands = "\n".join(re.findall(r"(?m)^bitnexus node .*", text_of("examples/embedding.md")))
    for port, free in zip(("7101", "8101"), free_ports("127.0.0.1", 2), strict=True):
        commands = commands.replace(port, str(free))
    options = {"cwd": tmp_path, "text": True, "timeout": DEADLINE_S}
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.check_output(["bash", "-ec", commands], env={"PATH": path}, **options)
    output = subprocess.check_output([sys.executable, "-c", EMBEDDED], **options)
    (expected,) = commented_output(EMBEDDED)
    assert expected in output.splitlines()


def test_every_error_of_the_client_is_in_the_table():
    for name in CLIENT_ERRORS:
        assert f"`{name}`" in text_of("develop/python.md")
