"""Benchmarks a three-member etcd cluster on loopback, with one key per transaction.

wrk loads the JSON gateway. h2load loads gRPC with a prebuilt request, `/etcdserverpb.KV/Txn` with
100 puts. The protobuf messages are encoded by hand below. h2load cannot see the gRPC
status, so the store's revision is compared before and after the load.
"""

import asyncio
import base64
import json
import re
import shutil
import struct
import subprocess
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, Final

import httpx

from bitnexus.cluster.bench import wrk
from bitnexus.cluster.bench.figures import BenchError, Workload
from bitnexus.cluster.bench.stage import wait_until
from bitnexus.cluster.bench.timings import Timings
from bitnexus.cluster.local.directory import free_ports
from bitnexus.cluster.local.process import Program, SupervisedProcess, last_lines
from tools.bench.loads import h2load
from tools.bench.store import CONTENT, HOST, Store

MEMBERS: Final = ("m1", "m2", "m3")
PUT_SCRIPT: Final = """
local next_key = tonumber(os.getenv("BENCH_FIRST_KEY"))
local value = os.getenv("BENCH_VALUE")
wrk.method = "POST"
wrk.headers["Content-Type"] = "application/json"
function request()
  next_key = next_key + 1
  -- Digits are valid base64, so each number is a distinct 12-byte key.
  return wrk.format(nil, nil, nil, string.format('{"key":"%016d","value":"%s"}', next_key, value))
end
"""
_VALUE: Final = base64.b64encode(CONTENT.encode()).decode()
_READ_KEY: Final = base64.b64encode(b"key to read").decode()
_KEYS_OF_A_RUN: Final = 10**9
_ATTEMPT_EVERY_S: Final = 0.02


class Etcd(Store):
    name = "etcd"
    install = "install Debian's packages etcd-server, wrk and, for gRPC, nghttp2-client"
    acknowledgement = "on the disks of a majority of three members, fsynced"
    workloads = (Workload.SEQUENTIAL, Workload.SINGLE_64, Workload.READ_64, Workload.BATCHED)
    failovers = (Workload.FAILOVER,)
    batch = 100
    """The size that etcd recommends for a transaction. Its default limit is 128 operations."""
    notes = {  # noqa: RUF012 - declared ClassVar in the base class
        Workload.BATCHED: f"transactions of {batch} puts over gRPC; always the same keys",
    }
    throughput_only = frozenset({Workload.BATCHED})
    """The latency of 100 puts is not comparable with that of the others' 1,000 transactions."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        urls = [f"http://{HOST}:{port}" for port in free_ports(HOST, 2 * len(MEMBERS))]
        self.urls = dict(zip(MEMBERS, urls, strict=False))
        self._peers = dict(zip(MEMBERS, urls[len(MEMBERS) :], strict=True))
        # No connection limit, so that hanging attempts do not block later attempts.
        self.client = httpx.AsyncClient(timeout=30, limits=httpx.Limits(max_connections=None))
        self._runs = count(1)
        self.servers: dict[str, SupervisedProcess] = {}

    @staticmethod
    def version() -> str | None:
        program = shutil.which("etcd")
        if program is None or shutil.which("wrk") is None:
            return None
        output = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
        found = re.search(r"etcd Version: (\S+)", output.stdout)
        return found[1] if found else "unknown"

    async def start(self) -> None:
        for name in MEMBERS:
            log = self.directory / f"{name}.log"
            program = Program(name=name, command=self._command(name), log=log, restart=False)
            self.servers[name] = SupervisedProcess(program, report=lambda _: None)
            await self.servers[name].start()
        await wait_until(self._is_led, what="all three members to follow one leader")

    def _command(self, name: str) -> list[str]:
        initial_cluster = ",".join(f"{member}={url}" for member, url in self._peers.items())
        return [
            *(str(shutil.which("etcd")), "--name", name, "--logger", "zap"),
            *("--data-dir", str(self.directory / name), "--log-level", "error"),
            *("--listen-client-urls", self.urls[name], "--advertise-client-urls", self.urls[name]),
            *("--listen-peer-urls", self._peers[name]),
            *("--initial-advertise-peer-urls", self._peers[name]),
            *("--initial-cluster", initial_cluster, "--initial-cluster-token", self.directory.name),
        ]

    async def _is_led(self) -> bool:
        """Return True if all members agree on a leader. Raise BenchError if a member exited."""
        for name, server in self.servers.items():
            if server.pid is None:
                tail = " | ".join(last_lines(server.program.log, 3))
                raise BenchError(f"{name} exited: {tail}")
        asked = (self.call(self.urls[name], "maintenance/status", {}) for name in MEMBERS)
        try:
            statuses = await asyncio.gather(*asked)
        except httpx.HTTPError:
            return False
        ids = [status["header"]["member_id"] for status in statuses]
        leaders = {status.get("leader", "0") for status in statuses}
        if len(leaders) > 1 or not leaders <= set(ids):
            return False
        self.leader = MEMBERS[ids.index(leaders.pop())]
        return True

    async def call(self, url: str, path: str, body: object) -> dict[str, Any]:
        """Call the JSON gateway. Raises httpx.HTTPError."""
        response = await self.client.post(f"{url}/v3/{path}", json=body)
        response.raise_for_status()
        document: dict[str, Any] = response.json()
        return document

    async def load(self, workload: Workload, clients: int, seconds: int) -> Timings:
        """Load the leader with wrk, or with h2load for gRPC."""
        url, value = self.urls[self.leader], CONTENT.encode()
        if workload is Workload.BATCHED:
            return await self._post(txn_request(value, self.batch), clients, seconds)
        if workload is Workload.READ_64:
            await self.call(url, "kv/put", {"key": _READ_KEY, "value": _VALUE})
            body = json.dumps({"key": _READ_KEY}).encode()
            return await wrk.post(f"{url}/v3/kv/range", body, clients=clients, seconds=seconds)
        first = str(_KEYS_OF_A_RUN * next(self._runs))
        return await wrk.run(
            f"{url}/v3/kv/put",
            clients=clients,
            seconds=seconds,
            script=PUT_SCRIPT,
            environment={"BENCH_FIRST_KEY": first, "BENCH_VALUE": _VALUE},
        )

    async def _post(self, message: bytes, clients: int, seconds: int) -> Timings:
        """Send one gRPC message repeatedly, and check that every request was written."""
        if shutil.which("h2load") is None:
            raise BenchError("h2load is missing: install Debian's package nghttp2-client")
        posted = self.directory / "message"
        posted.write_bytes(frame(message))
        before = await self._revision()
        timings = await h2load(
            f"{self.urls[self.leader]}/etcdserverpb.KV/Txn",
            posted,
            clients=clients,
            seconds=seconds,
            log=self.directory / f"h2load{next(self._runs)}.tsv",
        )
        written = await self._revision() - before
        if written < timings.count:
            raise BenchError(
                f"gRPC: {timings.count} requests completed, but only {written} were written"
            )
        return timings

    async def _revision(self) -> int:
        response = await self.call(self.urls[self.leader], "kv/range", {"key": "AA=="})
        return int(response["header"]["revision"])

    async def fail_over(self) -> None:
        """Kill the leader, then start a write to a survivor every 20 ms until one succeeds."""
        await self.servers.pop(self.leader).kill()
        url, is_acknowledged = self.urls[next(iter(self.servers))], asyncio.Event()

        async def attempt() -> None:
            with suppress(httpx.HTTPError):
                await self.call(url, "kv/put", {"key": "AAAA", "value": _VALUE})
                is_acknowledged.set()

        attempts = []
        try:
            while not is_acknowledged.is_set():
                attempts.append(asyncio.create_task(attempt()))
                with suppress(TimeoutError):
                    async with asyncio.timeout(_ATTEMPT_EVERY_S):
                        await is_acknowledged.wait()
        finally:
            for each in attempts:
                each.cancel()
            await asyncio.gather(*attempts, return_exceptions=True)

    async def end(self) -> None:
        await self.client.aclose()
        for server in self.servers.values():
            await server.kill()


def put_request(key: bytes, value: bytes) -> bytes:
    """Encode an `etcdserverpb.PutRequest`, whose key is field 1 and value is field 2."""
    return _field(1, key) + _field(2, value)


def txn_request(value: bytes, puts: int) -> bytes:
    """Encode an `etcdserverpb.TxnRequest` of puts. `success` and `request_put` are field 2."""
    requests = (put_request(b"key %d" % number, value) for number in range(puts))
    return b"".join(_field(2, _field(2, request)) for request in requests)


def frame(message: bytes) -> bytes:
    """Add the gRPC prefix to a message: an uncompressed flag and the length."""
    return struct.pack(">BI", 0, len(message)) + message


def _field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited protobuf field (wire type 2)."""
    return _varint(number << 3 | 2) + _varint(len(content)) + content


def _varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:  # noqa: PLR2004 - seven bits per byte, plus a continuation bit
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
