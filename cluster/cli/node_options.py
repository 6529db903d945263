"""Options that several commands share, and `with_options`, which groups them in dataclasses."""

from __future__ import annotations

from dataclasses import MISSING, dataclass, fields, is_dataclass
from functools import wraps
from inspect import Parameter, signature
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar, get_type_hints

import typer

from bitnexus.node.client.environment import NODES_VARIABLE, environment_urls, split_urls
from bitnexus.node.client.environment import TOKEN_VARIABLE as TOKEN_VARIABLE  # noqa: PLC0414 - commands import it from here
from bitnexus.node.client.http import origin_of, quote_invalid_url
from bitnexus.node.process.errors import CommandError, ExitCode

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from bitnexus.node.client.ledger import LedgerClient

Value = TypeVar("Value")

DEFAULT_NODES: Final = (
    "http://127.0.0.1:8001",
    "http://127.0.0.1:8002",
    "http://127.0.0.1:8003",
)
"""The default node URLs of `bitnexus up`."""
_PORT_SCHEME: Final = "tcp://"

NodeOption = Annotated[
    list[str] | None,
    typer.Option(
        "--node",
        metavar="URL",
        help=(
            "The HTTP URL of any node. May be repeated. (default: the comma-separated "
            f"{NODES_VARIABLE}, or {DEFAULT_NODES[0]} to {DEFAULT_NODES[-1].rpartition(':')[2]})"
        ),
        show_default=False,
    ),
]
ReadReplicaOption = Annotated[
    bool,
    typer.Option(
        "--read-replica", help="Join as a member that does not vote until `member promote`."
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print only JSON on stdout.")]
TimeoutOption = Annotated[
    float,
    typer.Option(
        "--timeout", metavar="SECONDS", min=0.001, help="How long to wait for a response."
    ),
]
JoinOption = Annotated[
    str | None,
    typer.Option(
        metavar="URL", help="Join a running cluster: the HTTP address of any of its nodes."
    ),
]


InsistOption = Annotated[
    bool,
    typer.Option(
        "--although-they-answer",
        help="Recover even if other members respond. This can cause split brain.",
    ),
]
ReplaceProductionOption = Annotated[
    bool,
    typer.Option(
        "--replace-production",
        help="Recover with a backup repository or PostgreSQL even if other members respond. "
        "They will stop, or lose their copy.",
    ),
]
DeferAuditOption = Annotated[
    bool,
    typer.Option(
        "--defer-audit",
        help="Trust the node's own blocks, and check the decisions in all other blocks later, "
        "while the node serves.",
    ),
]
IgnorePostgresOption = Annotated[
    bool,
    typer.Option(
        "--ignore-postgres",
        help="Skip the comparison with the PostgreSQL database, and discard its newer blocks.",
    ),
]
IgnoreRepositoryOption = Annotated[
    bool,
    typer.Option(
        "--ignore-repository",
        help="Recover even if all or part of the backup repository is unreadable, and discard the "
        "newer blocks that cannot be appended.",
    ),
]


def with_options(**defaults: object) -> Callable[[Callable[..., Value]], Callable[..., Value]]:
    """Expand each dataclass parameter of a command into one option per field.

    `defaults` overrides the default values for this command, by field name.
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
        def run(**given: Any) -> Value:  # noqa: ANN401 - typer's parsed values
            for name, group in groups.items():
                values = {field.name: given.pop(field.name) for field in fields(group)}
                given[name] = group(**values)
            return command(**given)

        run.__signature__ = own.replace(parameters=parameters)  # type: ignore[attr-defined] # for inspect
        return run

    return decorate


@dataclass(frozen=True, slots=True, kw_only=True)
class DataDirOptions:
    """The options of every command that creates a data directory."""

    data_dir: Annotated[
        Path, typer.Option(help="The new node's data directory. Must be empty or not exist.")
    ]
    name: Annotated[
        str, typer.Option(help="The new node's name: 1 to 63 characters from a-z, 0-9 and -.")
    ]
    peer: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="This node's address for other nodes.")
    ]
    http: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="This node's address for HTTP clients.")
    ]
    access_file: Annotated[
        Path | None,
        typer.Option(
            "--access",
            metavar="FILE",
            help="Require a token from this access file for HTTP. See `bitnexus token`.",
        ),
    ] = None
    tls_certificate: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Serve HTTPS with this certificate chain (PEM)."),
    ] = None
    tls_key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="The certificate's key (PEM), if not in the same file."),
    ] = None
    insecure_http: Annotated[
        bool,
        typer.Option(
            "--insecure-http",
            help="Allow unencrypted or unauthenticated HTTP on a non-loopback address.",
        ),
    ] = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions(DataDirOptions):
    """The options of `bitnexus node init`."""

    postgres_dsn: Annotated[
        str | None,
        typer.Option(
            "--postgres",
            metavar="DSN",
            help="Copy the chain to this database: a libpq connection string, or env:NAME or "
            "file:/PATH to read it from.",
        ),
    ] = None
    client_bind: Annotated[
        str | None,
        typer.Option(
            "--clients",
            metavar="HOST:PORT",
            help="Open a ZeroMQ client port, encrypted with CURVE, on this address.",
        ),
    ] = None
    client_keys: Annotated[
        list[str] | None,
        typer.Option(
            "--client-key",
            metavar="KEY",
            help="With --clients: allow the client with this CURVE public key. May be repeated.",
        ),
    ] = None
    read_replica: ReadReplicaOption = False
    insecure_clients: Annotated[
        bool,
        typer.Option(
            "--insecure-clients",
            help="With --clients: allow any client on a non-loopback address.",
        ),
    ] = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientOptions:
    """The options of every command that contacts a cluster: node URLs, timeout and `--json`."""

    node: NodeOption = None
    timeout: TimeoutOption = 10.0
    as_json: JsonOption = False

    @property
    def urls(self) -> list[str]:
        """The nodes' HTTP URLs. Raises CommandError if one is invalid."""
        return node_urls(self.node)

    @property
    def client_arguments(self) -> dict[str, Any]:
        """Further arguments for `LedgerClient`. Raises CommandError."""
        return {}

    def call(
        self, work: Callable[[LedgerClient], Awaitable[Value]], *, may_be_ports: bool = False
    ) -> Value:
        """Run `work` with a client for these nodes, and return its result."""
        urls = node_urls(self.node, may_be_ports=may_be_ports)
        from bitnexus.cluster.calls import call

        return call(
            urls, work, timeout_s=self.timeout, as_json=self.as_json, **self.client_arguments
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class FilterOptions:
    """The options that filter a user's transactions by time and kind."""

    first: Annotated[
        str | None,
        typer.Option(
            "--from", metavar="DAY", help="Start at this date (2026-12-20, UTC) or RFC 3339 time."
        ),
    ] = None
    last: Annotated[
        str | None,
        typer.Option("--to", metavar="DAY", help="End at this date or time, inclusive."),
    ] = None
    kind: Annotated[
        str | None, typer.Option("--kind", metavar="KIND", help="Only transactions of this kind.")
    ] = None

    @property
    def such(self) -> str:
        """The word to insert into the "no transactions" message if a filter is set."""
        return "matching " if self.first or self.last or self.kind else ""


def node_urls(given: list[str] | None, *, may_be_ports: bool = False) -> list[str]:
    """Return the node URLs from `--node`, else BITNEXUS_NODES, else the local defaults."""
    urls = [url for one in given or () for url in split_urls(one) or [one]]
    urls = urls or environment_urls() or list(DEFAULT_NODES)
    return [_checked(url, may_be_ports=may_be_ports) for url in urls]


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
        detail = str(error) if is_port else f"{shown} is not a node URL such as {DEFAULT_NODES[0]}"
        raise CommandError(detail, ExitCode.USAGE) from error
    return url.rstrip("/")
