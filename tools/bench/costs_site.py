"""The cluster and the data of `costs.py`, and the ways in which a job reaches them.

Three nodes with TLS, tokens and a PostgreSQL copy continue a ledger from `old_ledger.py`. It has
two tenants with the same kinds of rows. The rows of `many` grow with the ledger's size. The tenant
`few` always has `FEW_ROWS` rows of each kind, but the past of its accounts grows.
"""

import asyncio
import json
import re
import resource
import shlex
import ssl
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from http import HTTPStatus
from http.client import HTTPResponse, HTTPSConnection
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urljoin

import psycopg
from typer.testing import CliRunner

from bitnexus import Ledger, id_to_uuid
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import cpu_s, is_idle, with_children
from bitnexus.cluster.bench.secure_loads import write_certificates
from bitnexus.cluster.bench.stage import parse_metrics
from bitnexus.cluster.cli.app import app
from bitnexus.cluster.local.postgres import EmbeddedPostgres
from bitnexus.cluster.local.supervisor import node_command
from bitnexus.consensus.block import MAX_CHAIN_FORMAT
from bitnexus.node.keys.access import add_client
from bitnexus.node.protocol.rights import ALL_RIGHTS, Right
from bitnexus.storage.postgres.checkpoint import prepare
from tools.bench import old_ledger
from tools.bench.aging_node import LEDGER_PATH, configure

FEW: Final = "few"
MANY: Final = "many"
FEW_ROWS: Final = 20
_TIMEOUT_S: Final = 600
YEAR: Final = datetime.now(UTC).year - 1
_IDS: Final = count()


class Shape(NamedTuple):
    """The properties of the data, which are the same at both sizes."""

    seed: int
    batch: int
    """The number of operations per request."""
    memo_bytes: int
    metadata_bytes: int
    days: int
    """The booking dates are spread over this many days of March, in random order."""
    hold_days: int

    @classmethod
    def draw(cls, seed: int) -> Shape:
        random = Random(seed)
        return cls(
            seed=seed,
            batch=random.randrange(100, 300),
            memo_bytes=random.randrange(1, 120),
            metadata_bytes=random.choice([0, 20, 300]),
            days=random.randrange(2, 29),
            hold_days=random.choice([2, 30, 3_000]),
        )


@contextmanager
def running_site(shape: Shape, rows: int) -> Iterator[Site]:
    """Run a cluster in a temporary directory."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(TemporaryDirectory(prefix="bitnexus-costs-")))
        old_ledger.build(home / "ledger", 2 * rows, "busy", nodes=3)
        runner, postgres = stack.enter_context(asyncio.Runner()), EmbeddedPostgres(home / "copy")
        stack.callback(lambda: runner.run(postgres.stop()))
        dsn = runner.run(postgres.start())
        runner.run(prepare(dsn, role=None, chain_format=MAX_CHAIN_FORMAT))
        access = home / "access.toml"
        token = add_client(access, "admin", ALL_RIGHTS, all_accounts=True)
        rights = frozenset({Right.READ, Right.RECORD, Right.PAY, Right.MANAGE})
        scoped = add_client(access, "tenants", rights, [f"{FEW}:*", f"{MANY}:*"])
        ca_file, key_pair = write_certificates(home, "127.0.0.1")
        files = {"access_file": str(access), "tls_certificate": str(key_pair)}
        assert postgres.pid is not None
        urls, pids = [], [postgres.pid]
        for data_dir in sorted(home.glob("ledger/node?")):
            config = configure(data_dir, **files, postgres_dsn=dsn, scrub_mb_per_s=0)
            urls.append(f"https://127.0.0.1:{config.http_port}")
            log = stack.enter_context((data_dir / "log").open("wb"))
            node = stack.enter_context(subprocess.Popen(node_command(data_dir), stderr=log))
            stack.callback(node.terminate)
            pids.append(node.pid)
        admin = Ledger(urls[0], token=token, ca_file=str(ca_file), timeout_s=_TIMEOUT_S)
        stack.enter_context(admin).upgrade_chain()
        if admin.cluster().leader != "node1":
            admin.transfer_leadership("node1")
        for _ in range(40):  # a node builds its date index only for a chain of 2 MiB
            admin.record_transaction(user_id="padding", kind="note", payload="x" * 55_000)
        client = Ledger(urls[0], token=scoped, ca_file=str(ca_file), timeout_s=_TIMEOUT_S)
        database = stack.enter_context(psycopg.connect(dsn, autocommit=True))
        tls = ssl.create_default_context(cafile=ca_file)
        nodes = [
            stack.enter_context(closing(HTTPSConnection(url[8:], timeout=_TIMEOUT_S, context=tls)))
            for url in urls
        ]
        stack.enter_context(client)
        yield Site(shape, rows, home, pids, admin, client, database, dsn, token, nodes)


@dataclass
class Site:
    """A running cluster. Its methods raise BenchError."""

    shape: Shape
    rows: int
    home: Path
    """The working directory of the jobs."""
    pids: list[int]
    admin: Ledger
    scoped: Ledger
    database: psycopg.Connection
    dsn: str
    token: str
    nodes: list[HTTPSConnection]
    """Clients use the leader, commands the second node and plain requests the third. A job
    therefore finds nothing in a node's cache that another interface has left there."""

    wait_s: float = 0
    """The CPU time of `wait_for_copies` after the smallest write."""
    _polls: int = 0

    @property
    def url(self) -> str:
        """The address of the node that serves the commands."""
        return f"https://{self.nodes[1].host}:{self.nodes[1].port}"

    def cpu_s(self) -> float:
        """Return the CPU time of the servers, and of the processes that commands have run."""
        exited = resource.getrusage(resource.RUSAGE_CHILDREN)
        return cpu_s(with_children(self.pids)) + exited.ru_utime + exited.ru_stime

    def calibrate(self) -> None:
        """Measure `wait_s`."""
        self.wait_until_idle()
        before_s = self.cpu_s()
        self.admin.record_transaction(user_id="padding", kind="note", payload=None)
        self.wait_for_copies()
        self.wait_s = self.cpu_s() - before_s

    def transactions(self) -> int:
        """Return the number of transactions in the chain."""
        [(total,)] = self.database.execute(
            "SELECT (SELECT count(*) FROM bitnexus.decisions) + count(*) FROM bitnexus.transactions"
        )
        return int(total)

    def send(self, method: str, target: str, body: object = None, node: int = 2) -> HTTPResponse:
        """Send a request with the administrator's token. Return its successful response."""
        connection, content = self.nodes[node], None if body is None else json.dumps(body)
        headers = {"authorization": f"Bearer {self.token}", "content-type": "application/json"}
        try:
            connection.request(method, urljoin(LEDGER_PATH, target), content, headers)
            response = connection.getresponse()
        except ConnectionError, ssl.SSLEOFError:  # the node has closed the idle connection
            connection.close()
            connection.request(method, urljoin(LEDGER_PATH, target), content, headers)
            response = connection.getresponse()
        if response.status >= HTTPStatus.BAD_REQUEST:
            raise BenchError(f"status {response.status}: {response.read()[:400]!r}")
        return response

    def pages(self, target: str) -> list[bytes]:
        """Return all pages of a read."""
        pages = [self.send("GET", target).read()]
        while b'"next":"' in pages[-1]:
            page = json.loads(pages[-1])
            cursor = f"{'&' if '?' in target else '?'}after={quote(page['next'])}"
            cursor += f"&size={page['size']}" if "/proof" in target else ""
            pages.append(self.send("GET", target + cursor).read())
        return pages

    def command(self, line: str, code: int = 0) -> bytes:
        """Run a command in this process, without its start time. Return its output and `out*`."""
        variables = {
            "BITNEXUS_NODES": self.url,
            "BITNEXUS_TOKEN": self.token,
            "BITNEXUS_WEBHOOK_SECRET": "whsec_" + "A" * 32,
            "SSL_CERT_FILE": "ca.pem",
        }
        result = CliRunner().invoke(app, shlex.split(line), env=variables, catch_exceptions=False)
        if result.exit_code != code:
            text = " ".join(result.output[-600:].split())
            raise BenchError(f"exit code {result.exit_code}: {text}")
        output = result.stdout_bytes
        for file in [*Path().glob("out*")]:
            output += file.read_bytes()
            file.unlink()
        return output

    def requests(self) -> int:
        """Return the number of requests that the nodes have served, except for this method's."""
        answers = re.findall(r"(?m)^bitnexus_http_answers_total\S* (\S+)", "".join(self._metrics()))
        return int(sum(map(float, answers))) - self._polls

    def wait_for_copies(self) -> None:
        """Wait until all indexes and PostgreSQL have all blocks."""
        deadline, last = time.monotonic() + _TIMEOUT_S, self.admin.cluster().commit_index
        self.database.execute("SELECT bitnexus.wait_for_block(%s, '600 s')", [last])
        while time.monotonic() < deadline:
            time.sleep(0.5)  # each poll costs the nodes CPU time
            with suppress(OSError):  # a node is still starting
                nodes = list(map(parse_metrics, self._metrics()))
                if all(min(n["indexed_index"], n["date_indexed_index"]) >= last for n in nodes):
                    return
        raise BenchError(f"the indexes have not reached block {last}")

    def wait_until_idle(self) -> None:
        """Wait until no background work can disturb the next job."""
        self.wait_for_copies()
        self.database.execute("VACUUM ANALYZE")
        for _ in range(10):  # no metric reports that a date index has saved
            if is_idle(self.pids, seconds=0.3, max_share=0.1):
                return

    def _metrics(self) -> list[str]:
        self._polls += len(self.nodes)
        return [self.send("GET", "/metrics", node=node).read().decode() for node in range(3)]


class Tenant(NamedTuple):
    """The prefix of the names that a job uses, and the number of rows that it handles."""

    site: Site
    name: str
    rows: int

    def fill(self, template: Any, number: int = 0) -> Any:  # noqa: ANN401 - any argument
        """Replace the placeholders in all texts of a value, and `@` with the tenant's prefix."""
        shape, random = self.site.shape, Random(self.site.shape.seed * 10**9 + number)
        fields = {
            "i": number,
            "id": f"{self.name}:{next(_IDS)}",
            "amount": f"{number + 2}.{random.randrange(10, 100)}",
            "day": f"{YEAR}-03-{random.randint(1, shape.days):02}",
            "date": f"{1 + number * shape.days // self.rows:02}",
            "past": f"{YEAR - random.randrange(2)}-{random.choice('1245'):0>2}-15",
            "year": YEAR,
            "first": f"{YEAR}-03-01",
            "last": f"{YEAR}-03-31",
            "march": f"from={YEAR}-03-01&to={YEAR}-03-31",
            "memo": f"Order {number} ".ljust(shape.memo_bytes, "x"),
            "note": "x" * shape.metadata_bytes,
            "hold_s": 86_400 + random.randrange(86_400 * shape.hold_days),
            "payment": id_to_uuid(f"{self.name}:payment-1"),
            "record": id_to_uuid("review-1"),
            "node": self.site.url,
            "dsn": shlex.quote(self.site.dsn),
        }
        return _filled(template, f"{self.name}:", fields)

    def each(self, template: Any) -> list[Any]:  # noqa: ANN401 - any argument
        """Fill a template once for each row."""
        return [self.fill(template, number) for number in range(self.rows)]

    def batches(self, template: Any) -> list[list[Any]]:  # noqa: ANN401 - any argument
        """Return `each` in lists that have the size of a request."""
        rows, size = self.each(template), self.site.shape.batch
        return [rows[start : start + size] for start in range(0, len(rows), size)]


def _filled(template: object, prefix: str, fields: dict[str, object]) -> object:
    if isinstance(template, dict):
        return {key: _filled(value, prefix, fields) for key, value in template.items()}
    if isinstance(template, list | tuple):
        return type(template)(_filled(value, prefix, fields) for value in template)
    if template == "{hold_s}":
        return fields["hold_s"]
    if isinstance(template, str):
        return template.replace("@", prefix).format_map(fields)
    return template
