"""Options of `bitnexus up` and `simulate`, kept apart from their slow-to-import implementations."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import typer

from bitnexus.cluster.simulation.faults import SimulatedFault
from bitnexus.node.cli.node_options import JsonOption


@dataclass(frozen=True, slots=True, kw_only=True)
class UpOptions:
    nodes: Annotated[
        int | None,
        typer.Option(help="Number of nodes, 1 to 9. (default: from the data directory, or 3)"),
    ] = None
    data_dir: Annotated[
        Path, typer.Option(help="The cluster's data directory. Created if it does not exist.")
    ] = Path("data")
    http_port: Annotated[
        int | None,
        typer.Option(
            metavar="P",
            help=(
                "First HTTP port. The nodes use P, P+1, etc. With 0, free ports are chosen and "
                "saved. (default: from the data directory, or 8001)"
            ),
        ),
    ] = None
    http_host: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS",
            help=(
                "HTTP listen address. A non-loopback address requires --insecure-http. "
                "(default: from the data directory, or 127.0.0.1)"
            ),
        ),
    ] = None
    client_port: Annotated[
        int | None,
        typer.Option(
            metavar="P",
            help=(
                "First ZeroMQ client port: the nodes use P, P+1, ... on loopback. With 0, free "
                "ports are chosen. (default: 9001, or 0 if HTTP uses free ports)"
            ),
        ),
    ] = None
    postgres: Annotated[
        str,
        typer.Option(
            metavar="embedded|none|DSN",
            help="PostgreSQL server for checkpoints: embedded, none or a connection string. "
            "Use env:NAME or file:/PATH to read the string from a variable or file.",
        ),
    ] = "embedded"
    heartbeat_ms: Annotated[
        int | None,
        typer.Option(
            metavar="MS",
            help="Heartbeat interval. The election timeout is 6 to 12 intervals. (default: 50)",
        ),
    ] = None
    cors_origin: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ORIGIN",
            help="Allow web pages of this origin to call the API, such as http://localhost:3000. "
            "Repeatable.",
        ),
    ] = None
    insecure_http: Annotated[
        bool,
        typer.Option(
            "--insecure-http",
            help="Allow plain HTTP without authentication on a non-loopback address.",
        ),
    ] = False
    demo: Annotated[
        bool,
        typer.Option(
            "--demo",
            help="Fill a new ledger with an invented marketplace, and keep recording orders.",
        ),
    ] = False
    no_restart: Annotated[
        bool, typer.Option("--no-restart", help="Do not restart a node that exits.")
    ] = False
    as_json: JsonOption = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulateOptions:
    seeds: Annotated[
        str,
        typer.Option(
            metavar="FIRST:END", help="A range of seeds (END is exclusive), or a single seed."
        ),
    ] = "0:100"
    replay: Annotated[
        int | None,
        typer.Option(metavar="SEED", help="Run one seed again and write its trace to a file."),
    ] = None
    scenario: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|FILE",
            help="Inject the scheduled faults of a `bitnexus chaos` scenario. "
            "(default: random faults from the seed)",
        ),
    ] = None
    nodes: Annotated[
        int | None,
        typer.Option(
            "--nodes",
            min=3,
            max=9,
            help="Number of simulated nodes. (default: from the scenario, or 5)",
        ),
    ] = None
    minutes: Annotated[
        float | None,
        typer.Option(
            min=0.001,
            max=600,
            help="Simulated minutes of faults per seed. (default: from the scenario, or 1)",
        ),
    ] = None
    profile: Annotated[
        Literal["calm", "chaos", "disk", "network", "membership"] | None,
        typer.Option(
            help="The set of random faults to inject. (default: chaos, or calm with --scenario)"
        ),
    ] = None
    clients: Annotated[
        int | None,
        typer.Option(
            min=1, max=100, help="Number of concurrent clients. (default: from the scenario, or 6)"
        ),
    ] = None
    workload: Annotated[
        Literal["mixed", "records", "accounts"] | None,
        typer.Option(
            help="Send only plain records, mostly account operations, or a mix of both with bursts "
            "of expiring holds. (default: from the scenario, or mixed)"
        ),
    ] = None
    without: Annotated[
        list[SimulatedFault] | None,
        typer.Option(metavar="KIND", help="Exclude this kind of fault. Repeatable."),
    ] = None
    workers: Annotated[
        int | None, typer.Option(min=1, help="Number of worker processes. (default: one per core)")
    ] = None
    trace_dir: Annotated[
        Path, typer.Option(file_okay=False, exists=True, help="Directory for trace files.")
    ] = Path()
    as_json: JsonOption = False
