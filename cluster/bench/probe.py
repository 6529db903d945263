"""Measures one primitive operation of the write path in a loop, and prints its latencies.

Usage: `python -m bitnexus.cluster.bench.probe PROBE`, with one of these probes:

    fdatasync SECONDS DIRECTORY
    lmdb SECONDS DIRECTORY
    sha256 SECONDS
    zeromq SECONDS ENDPOINT SERVER_KEY
    zeromq-server (serves until stdin is closed)
"""

from __future__ import annotations

import hashlib
import os
import sys
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Final

import lmdb
import zmq
from nacl.bindings import crypto_sign_open
from nacl.signing import SigningKey

from bitnexus.cluster.bench.processes import end_with_standard_input, print_json
from bitnexus.cluster.bench.timings import Timings, repeat

if TYPE_CHECKING:
    from collections.abc import Callable

RECORD_BYTES: Final = 4_096
HASHED_BYTES: Final = 1 << 20
MESSAGE_BYTES: Final = 256
_SIGNED_BYTES: Final = 87
_SIGNATURES: Final = 1_000
_FILE_BYTES: Final = 64 << 20
_MAP_BYTES: Final = 1 << 30
_RECORDS: Final = _FILE_BYTES // RECORD_BYTES


def probe_fdatasync(seconds: float, directory: Path) -> Timings:
    """Time writing a record to a preallocated file, followed by fdatasync."""
    descriptor = os.open(directory / "fdatasync", os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        for _ in range(
            _FILE_BYTES // HASHED_BYTES
        ):  # write the blocks instead of only reserving them
            os.write(descriptor, bytes(HASHED_BYTES))
        os.fsync(descriptor)
        record = os.urandom(RECORD_BYTES)

        def append(number: int) -> None:
            os.pwrite(descriptor, record, number % _RECORDS * RECORD_BYTES)
            os.fdatasync(descriptor)

        return _repeat(append, seconds)
    finally:
        os.close(descriptor)


def probe_lmdb(seconds: float, directory: Path) -> Timings:
    """Time committing one record to an LMDB environment with default durability."""
    record = os.urandom(RECORD_BYTES)
    with closing(lmdb.open(str(directory / "lmdb"), map_size=_MAP_BYTES)) as environment:

        def commit(number: int) -> None:
            with environment.begin(write=True) as transaction:
                transaction.put((number % _RECORDS).to_bytes(8, "big"), record)

        return _repeat(commit, seconds)


def probe_sha256(seconds: float) -> Timings:
    data = os.urandom(HASHED_BYTES)
    return _repeat(lambda _number: hashlib.sha256(data).digest(), seconds)


def probe_ed25519(seconds: float) -> Timings:
    """Time verifying signatures. They differ, because the CPU would learn one's branches."""
    keys = [SigningKey.generate() for _ in range(_SIGNATURES)]
    cases = [(bytes(key.sign(os.urandom(_SIGNED_BYTES))), bytes(key.verify_key)) for key in keys]
    return _repeat(lambda number: crypto_sign_open(*cases[number % _SIGNATURES]), seconds)


def probe_zeromq(seconds: float, endpoint: str, server_key: str) -> Timings:
    """Time a CURVE-encrypted round trip to the ZeroMQ echo server."""
    message = os.urandom(MESSAGE_BYTES)
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger = 0
        socket.curve_publickey, socket.curve_secretkey = zmq.curve_keypair()
        socket.curve_serverkey = server_key.encode("ascii")
        socket.connect(endpoint)

        def exchange(_number: int) -> None:
            socket.send(message)
            socket.recv()

        return _repeat(exchange, seconds)


def serve_zeromq() -> None:
    """Print the endpoint and public key, then echo messages until stdin is closed."""
    end_with_standard_input()
    public_key, secret_key = zmq.curve_keypair()
    with zmq.Context() as context, context.socket(zmq.ROUTER) as socket:
        socket.linger = 0
        socket.curve_server = True
        socket.curve_publickey, socket.curve_secretkey = public_key, secret_key
        port = socket.bind_to_random_port("tcp://127.0.0.1")
        print_json((f"tcp://127.0.0.1:{port}", public_key.decode("ascii")))
        while True:
            socket.send_multipart(socket.recv_multipart())


def _repeat(work: Callable[[int], object], seconds: float) -> Timings:
    """Time `work` repeatedly for `seconds`, after one untimed warm-up call."""
    work(0)
    numbers = count(1)
    return Timings.of(repeat(lambda: work(next(numbers)), seconds))


def main() -> None:
    match sys.argv[1:]:
        case ["fdatasync", seconds, directory]:
            print_json(probe_fdatasync(float(seconds), Path(directory)))
        case ["lmdb", seconds, directory]:
            print_json(probe_lmdb(float(seconds), Path(directory)))
        case ["sha256", seconds]:
            print_json(probe_sha256(float(seconds)))
        case ["ed25519", seconds]:
            print_json(probe_ed25519(float(seconds)))
        case ["zeromq", seconds, endpoint, server_key]:
            print_json(probe_zeromq(float(seconds), endpoint, server_key))
        case ["zeromq-server"]:
            serve_zeromq()
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
