"""The witness: the status codes of C2SP tlog-witness, its saved state, and fork evidence."""

import asyncio
import json
import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack

import httpx
import pytest
from nacl.signing import SigningKey

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.merkle import EMPTY_ROOT, consistency_proof, leaf_hash, root_of_leaves
from bitnexus.node.proofs.cosignatures import VerifierKey, verify_cosignatures
from bitnexus.node.proofs.signed_head import ED25519, Head, parse_head, signature_line
from bitnexus.node.proofs.witness.protocol import encode_submission
from bitnexus.node.proofs.witness.server import WitnessServer
from bitnexus.node.proofs.witness.witness import Witness, origin_hash
from bitnexus.node.system.aio.futures import cancelled
from tests.node.cli_stage import run
from tests.node.witness_stage import new_witness, witness_process

ORIGIN = "log.example/a"
FIRST, SECOND, STRANGER = (SigningKey(bytes([number]) * 32) for number in range(3))
VKEYS = [str(VerifierKey(ORIGIN, bytes(key.verify_key), ED25519)) for key in (FIRST, SECOND)]
KEY_OPTIONS = ["--log-key", VKEYS[0], "--log-key", VKEYS[1]]
TRUE = [leaf_hash(bytes([number])) for number in range(40)]
FORKED = [*TRUE[:3], leaf_hash(b"other"), *TRUE[4:]]


def note(size, leaves=TRUE, key=FIRST):
    return Head(ORIGIN, size, root_of_leaves(leaves[:size])).signed(key)


def request(old, size, leaves=TRUE, key=FIRST):
    return encode_submission(old, consistency_proof(leaves[:size], old), note(size, leaves, key))


def files(directory):
    return {one.name: (one.read_bytes(), one.stat().st_ino) for one in directory.iterdir()}


@pytest.fixture
def directory(tmp_path):
    new_witness(tmp_path / "witness", *KEY_OPTIONS)
    return tmp_path / "witness"


@pytest.fixture
def witness(directory):
    """A witness that has cosigned the first five leaves."""
    witness = Witness(directory)
    assert 200 == witness.add_checkpoint(request(0, 5)).status
    return witness


def test_head_signed_by_any_listed_key_is_cosigned_and_saved(witness, directory):
    response = witness.add_checkpoint(request(5, 9, key=SECOND))
    cosigned = parse_head(note(9, key=SECOND) + response.text)
    assert 1 == len(verify_cosignatures(cosigned, [witness.key]))
    assert cosigned == Witness(directory).latest[ORIGIN]


def test_resubmitted_head_renews_the_served_cosignature_every_five_minutes(directory):
    times_s = [10_000, 10_299, 10_300, 10_599, 5_000]
    witness, served_s = Witness(directory, wall_s=iter(times_s).__next__), []
    for old in (0, 5, 5, 5, 5):
        assert 200 == witness.add_checkpoint(request(old, 5)).status
        assert witness.latest == Witness(directory).latest
        (own,) = verify_cosignatures(witness.latest[ORIGIN], [witness.key])
        served_s.append(own.timestamp_us // 1_000_000)
    assert [10_000, 10_000, 10_300, 10_300, 5_000] == served_s


def test_file_and_its_rename_are_synced_before_the_response(witness, directory, monkeypatch):
    (file,) = directory.glob("*.checkpoint")
    synced = []

    def fsync(descriptor):
        synced.append((os.fstat(descriptor).st_ino, parse_head(file.read_text()).head.size))

    monkeypatch.setattr(os, "fsync", fsync)
    assert 200 == witness.add_checkpoint(request(5, 9)).status
    assert [(file.stat().st_ino, 5), (directory.stat().st_ino, 9)] == synced


BAD_SIGNATURE = signature_line(ORIGIN, parse_head(note(8, key=SECOND)).signatures[0][1]).encode()
UNCHANGING = {
    "replay": (200, request(5, 5)),
    "empty": (400, b""),
    "not utf-8": (400, b"\xff" + request(5, 9)),
    "leading zero": (400, request(5, 9).replace(b"old 5", b"old 05")),
    "short hash": (400, encode_submission(5, [b"x"], note(9))),
    "64 hashes": (400, encode_submission(5, [bytes(32)] * 64, note(9))),
    "101 signatures": (400, request(5, 9) + signature_line("x", bytes(8)).encode() * 100),
    "shrinks": (400, encode_submission(5, [], note(4))),
    "unknown key": (403, request(5, 9, key=STRANGER)),
    "unknown key forks": (403, request(5, 5, FORKED, STRANGER)),
    "one invalid signature": (403, request(5, 9) + BAD_SIGNATURE),
    "unknown origin": (404, encode_submission(0, [], Head("b", 1, TRUE[0]).signed(FIRST))),
    "old size too small": (409, request(0, 9)),
    "old size too large": (409, request(6, 9)),
    "rollback": (409, request(0, 3)),
    "missing proof": (422, encode_submission(5, [], note(9))),
    "wrong proof": (422, encode_submission(5, consistency_proof(TRUE[:9], 6), note(9))),
    "proof for equal sizes": (422, encode_submission(5, [TRUE[0]], note(5))),
    "other history": (422, request(5, 9, FORKED)),
}


@pytest.mark.parametrize("case", UNCHANGING)
def test_request_gets_the_specified_status_and_writes_nothing(witness, directory, case):
    status, body = UNCHANGING[case]
    before = files(directory)
    response = witness.add_checkpoint(body)
    assert (status, before) == (response.status, files(directory))
    assert 5 == witness.latest[ORIGIN].head.size
    if status == 409:
        assert ("5\n", "text/x.tlog.size") == response[1:]


def test_first_head_needs_an_empty_proof_and_an_empty_tree_needs_the_empty_root(directory):
    witness = Witness(directory)
    bodies = [
        encode_submission(0, [TRUE[0]], note(2)),
        encode_submission(0, [], Head(ORIGIN, 0, TRUE[0]).signed(FIRST)),
        encode_submission(0, [], Head(ORIGIN, 0, EMPTY_ROOT).signed(FIRST)),
    ]
    assert [422, 422, 200] == [witness.add_checkpoint(body).status for body in bodies]


def test_signatures_of_unknown_keys_are_not_stored(witness):
    padding = signature_line("padding", bytes(3_000)).encode()
    response = witness.add_checkpoint(request(5, 9) + padding)
    assert note(9) + response.text == witness.latest[ORIGIN].note


def test_conflicting_head_is_kept_once_as_evidence_that_anyone_can_verify(witness, directory):
    assert 0 == run("witness", "status", directory).code
    assert 422 == witness.add_checkpoint(request(5, 5, FORKED, SECOND)).status
    before = files(directory)
    assert 422 == witness.add_checkpoint(request(5, 5, TRUE[1:])).status
    assert before == files(directory)
    status = run("witness", "status", directory, "--json")
    assert ExitCode.VERIFY_FAILED == status.code
    evidence = json.loads(status.stdout)["logs"][0]["fork"]
    verified = run("witness", "verify-fork", evidence, *KEY_OPTIONS, "--json")
    assert VKEYS == [one["signer"] for one in json.loads(verified.stdout)["heads"]]
    assert 200 == witness.add_checkpoint(request(5, 9)).status


@pytest.mark.parametrize(
    ("heads", "message"),
    [
        ([note(5), note(5, key=SECOND)], "the same root"),
        ([note(5), note(6)], "different origins or sizes"),
        ([note(5), note(5, FORKED, STRANGER)], "not signed by any known key"),
        ([note(5)], "expected a bitnexus-fork/1 document"),
    ],
    ids=["equal", "sizes", "stranger", "single"],
)
def test_false_evidence_is_rejected(tmp_path, heads, message):
    file = tmp_path / "fork.json"
    file.write_text(json.dumps({"format": "bitnexus-fork/1", "heads": heads}))
    result = run("witness", "verify-fork", file, *KEY_OPTIONS)
    assert ExitCode.VERIFY_FAILED == result.code
    assert message in result.error


@pytest.mark.usefixtures("witness")
@pytest.mark.parametrize("damage", [lambda _: "", lambda text: text.replace("\n5\n", "\n4\n")])
def test_damaged_state_prevents_the_start(directory, damage):
    (file,) = directory.glob("*.checkpoint")
    file.write_text(damage(file.read_text()))
    result = run("witness", "run", directory)
    assert ExitCode.CONFIG == result.code
    assert file.name in result.error


def test_init_changes_nothing_after_invalid_input(directory, tmp_path):
    before = files(directory)
    again = run("witness", "init", directory, "--name", "w", *KEY_OPTIONS)
    assert (ExitCode.ALREADY_THERE, before) == (again.code, files(directory))
    for options in (["w"], ["w", "--log-key", "x"], ["two words", *KEY_OPTIONS]):
        assert ExitCode.USAGE == run("witness", "init", tmp_path / "new", "--name", *options).code
    assert [directory] == list(tmp_path.iterdir())


@pytest.mark.asyncio
async def test_failed_save_returns_no_cosignature_and_stops_the_server(witness, directory):
    (directory / f"{origin_hash(ORIGIN)}.checkpoint.new").mkdir()
    listener = socket.create_server(("127.0.0.1", 0))
    serving = asyncio.create_task(WitnessServer(witness).run(listener))
    reader, writer = await asyncio.open_connection(*listener.getsockname())
    body = request(5, 9)
    writer.write(b"POST /add-checkpoint HTTP/1.1\r\ncontent-length: %d\r\n\r\n" % len(body) + body)
    assert (await reader.read()).startswith(b"HTTP/1.1 503")
    writer.close()
    with pytest.raises(IsADirectoryError):
        await serving


@pytest.mark.asyncio
async def test_idle_connections_do_not_lock_a_client_out(witness, monkeypatch):
    monkeypatch.setattr("bitnexus.node.proofs.witness.server.MAX_CONNECTIONS", 2)
    listener = socket.create_server(("127.0.0.1", 0))
    async with AsyncExitStack() as stack:
        serving = asyncio.create_task(WitnessServer(witness).run(listener))
        stack.push_async_callback(cancelled, serving)
        streams = [await asyncio.open_connection(*listener.getsockname()) for _ in range(3)]
        for _, writer in streams:
            stack.callback(writer.close)
        streams[2][1].write(f"GET /{origin_hash(ORIGIN)}/checkpoint HTTP/1.1\r\n\r\n".encode())
        assert (await streams[2][0].read()).startswith(b"HTTP/1.1 200")
        assert b"" == await asyncio.wait_for(streams[0][0].read(), 5)


def test_process_accepts_one_of_concurrent_requests_and_remembers_it_after_a_kill(directory):
    monitor = f"/{origin_hash(ORIGIN)}/checkpoint"
    with witness_process(directory) as (url, _), httpx.Client(base_url=url, timeout=30) as client:

        def post(body):
            return client.post("/add-checkpoint", content=body).status_code

        assert (
            ExitCode.FOLDER_IN_USE
            == run("witness", "run", directory, "--listen", "127.0.0.1:0").code
        )
        assert [404, 404] == [client.get(path).status_code for path in (monitor, "/")]
        assert 413 == post(bytes(1 << 20))
        assert 200 == post(iter([request(0, 5)]))  # chunked
        with ThreadPoolExecutor(16) as pool:
            statuses = list(pool.map(post, [request(5, size) for size in range(6, 38)]))
        assert [200] + [409] * 31 == sorted(statuses)
    with witness_process(directory) as (url, process):
        size = 6 + statuses.index(200)
        assert size == parse_head(httpx.get(url + monitor).text).head.size
        assert f"{size}\n" == httpx.post(f"{url}/add-checkpoint", content=request(5, 39)).text
        process.terminate()
        assert 0 == process.wait()
    with witness_process(directory) as (_, process):
        process.send_signal(signal.SIGHUP)
        assert 0 == process.wait()
