"""Measures payments and reads in the recommended setup: text ids, a scoped token and TLS."""

import asyncio
import json
import math
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from operator import sub
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.parse import urlsplit

from bitnexus.cluster.bench import payments
from bitnexus.cluster.bench.figures import Measure, Workload
from bitnexus.cluster.bench.payments import Application
from bitnexus.cluster.bench.plan import Plan, Recorder, Trial
from bitnexus.cluster.bench.processes import cpu_s
from bitnexus.cluster.bench.stage import BATCH, Stage
from bitnexus.cluster.new.authority import Authority
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.config import NODE_FILE, TOKENS_REQUIRED_FILE
from bitnexus.node.index.date_handle import MIN_CHAIN_BYTES
from bitnexus.node.keys.access import add_client
from bitnexus.node.protocol.rights import Right

MIXES: Final = {
    Workload.PAYMENTS: Application(processes=1, tasks=64),
    Workload.PAYMENTS_SEQUENTIAL: Application(processes=1),
    Workload.PAYMENTS_8: Application(processes=8),
    Workload.PAYMENTS_32: Application(processes=32),
    Workload.PAYMENTS_LOW_RATE: Application(processes=8, per_s=20),
    Workload.PAYMENTS_RATE: Application(processes=32, per_s=200),
    Workload.ONE_FEE: Application(processes=1, tasks=64, fee_accounts=1),
    Workload.ONE_FEE_8: Application(processes=8, fee_accounts=1),
    Workload.ONE_FEE_32: Application(processes=32, fee_accounts=1),
    Workload.ONE_FEE_RATE: Application(processes=32, per_s=200, fee_accounts=1),
    Workload.BALANCES_8: Application(processes=8, steps=("balance",)),
    Workload.MANY_BALANCES_8: Application(processes=8, steps=("balances",)),
    Workload.PAGES_8: Application(processes=8, steps=("page",)),
    Workload.APPLICATION: Application(
        processes=32,
        per_s=350,
        steps=("pay", "balance", "balance", "page", "balance", "pay", "balance"),
    ),
}
SECURE_LOADS: Final = MIXES | {
    Workload.PAYMENTS_BATCHED: Application(processes=4, batch=BATCH),
    Workload.FOLLOWER_PAGES: MIXES[Workload.APPLICATION]._replace(at_followers="page"),
    Workload.FOLLOWER_BALANCES_8: MIXES[Workload.BALANCES_8]._replace(at_followers="balance"),
    Workload.LOCAL_BALANCES_8: MIXES[Workload.BALANCES_8]._replace(has_local_balances=True),
}
READ_PAGES: Final = frozenset(one for one, mix in SECURE_LOADS.items() if "page" in mix.steps)
"""The workloads that need the dormant wallets."""
_SHORT_TURN_S: Final = 0.2
_LONG_TURN_S: Final = 1.0
_SHORT_TURNS: Final = {
    Workload.PAYMENTS_SEQUENTIAL,
    Workload.PAYMENTS_8,
    Workload.ONE_FEE_8,
    Workload.BALANCES_8,
    Workload.FOLLOWER_BALANCES_8,
    Workload.LOCAL_BALANCES_8,
}
"""A short turn of another workload would contain too few calls of each client."""
_START_TIMEOUT_S: Final = 60.0
_RECORDS: Final = MIN_CHAIN_BYTES // 80
"""Makes the chain so large that the date indexes start before the first round."""


async def measure_secure_loads(stages: Mapping[str, Stage], plan: Plan, recorder: Recorder) -> None:
    """Measure the plan's workloads of `SECURE_LOADS` with the nodes' own release of the client.

    `stages` maps subjects to clusters. Several clusters alternate in short turns, so that changes
    in the machine's speed affect them equally.
    """
    if plan.workloads.isdisjoint(SECURE_LOADS):
        return
    for subject, stage in stages.items():
        chain_format = await prepare_stage(stage, with_dormant=plan.wants(*READ_PAGES))
        recorder.report(f"{subject} has chain format {chain_format}")
    async with AsyncExitStack() as stack:
        settings = {one: await stack.enter_async_context(secured(one)) for one in stages.values()}
        await asyncio.gather(*(stage.drain_date_indexes() for stage in settings))
        for workload in recorder.wanted(plan, SECURE_LOADS):
            application = SECURE_LOADS[workload]
            turn_s = _SHORT_TURN_S if workload in _SHORT_TURNS else _LONG_TURN_S
            turns = math.ceil(plan.seconds / turn_s) if len(stages) > 1 else 1
            for _ in range(plan.rounds):
                trials = await measure_round(application, settings, [plan.seconds / turns] * turns)
                for subject, trial in zip(stages, trials, strict=True):
                    recorder.add(subject, workload, trial, application.note)


async def prepare_stage(stage: Stage, *, with_dormant: bool) -> int:
    """Open the accounts, and switch to the newest chain format of the nodes. Return that format."""
    await payments.open_accounts(stage)
    async with LedgerClient(list(stage.urls.values())) as client:
        chain_format = await client.upgrade_chain()
    if with_dormant:  # the restart in `secured` then empties the block cache
        await payments.fill_dormant(stage)
    await stage.fill(_RECORDS)
    await stage.rest()
    return chain_format


async def measure_round(
    application: Application, settings: Mapping[Stage, Sequence[str]], turns_s: Sequence[float]
) -> list[Trial]:
    """Give each cluster these turns. Its CPU time includes its work during the others' turns."""
    turns: dict[Stage, list[payments.Turn]] = {stage: [] for stage in settings}
    async with AsyncExitStack() as stack:
        take_turn = {}
        for stage, arguments in settings.items():
            python, *_ = stage.cluster.options.command(stage.cluster.options.data_dir)
            started = application.started(python, payments.__file__, *arguments)
            take_turn[stage] = await stack.enter_async_context(started)
        if application.batch > 1:  # indexing the warm-up would add to the CPU time and the disk
            await asyncio.gather(*(stage.drain_date_indexes() for stage in settings))
        before = {
            stage: (cpu_s(stage.all_processes()), stage.loops_cpu_s(), stage.disk_bytes())
            for stage in settings
        }
        for seconds in turns_s:
            for stage in settings:
                turns[stage].append(await take_turn[stage](seconds))
        return await asyncio.gather(
            *(_trial_of(application, stage, turns[stage], before[stage]) for stage in settings)
        )


async def _trial_of(
    application: Application,
    stage: Stage,
    turns: Sequence[payments.Turn],
    before: tuple[float, list[float], float],
) -> Trial:
    used_s, loops_s, disk_bytes = before
    busiest_s = max(map(sub, stage.loops_cpu_s(), loops_s))
    used_s = cpu_s(stage.all_processes()) - used_s  # read last, so that it includes the loop's time
    deferred_s = await stage.drain_date_indexes()
    timings = payments.timings_of(turns).sustained(deferred_s, nodes=len(stage.urls))
    trial = timings.measures(batch=application.batch, used_s=used_s + deferred_s)
    made = application.batch * timings.count
    if application.per_s:
        del trial[Measure.PER_S]  # the rate is given
    if application.batch > 1:  # the other workloads write too little to measure
        trial[Measure.DISK_BYTES] = (stage.disk_bytes() - disk_bytes) / made
    return trial | loop_measures(busiest_s, made)


def loop_measures(busiest_s: float, payments_made: int) -> dict[Measure, float]:
    """Return the cost of the busiest event loop, and the rate at which it would fill one core."""
    return {
        Measure.LOOP_MS_PER_1000: 1_000_000 * busiest_s / payments_made,
        Measure.CAPACITY_PER_S: payments_made / busiest_s,
    }


def write_certificates(directory: Path, *hosts: str) -> tuple[Path, Path]:
    """Write a new CA's certificate, and a key pair for `hosts`. Return the paths of both files."""
    authority = Authority.create("benchmark")
    ca_file, key_pair = directory / "ca.pem", directory / "server.pem"
    ca_file.write_text(authority.certificate_pem)
    key_pair.touch(0o600)
    key_pair.write_text(authority.certify("server", *hosts))
    return ca_file, key_pair


@asynccontextmanager
async def secured(stage: Stage) -> AsyncIterator[tuple[str, str, str]]:
    """Run the nodes with TLS and tokens during the block. Yield URLs, a token and the CA file."""
    urls = [url.replace("http:", "https:") for url in stage.urls.values()]
    files = [directory / NODE_FILE for directory in stage.cluster.data_dirs.values()]
    plain = {file: file.read_text() for file in files}
    with TemporaryDirectory() as name:
        hosts = {str(urlsplit(url).hostname) for url in urls}
        ca_file, key_pair = write_certificates(Path(name), *hosts)
        access = Path(name) / "access.toml"
        rights = frozenset({Right.PAY, Right.READ})
        token = add_client(access, "payments", rights, [f"{payments.SCOPE}*"])
        settings = {"access_file": access, "tls_certificate": key_pair}
        added = "".join(f"{key} = {json.dumps(str(path))}\n" for key, path in settings.items())
        try:
            await _restart(stage, {file: added + text for file, text in plain.items()})
            for url in urls:
                async with LedgerClient(
                    url, token=token, ca_file=str(ca_file), timeout_s=_START_TIMEOUT_S
                ) as client:
                    await client.account(payments.NAME % 0)
            yield ",".join(urls), token, str(ca_file)
        finally:
            await _restart(stage, plain)
    await stage.rest()


async def _restart(stage: Stage, configurations: Mapping[Path, str]) -> None:
    await asyncio.gather(*map(stage.cluster.stop_node, stage.urls))
    for file, text in configurations.items():
        file.write_text(text)
        file.with_name(TOKENS_REQUIRED_FILE).unlink(missing_ok=True)
    await asyncio.gather(*map(stage.cluster.start_node, stage.urls))
