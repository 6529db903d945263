"""The kinds of jobs in `costs_jobs.py`: requests, client calls, commands and SQL queries.

Every text is a template for `Tenant.fill`. A job builds its input first, which is not timed.
"""

import json
import re
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.errors import ExitCode
from tools.bench import old_ledger
from tools.bench.costs_site import Tenant

type Run = Callable[[], object]

QUERY_FILES: Final = (
    "books/postgresql.md",
    "develop/search.md",
    "examples/queries.md",
    "examples/records.sql",
)
_MANUAL: Final = Path(__file__).resolve().parents[2] / "docs"
_QUERY: Final = re.compile(r"(?m)^-- (.*)\n(?:--.*\n)*((?:SELECT|WITH) (?s:.*?);)$")
_SQL_NAMES: Final = {
    "'ada'": "'@shop'",
    "'shop'": "'@shop'",
    "'alice'": f"'{old_ledger.USER}'",
    "2026-0017": "rare-10",
    "49.90": "499.00",
    "order-17": "rare-10",
    "2026-03-01": "{first}",
    "2026-03-31": "{last}",
}


class Job(NamedTuple):
    """`name` begins with the route, the method or the command that the job times."""

    name: str
    prepare: Callable[[Tenant], Run]


class Each(NamedTuple):
    """An argument that is a list with one filled `template` per row, or with a `struct` of it."""

    template: Any
    struct: Callable[..., object] | None = None

    def rows(self, tenant: Tenant) -> list[object]:
        rows = tenant.each(self.template)
        return rows if self.struct is None else [self.struct(**row) for row in rows]


def get(target: str) -> Job:
    """Read all pages of a route, with the administrator's token."""
    return Job(f"GET {target}", lambda tenant: partial(tenant.site.pages, tenant.fill(target)))


def send(request: str, body: object = None) -> Job:
    """Send one write, such as `POST transfers`."""

    def prepare(tenant: Tenant) -> Run:
        arguments = *tenant.fill(request).split(), tenant.fill(body)
        return lambda: tenant.site.send(*arguments).read()

    return Job(request, prepare)


def post_rows(path: str, field: str, row: dict[str, Any], note: str = "", **rest: object) -> Job:
    """Post all rows in batches. `rest` has the body's other fields."""

    def prepare(tenant: Tenant) -> Run:
        def run() -> None:
            for body in bodies:
                response = tenant.site.send("POST", path, body).read()
                if found := re.search(rb'"status":"(declined|failed)".{0,400}', response):
                    raise BenchError(found[0].decode(errors="replace"))

        bodies = [{field: batch, **rest} for batch in tenant.batches(row)]
        return run

    return Job(f"POST {path} {note}".strip(), prepare)


def call(method: str, *arguments: object, as_admin: bool = False, **options: object) -> Job:
    """Call a method of `Ledger`, with the scoped token by default, and read all of its results."""

    def prepare(tenant: Tenant) -> Run:
        def run() -> object:
            result = function(*filled, **keywords)
            return list(result) if isinstance(result, Iterator) else result

        function = getattr(tenant.site.admin if as_admin else tenant.site.scoped, method)
        filled = [
            value.rows(tenant) if isinstance(value, Each) else tenant.fill(value)
            for value in arguments
        ]
        keywords = tenant.fill(options)
        return run

    shown = [value for value in arguments if isinstance(value, str)]
    shown += [f"{name}={value}" for name, value in options.items()]
    return Job(" ".join([f"Ledger.{method}", *shown]), prepare)


def batch(
    note: str, method: str, *arguments: object, kind: str = "batch", **options: object
) -> Job:
    """Add one operation per row to batches or groups, with the scoped token."""

    def prepare(tenant: Tenant) -> Run:
        def run() -> None:
            for rows in batches:
                with getattr(tenant.site.scoped, kind)() as operations:
                    for filled, keywords in rows:
                        getattr(operations, method)(*filled, **keywords)
                if expected != (reasons := {result.reason for result in operations.results}):
                    raise BenchError(f"the operations have the reasons {reasons}")

        batches = tenant.batches((arguments, options))
        if kind == "atomic":
            batches = [rows[at : at + 25] for rows in batches for at in range(0, len(rows), 25)]
        return run

    expected = {"insufficient_funds" if note == "declines" else None}
    return Job(f"Ledger.{kind} {note}", prepare)


def stream(method: str, *, as_admin: bool = False, **options: object) -> Job:
    """Follow one of the client's event streams from block 0 to the end of the chain."""

    def prepare(tenant: Tenant) -> Run:
        def run() -> None:
            with closing(getattr(ledger, method)(0, **tenant.fill(options))) as blocks:
                next(block for block in blocks if block.index >= last)

        ledger = tenant.site.admin if as_admin else tenant.site.scoped
        last = ledger.cluster().commit_index
        return run

    return Job(" ".join([f"Ledger.{method}", *map(str, options.values())]), prepare)


def events(target: str) -> Job:
    """Follow an event stream to the end of the chain."""

    def prepare(tenant: Tenant) -> Run:
        def run() -> None:
            with closing(site.nodes[2]), site.send("GET", tenant.fill(target)) as lines:
                next(line for line in lines if line == last)

        site = tenant.site
        last = b"id: %d\n" % site.admin.cluster().commit_index
        return run

    return Job(f"GET {target}", prepare)


def command(line: str, header: str = "", row: object = None, code: int = 0) -> Job:
    """Run a command. With a `row`, first write the file that the command's line names."""

    def prepare(tenant: Tenant) -> Run:
        filled = tenant.fill(line)
        if "--proof @proof" in line:  # a later job verifies the file of the last run
            Path(tenant.fill("@proof")).unlink(missing_ok=True)
        if row is not None:
            rows = tenant.each(row)
            file = next(word for word in filled.split() if word.endswith((".csv", ".json")))
            is_table = file.endswith(".csv")
            text = "\n".join([header, *rows]) if is_table else header % json.dumps(rows)
            Path(file).write_text(text, encoding="utf-8")
        return partial(tenant.site.command, filled, code)

    return Job(f"bitnexus {line}", prepare)


def relay(prefix: str) -> Job:
    """Relay one webhook per row to a receiver in this process, which then responds with 410."""

    def receive(server: socket.socket, webhooks: int) -> None:
        length = 0
        with server, suppress(OSError), server.accept()[0] as peer, peer.makefile("rb") as lines:
            for line in lines:
                if line.lower().startswith(b"content-length:"):
                    length = int(line.partition(b":")[2])
                elif line == b"\r\n":
                    lines.read(length)
                    webhooks -= 1
                    status = 200 if webhooks else 410
                    peer.sendall(b"HTTP/1.1 %d x\r\ncontent-length: 0\r\n\r\n" % status)

    def prepare(tenant: Tenant) -> Run:
        server = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=receive, args=(server, tenant.rows), daemon=True).start()
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        first = tenant.site.admin.get_transfer(f"{tenant.name}:payment-0")
        assert first is not None
        line = f"relay {url} --position-file out --prefix {prefix} --from-index {first.index}"
        return partial(tenant.site.command, tenant.fill(line), ExitCode.RECEIVER_GONE)

    return Job(f"bitnexus relay --prefix {prefix}", prepare)


def manual_queries() -> dict[str, Job]:
    """Return the manual's SQL queries by their first comment line."""

    def prepare(query: str, tenant: Tenant) -> Run:
        for example, name in _SQL_NAMES.items():
            query = query.replace(example, tenant.fill(name))
        return lambda: tenant.site.database.execute(query.encode(), prepare=False).fetchall()

    text = "\n".join((_MANUAL / file).read_text(encoding="utf-8") for file in QUERY_FILES)
    return {
        title: Job(f"SQL {title}", partial(prepare, query)) for title, query in _QUERY.findall(text)
    }
