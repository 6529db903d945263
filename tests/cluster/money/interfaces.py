"""Every way to reach a ledger, behind one pair of methods, so that one table can test them all.

`write` takes a member of `POST /operations`, and `read` takes a route with its query. Both return
the JSON of the HTTP API, or raise `RefusedError` with the message that the caller would see.
"""

import json
import subprocess
from contextlib import contextmanager
from itertools import count

import msgspec

from bitnexus import LedgerClientError
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.protocol.account_types import encode_exact
from tests.node.cli_stage import run

_NUMBERS = count()
_METHODS = {"open": "open_account", "update": "update_account"}
_ARGUMENTS = {"from": "source", "to": "target"}

TYPESCRIPT = """
import { createInterface } from "node:readline";
import { Ledger } from "bitnexus-ledger-client";
const ledger = new Ledger(JSON.parse(process.argv[1]));
async function collect(result) {
  if (!result[Symbol.asyncIterator]) return result;
  const items = [];
  for await (const item of result) items.push(item);
  return items;
}
for await (const line of createInterface(process.stdin)) {
  const [method, ...args] = JSON.parse(line);
  const result = await collect(ledger[method](...args)).then(
    (ok) => ({ ok: ok instanceof Map ? [...ok.values()] : ok }),
    (error) => ({ error: error.message }),
  );
  console.log(JSON.stringify(result));
}
"""
ELIXIR = """
[url, token] = System.argv()
for line <- IO.stream() do
  [method, path, fields] = JSON.decode!(String.replace(line, ": null", ~s(: "json_null")))
  atom = fn {name, value} -> {name, if(value == "json_null", do: :json_null, else: value)} end
  arguments = [path, Map.new(fields, atom), [urls: [url], token: token]]
  case apply(BitNexusLedger, String.to_atom(method), arguments) do
    pages when is_function(pages) -> IO.puts(JSON.encode!(%{ok: Enum.to_list(pages)}))
    {:ok, result} -> IO.puts(JSON.encode!(%{ok: result}))
    {_, error} -> IO.puts(JSON.encode!(%{error: Exception.message(error)}))
  end
end
"""


class RefusedError(Exception):
    """An interface has rejected or declined a request."""


def fresh(word):
    """Return a name or an id that no other test uses."""
    return f"{word}-{next(_NUMBERS)}"


def open_accounts(ledger, *words, **terms):
    """Open a new EUR account for each word, and return their names."""
    names = list(map(fresh, words))
    for name in names:
        ledger.open_account(name, currency="EUR", **terms)
    return names


def route_of(kind, body):
    """Return the method, the path segments and the body of an operation's own route."""
    body = dict(body)
    if kind == "update":
        return "PATCH", ["accounts", body.pop("account")], body
    if "original" in body:
        return "POST", ["transfers", body.pop("original"), kind], body
    path = {"open": "accounts", "transfer": "transfers", "lock_period": "period-locks"}[kind]
    return "POST", [path], body


class Interface:
    """`ledger` is an administrator's client of the same books, for a test's setup and checks."""

    def __init__(self, site):
        self.site = site
        self.ledger = site.ledger


class Http(Interface):
    """Sends each operation to its own route."""

    def write(self, kind, body, **options):
        method, segments, body = route_of(kind, body)
        return self.send(method, "/".join(segments), json=body, **options)

    def read(self, segments, query):
        return self.send("GET", "/".join(segments), params=query)

    def send(self, method, path, **options):
        response = self.site.http.request(method, path, **options)
        if not response.is_success:
            raise RefusedError(response.json()["detail"])
        return response.json()


class Listed(Http):
    """Sends each operation to `POST /operations`, in a batch, a group or `groups`."""

    def __init__(self, site, form):
        super().__init__(site)
        self._form = form

    def write(self, kind, body):
        members = [{kind: body}]
        document = {
            "batch": {"operations": members},
            "group": {"operations": members, "atomic": True},
            "groups": {"operations": [], "groups": [members]},
        }[self._form]
        (result,) = self.send("POST", "operations", json=document)["results"]
        if result["status"] in {"failed", "declined"}:
            raise RefusedError(result.get("problem", result)["detail"])
        return result


class Command(Interface):
    """Runs `bitnexus operations`."""

    def write(self, kind, body):
        document = json.dumps({"operations": [{kind: body}]})
        return self.run("operations", "-", "--json", stdin=document).document["results"][0]

    def run(self, *words, stdin=None):
        variables = {"BITNEXUS_TOKEN": self.site.token}
        result = run(*words, "--node", self.site.url, env=variables, stdin=stdin)
        if result.code:
            raise RefusedError(result.stdout + result.stderr)
        return result


class Python(Interface):
    """Calls a `Ledger`, a `MemoryLedger` or an embedded `Node`."""

    def __init__(self, site, target):
        super().__init__(site)
        self._target = target

    def write(self, kind, body):
        fields = {_ARGUMENTS.get(name, name): value for name, value in body.items()}
        first = [fields.pop("original")] if "original" in fields else []
        return self.call(_METHODS.get(kind, kind), *first, **fields)

    def call(self, method, *args, **kwargs):
        try:
            result = getattr(self._target, method)(*args, **kwargs)
            if hasattr(result, "__aiter__"):
                result = _collect(result)
            if hasattr(result, "__await__"):
                result = self.site.thread.run(result)
            if hasattr(result, "__next__"):
                result = list(result)
        except (LedgerClientError, InvalidTransactionError) as error:
            raise RefusedError(str(error)) from error
        return msgspec.json.decode(encode_exact(result))


async def _collect(items):
    return [item async for item in items]


class Driven(Interface):
    """Exchanges lines of JSON with a process that runs another language's client."""

    def __init__(self, site, process):
        super().__init__(site)
        self._process = process

    def call(self, *words):
        self._process.stdin.write(json.dumps(words) + "\n")
        self._process.stdin.flush()
        result = json.loads(self._process.stdout.readline())
        if "error" in result:
            raise RefusedError(result["error"])
        return result["ok"]


class TypeScript(Driven):
    """Calls the TypeScript client, which cannot lock a period."""

    def write(self, kind, body):
        return self.call({"open": "openAccount", "update": "updateAccount"}.get(kind, kind), body)


class Elixir(Driven):
    """Calls the Elixir client, and passes each null as `:json_null`."""

    def write(self, kind, body):
        return self.call("write", *route_of(kind, body)[1:])

    def read(self, segments, query):
        return self.call("read", segments, query)


@contextmanager
def driver(*command, **options):
    """Run a program until the block ends and closes its standard input."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, text=True, **pipes, **options) as process:
        yield process
