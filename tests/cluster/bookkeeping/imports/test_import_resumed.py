"""`submit --file` records transactions without ids once, however often it is restarted."""

import json
import os
import signal
import subprocess
import sys

import msgspec
import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.block import decode_transaction
from bitnexus.node.protocol.outcomes import Refusal, RefusalReason
from tests.house_rules import ROOT
from tests.node.cli_stage import DEADLINE_S, run, serving

TABLE = """who,what,when,where
alice,tea,2026-03-04,Rome
alice,jam,2026-03-05,Bern
alice,pie,2026-03-06,Oslo
"""


def sale(number, user="alice"):
    return {"user_id": user, "kind": "sale", "payload": {"number": number}}


def write(folder, sales, name="sales.jsonl"):
    file = folder / name
    file.write_text("".join(json.dumps(one) + "\n" for one in sales))
    return file


def recorded(node):
    """The numbers of the sales in the chain, in its order."""
    payloads = [
        msgspec.msgpack.decode(decode_transaction(raw).payload)
        for block in node.blocks[1:]
        for raw in block.transactions
    ]
    return [payload.get("number") for payload in payloads]


def test_the_same_file_is_recorded_once(node, submit, tmp_path):
    file = write(tmp_path, map(sale, range(5)))
    assert "5 recorded in blocks 1 to 3\n" == submit(file).stdout
    second = submit(write(tmp_path, map(sale, range(5)), "other name"))
    assert ExitCode.ALREADY_THERE == second.code
    assert "the file is already recorded, since 2023-" in second.error
    assert "5 recorded in blocks 1 to 3, all of them previously\n" == submit(file, "--rest").stdout
    assert [0, 1, 2, 3, 4] == recorded(node)


def test_it_is_recorded_again_only_on_purpose(node, submit, tmp_path):
    """Equal sales in one file are both recorded, and `--again` records them once more."""
    file = write(tmp_path, [sale(3), sale(3)])
    assert 0 == submit(file).code
    assert 0 == submit(file, "--again").code
    assert [3, 3, 3, 3] == recorded(node)
    assert ExitCode.ALREADY_THERE == submit(file).code


def test_days_that_begin_alike_are_both_whole(node, submit, tmp_path):
    assert 0 == submit(write(tmp_path, [sale(3), sale(4)])).code
    assert 0 == submit(write(tmp_path, [sale(3), sale(5)])).code
    assert [3, 4, 3, 5] == recorded(node)


def test_a_file_that_has_grown_is_asked_about(node, submit, tmp_path):
    submit(write(tmp_path, map(sale, range(5))))
    file = write(tmp_path, map(sale, range(8)))
    asked = submit(file)
    assert ExitCode.ALREADY_THERE == asked.code
    assert "the start of the file is already recorded, 5 transactions, since 2023-" in asked.error
    assert "use --rest to record the remainder, or --again to record the whole file" in asked.error
    assert [*range(5)] == recorded(node)
    assert "8 recorded in blocks 2 to 5, 5 of them previously\n" == submit(file, "--rest").stdout
    assert [*range(8)] == recorded(node)
    assert ExitCode.ALREADY_THERE == submit(file).code
    assert 0 == submit(file, "--rest").code
    assert [*range(8)] == recorded(node)


def test_a_file_of_one_line_may_grow(node, submit, tmp_path):
    submit(write(tmp_path, [sale(1)]))
    file = write(tmp_path, [sale(1), sale(2)])
    assert "the start of the file is already recorded, 1 transaction," in submit(file).error
    assert 0 == submit(file, "--rest").code
    assert [1, 2] == recorded(node)


def test_same_command_resumes_after_a_refusal(node, submit, tmp_path):
    """The last transaction is sent last, so that an unfinished file can be detected."""
    file = write(tmp_path, [sale(1), sale(2, "bob"), sale(3), sale(4)])
    node.refusals = {b"bob": Refusal(b"", RefusalReason.NO_SPACE, "no room", 5)}
    full = submit(file, "--timeout", "0.3")
    assert ExitCode.LEDGER_FULL == full.code
    assert "2 recorded in blocks 1 to 2, 1 without a receipt, 1 not sent; to resume: " in full.error
    node.refusals = {}
    assert "4 recorded in blocks 1 to 4, 2 of them previously\n" == submit(file).stdout
    assert [1, 3, 2, 4] == recorded(node)


def test_a_file_that_was_changed_between_runs_is_not_recorded_twice(node, submit, tmp_path):
    sales = [*map(sale, range(10))]
    submit(write(tmp_path, sales))
    for at in (0, 5):
        changed = [*sales[:at], sale(99), *sales[at + 1 :]]
        result = submit(write(tmp_path, changed), *["--rest"] * (at > 0))
        assert ExitCode.ALREADY_THERE == result.code
        assert f"line {at + 2} matches a transaction from 2023-" in result.error
    newest_first = submit(write(tmp_path, [sale(11), sale(10), *reversed(sales)]))
    assert "line 3 matches a transaction" in newest_first.error
    assert [*range(10)] == recorded(node)
    assert 0 == submit(write(tmp_path, sales[1:]), "--again").code


def test_a_table_read_with_other_columns_is_not_recorded_twice(node, submit, tmp_path):
    file = tmp_path / "table.csv"
    file.write_text(TABLE)
    assert (
        0
        == submit(
            file, "--user", "who", "--kind", "=sale", "--metadata-columns", "what,when,where"
        ).code
    )
    file.write_text(TABLE.replace("what", "goods"))
    result = submit(file, "--user", "who", "--kind", "=sold")
    assert "row 2: has no date and equals a recorded transaction" in result.error
    assert 3 == len(recorded(node))


def test_ids_are_derived_from_a_reference(node, submit, tmp_path):
    """The id is the same in any file. The same reference with other content is refused."""
    rows = [sale(number) | {"id": f"TXN-{number}"} for number in range(3)]
    assert "pass `--id-from id`" in submit(write(tmp_path, rows)).error
    assert 0 == submit(write(tmp_path, rows), "--id-from", "id").code
    assert 0 == submit(write(tmp_path, reversed(rows)), "--id-from", "id").code
    assert 0 == submit(write(tmp_path, [sale(7)]), "--id-from", "number").code
    assert 0 == submit(write(tmp_path, [sale(7)]), "--id-from", "number").code
    assert [0, 1, 2, 7] == recorded(node)
    taken = submit(write(tmp_path, [sale(8) | {"id": "TXN-1"}]), "--id-from", "id")
    assert ExitCode.REFUSED == taken.code
    assert "the field 'other'" in submit(write(tmp_path, [sale(7)]), "--id-from", "other").error


def test_up_to_twenty_faults_are_named(node, submit, tmp_path):
    file = tmp_path / "faults"
    file.write_text(json.dumps(sale(1)) + "\n" + "{\n" * 30)
    result = submit(file)
    assert [f"line {at}: $: ends too early" for at in range(2, 22)] == result.stdout.splitlines()
    assert result.error.endswith("; more than 20 lines are affected; nothing was recorded")
    assert [2, 22] == [submit(file, "--json").documents[0]["line"], ExitCode.INPUT]
    assert [] == recorded(node)


def start(url, *options, **pipes):
    """Start `submit` as a process."""
    command = [sys.executable, "-m", "bitnexus.cluster.cli.app", "submit", *options, "--node", url]
    return subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True, **pipes)


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGKILL, -9)]
)
def test_same_command_resumes_after_an_interrupt(number, code, node, tmp_path):
    """The ledger holds all the state, so any machine can resume."""
    file = write(tmp_path, map(sale, range(100)))
    with serving(node) as (url,):
        node.refusals = {b"bob": Refusal(b"", RefusalReason.NO_SPACE, "no room", 5)}
        file = write(tmp_path, [*map(sale, range(100)), sale(100, "bob"), sale(101)])
        with start(
            url, "--file", file, "--in-flight", "1", "--json", stdout=subprocess.PIPE
        ) as one:
            one.stdout.readline()  # the first has its receipt, and the second batch is in flight
            one.send_signal(number)
            _, error = one.communicate(timeout=DEADLINE_S)
        assert code == one.returncode
        if number != signal.SIGKILL:
            assert f"; to resume: bitnexus submit --file {file} --in-flight 1 --json" in error
        node.refusals = {}
        assert 0 == run("submit", "--file", file, "--node", url).code
    assert [*range(102)] == sorted(recorded(node))


def test_pipe_is_recorded_as_it_arrives(node, tmp_path):
    """With --rest, the whole pipe is read first, like a file."""
    lines = json.dumps(sale(1)) + "\n" + json.dumps(sale(2)) + "\n"
    with serving(node) as (url,):
        with start(url, "--file", "-", stdin=subprocess.PIPE) as process:
            _, error = process.communicate(lines + "{\n", timeout=DEADLINE_S)
        assert "line 3: $: ends too early; 2 recorded" in error
        assert "the earlier lines are recorded" in error
        for _ in range(2):
            with start(url, "--file", "-", "--rest", "--again", stdin=subprocess.PIPE) as process:
                process.communicate(lines, timeout=DEADLINE_S)
            assert 0 == process.returncode
    assert [1, 2, 1, 2] == recorded(node)


@pytest.mark.parametrize("kind", ["pipe", "file"])
def test_standard_input_may_be_any_file(kind, node, tmp_path):
    file = tmp_path / "sales"
    file.write_text(json.dumps([sale(1), sale(2)], indent=1))
    with serving(node) as (url,):
        if kind == "file":
            with file.open() as stream, start(url, "--file", "-", stdin=stream) as process:
                process.communicate(timeout=DEADLINE_S)
        else:
            with start(url, "--file", "-", stdin=subprocess.PIPE) as process:
                process.communicate(file.read_text(), timeout=DEADLINE_S)
    assert 0 == process.returncode
    assert [1, 2] == recorded(node)


def test_a_file_that_cannot_be_read_twice_is_kept(node, submit, tmp_path):
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    with subprocess.Popen(["sh", "-c", f"echo '{json.dumps(sale(1))}' > {fifo}"]):
        assert 0 == submit(fifo).code
    assert [1] == recorded(node)
