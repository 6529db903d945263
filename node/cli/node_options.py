"""The options that commands share, and how a command takes several of them as one value.

A dataclass whose fields are options is a parameter like any other (`with_options`): so each option
is written down once, and whoever does the work is handed all that was said. Relies on typer alone.
"""

from __future__ import annotations

import os
from dataclasses import MISSING, dataclass, fields, is_dataclass
from functools import wraps
from inspect import Parameter, signature
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar, get_type_hints

import typer

from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.files import reading
from bitnexus.node.client.environment import NODES_VARIABLE, environment_urls, split_urls
from bitnexus.node.client.environment import TOKEN_VARIABLE as TOKEN_VARIABLE  # noqa: PLC0414 - commands import it from here
from bitnexus.node.client.http import origin_of, quote_invalid_url
from bitnexus.node.client_keys import parse_key

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from bitnexus.node.client.ledger import LedgerClient

Value = TypeVar("Value")

DEFAULT_NODES: Final = (
    "http://127.0.0.1:8001",
    "http://127.0.0.1:8002",
    "http://127.0.0.1:8003",
)
"""Where `bitnexus up` puts its nodes by default."""
CLIENT_KEY_VARIABLE: Final = "BITNEXUS_CLIENT_KEY"
"""A file with the client's secret CURVE key, for its owner alone to read."""
_PORT_SCHEME: Final = "tcp://"
_OTHERS: Final = 0o077
_LONGEST_KEY_TEXT: Final = 256

NodeOption = Annotated[
    list[str] | None,
    typer.Option(
        "--node",
        metavar="URL",
        help=(
            "A node's HTTP address; may be repeated, any node will do. To submit, or to look a "
            "receipt up, also its client port: tcp://HOST:PORT?key=<its public key>. "
            f"(default: {NODES_VARIABLE}, separated by commas, "
            f"or {DEFAULT_NODES[0]} to {DEFAULT_NODES[-1].rpartition(':')[2]})"
        ),
        show_default=False,
    ),
]
JsonOption = Annotated[
    bool, typer.Option("--json", help="Machine output: JSON on stdout and nothing else.")
]
TimeoutOption = Annotated[
    float,
    typer.Option("--timeout", metavar="SECONDS", min=0.001, help="How long to wait for an answer."),
]
JoinOption = Annotated[
    str | None,
    typer.Option(
        metavar="URL", help="Join a running cluster: the HTTP address of any of its nodes."
    ),
]


def with_options(**defaults: object) -> Callable[[Callable[..., Value]], Callable[..., Value]]:
    """Let a command take dataclasses, whose fields are its options.

    `defaults` are those of this command alone, by the names of the fields.
    """

    def decorate(command: Callable[..., Value]) -> Callable[..., Value]:
        own = signature(command, eval_str=True)
        parameters: list[Parameter] = []
        groups: dict[str, Any] = {}
        for one in own.parameters.values():
            if not is_dataclass(one.annotation):
                parameters.append(one)
                continue
            groups[one.name] = one.annotation
            hints = get_type_hints(one.annotation, include_extras=True)
            for field in fields(one.annotation):
                default = Parameter.empty if field.default is MISSING else field.default
                default, kind = defaults.get(field.name, default), Parameter.KEYWORD_ONLY
                hint = hints[field.name]
                parameters.append(Parameter(field.name, kind, default=default, annotation=hint))

        @wraps(command)
        def run(**given: Any) -> Value:  # noqa: ANN401 - what typer has read
            for name, group in groups.items():
                said = {field.name: given.pop(field.name) for field in fields(group)}
                given[name] = group(**said)
            return command(**given)

        run.__signature__ = own.replace(parameters=parameters)  # type: ignore[attr-defined] # for inspect
        return run

    return decorate


@dataclass(frozen=True, slots=True, kw_only=True)
class FolderOptions:
    """What every new node is told; `peer` and `http` are host:port as the others reach it."""

    data_dir: Annotated[Path, typer.Option(help="The new node's folder; absent or empty.")]
    name: Annotated[str, typer.Option(help="The new node's name: 1 to 63 of a-z, 0-9 and -.")]
    peer: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Where the other nodes reach this one.")
    ]
    http: Annotated[str, typer.Option(metavar="HOST:PORT", help="Where clients reach it.")]
    access_file: Annotated[
        Path | None,
        typer.Option(
            "--access",
            metavar="FILE",
            help="HTTP lets in the clients of this file alone: see `bitnexus token`.",
        ),
    ] = None
    tls_certificate: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Speak HTTPS, with this certificate chain (PEM)."),
    ] = None
    tls_key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="The certificate's key (PEM), if not in the same file."),
    ] = None
    insecure_http: Annotated[
        bool,
        typer.Option(
            "--insecure-http",
            help="Allow HTTP that is plain, or lets everybody in, on an address others can reach.",
        ),
    ] = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions(FolderOptions):
    """What a new node may be told besides."""

    postgres_dsn: Annotated[
        str | None,
        typer.Option(
            "--postgres",
            metavar="DSN",
            help="Where checkpoints go, as libpq connection string; or env:NAME or file:/PATH that "
            "has it.",
        ),
    ] = None
    client_bind: Annotated[
        str | None,
        typer.Option(
            "--clients",
            metavar="HOST:PORT",
            help="Open a client port (ZeroMQ under CURVE) here.",
        ),
    ] = None
    client_keys: Annotated[
        list[str] | None,
        typer.Option(
            "--client-key",
            metavar="KEY",
            help="With --clients: let in the client with this CURVE public key; may be repeated.",
        ),
    ] = None
    insecure_clients: Annotated[
        bool,
        typer.Option(
            "--insecure-clients",
            help="With --clients: let every client in on an address others can reach.",
        ),
    ] = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Nodes:
    """The nodes that a command speaks to, and for whom it tells what they say."""

    node: NodeOption = None
    timeout: TimeoutOption = 10.0
    as_json: JsonOption = False

    @property
    def urls(self) -> list[str]:
        """Their HTTP addresses; raises CommandError."""
        return node_urls(self.node)

    def call(
        self, work: Callable[[LedgerClient], Awaitable[Value]], *, may_be_ports: bool = False
    ) -> Value:
        """What `work` returns, given a client of these nodes."""
        urls = node_urls(self.node, may_be_ports=may_be_ports)
        from bitnexus.node.cli.calls import call

        return call(urls, work, timeout_s=self.timeout)


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """Which of a user's transactions are meant."""

    first: Annotated[
        str | None,
        typer.Option(
            "--from", metavar="DAY", help="From this day (2026-12-20, UTC) or RFC 3339 time on."
        ),
    ] = None
    last: Annotated[
        str | None,
        typer.Option("--to", metavar="DAY", help="Until this day, which is included, or time."),
    ] = None
    kind: Annotated[
        str | None, typer.Option("--kind", metavar="KIND", help="Only transactions of this kind.")
    ] = None

    @property
    def such(self) -> str:
        """What stands before "transactions" where some are selected, and there are none."""
        return "such " if self.first or self.last or self.kind else ""


def node_urls(given: list[str] | None, *, may_be_ports: bool = False) -> list[str]:
    """The nodes to speak to: those given, else the environment's, else a local cluster's."""
    urls = [url for one in given or () for url in split_urls(one) or [one]]
    urls = urls or environment_urls() or list(DEFAULT_NODES)
    return [_checked(url, may_be_ports=may_be_ports) for url in urls]


def client_key() -> bytes | None:
    """This client's secret key for client ports that let only some in, if it was given one."""
    name = os.environ.get(CLIENT_KEY_VARIABLE, "")
    if not name:
        return None
    with reading(Path(name), code=ExitCode.CONFIG), Path(name).open(encoding="utf-8") as file:
        # Of the file that is read, not of one that has had its name.
        if os.fstat(file.fileno()).st_mode & _OTHERS:
            detail = f"{name} can be read by others: chmod 600 it, and make a new key"
            raise CommandError(detail, ExitCode.CONFIG)
        return parse_key(file.read(_LONGEST_KEY_TEXT).strip())


def _checked(url: str, *, may_be_ports: bool) -> str:
    is_port = url.startswith(_PORT_SCHEME)
    if is_port and not may_be_ports:
        detail = f"{url} is a client port: this command needs a node's HTTP address"
        raise CommandError(detail, ExitCode.USAGE)
    try:
        if is_port:
            from bitnexus.node.client.zmq_link import PortAddress

            PortAddress.of(url)
            return url
        origin_of(url)
    except ValueError as error:
        shown = quote_invalid_url(url)
        detail = (
            str(error) if is_port else f"{shown} is no node's address, as in {DEFAULT_NODES[0]}"
        )
        raise CommandError(detail, ExitCode.USAGE) from error
    return url.rstrip("/")
