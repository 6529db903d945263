"""`python -m tools.bench.tokens`: measures what the chain's tokens cost a payment and a start.

Two single nodes run at once, and one client alternates between them. The second node has 10,000
valid tokens among 100,000 records, each in its own block, and every payment uses another token. The
first node has one token, and as many blocks with plain records. The exit code is 1 if a limit is
exceeded.
"""

import argparse
import asyncio
import random
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http import HTTPStatus
from itertools import cycle, islice
from pathlib import Path
from typing import Final
from uuid import uuid4

import httpx

from bitnexus.cluster.bench.processes import cpu_s, is_idle, with_children
from bitnexus.cluster.local.directory import free_ports
from bitnexus.cluster.new.directories import CA_FILE, make_cluster
from bitnexus.cluster.new.machines import plan_machines
from bitnexus.consensus.block import Sealer, encode_transaction, tip_after
from bitnexus.consensus.ready import HardState
from bitnexus.node.config import NODE_FILE, NodeConfig, load_config
from bitnexus.node.keys.chain_tokens import MAX_LIVE_TOKENS, Issue, Revoke, encode_change
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.protocol.input.uuid7 import new_transaction_id
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.token_types import TokenGrant, digest_of
from bitnexus.node.runtime.node import Node
from bitnexus.storage.chain.store import ChainStore

MAX_CPU_RATIO: Final = 1.03
MAX_START_DELAY_S: Final = 10.0
_HOST: Final = "127.0.0.1"
_TURN_PAYMENTS: Final = 40
_SAVED_BLOCKS: Final = 2_000
_PAYMENT: Final = {"from": "c:payer", "to": "shop", "amount": "1", "currency": "EUR"}


def records(*, plain: int = 0, revoked: int = 0, live: int) -> Iterator[bytes]:
    """Yield plain records, issues with their revocations, and then the tokens 0 to `live` - 1."""
    for _ in range(plain):
        yield encode_transaction(
            transaction_id=new_transaction_id(), user_id="notes", kind="note", payload="x" * 200
        )
    issuer = {"by": "administrator", "by_digest": "0" * 64}
    for number in reversed(range(live + revoked)):
        name, digest = f"c-{number:06}", digest_of(b"%d" % number).hex()
        token = TokenGrant(
            name=name, digest=digest, may=(Right.PAY,), users=("c:*",), booking_days=1
        )
        yield encode_change(new_transaction_id(), Issue(token=token, **issuer))
        if number >= live:
            yield encode_change(
                new_transaction_id(), Revoke(name=name, digests=(digest,), **issuer)
            )


def create(directory: Path, raws: Iterator[bytes]) -> NodeConfig:
    """Create a single-node cluster with two accounts, and append a block for each record."""
    peer, http = free_ports(_HOST, 2)
    machines = plan_machines([_HOST], peer_ports=[peer], http_ports=[http])
    make_cluster(directory, "bench", machines, authority=None, postgres_dsn=None)
    with (directory / machines[0].name / NODE_FILE).open("a") as file:
        file.write("scrub_mb_per_s = 0\n")  # a scrub's cost depends on the blocks, not the tokens
    config = load_config(directory / machines[0].name)
    asyncio.run(_open_accounts(config))
    with closing(ChainStore.open(config.chain_dir)) as chain:
        key = load_identity(config.identity_file).signing_key
        sealer = Sealer(key, chain.cluster_id, random.Random(0))
        tip, held = chain.tip(chain.last_index), chain.hard_state
        while part := list(islice(raws, _SAVED_BLOCKS)):
            blocks = []
            for raw in part:
                blocks.append(sealer.seal(tip, term=held.term, transactions=[raw], wall_us=0))
                tip = tip_after(tip, blocks[-1])
            state = HardState(held.term, held.vote, tip.index)
            chain.save(hard_state=state, truncate_from=None, blocks=blocks)
    return config


async def _open_accounts(config: NodeConfig) -> None:
    async with Node(config) as node:
        await node.administration.upgrade(timeout_s=60)
        for name in ("c:payer", "shop"):
            await node.open_account(name, currency="EUR", floor=None)


@contextmanager
def running(config: NodeConfig) -> Iterator[tuple[httpx.Client, int, float]]:
    """Run a node. Yield its client, its process id and the seconds until it was ready."""
    trusted = ssl.create_default_context(cafile=config.data_dir.parent / CA_FILE)
    command = [sys.executable, "-m", "bitnexus.node", "--data-dir", str(config.data_dir)]
    url, began_s = f"https://{_HOST}:{config.http_port}", time.monotonic()
    with (
        httpx.Client(base_url=url, verify=trusted, trust_env=False, timeout=60) as http,
        subprocess.Popen(command, stderr=subprocess.DEVNULL) as node,
    ):
        try:
            while node.poll() is None:
                with suppress(httpx.TransportError):
                    if http.get("/readyz").is_success:
                        break
                time.sleep(0.05)
            yield http, node.pid, time.monotonic() - began_s
        finally:
            node.terminate()


def measure(configs: list[NodeConfig], live: int, turns: int) -> tuple[list[float], list[float]]:
    """Return each node's start time in seconds, and its CPU time per payment in milliseconds."""
    for config in configs:
        with running(config):  # builds the index
            pass
    with ExitStack() as stack:
        nodes = [stack.enter_context(running(config)) for config in configs]
        while not is_idle([pid for _, pid, _ in nodes], seconds=2, max_share=0.1):
            pass  # the date indexes still read the chains, and the second node has started later
        secrets, used_s = [cycle([0]), cycle(range(live))], [0.0, 0.0]
        for turn in range(-1, turns):  # the first turn warms up
            for side, (http, pid, _) in enumerate(nodes):
                before_s = cpu_s(with_children([pid]))
                for secret in islice(secrets[side], _TURN_PAYMENTS):
                    headers = {"authorization": f"Bearer {secret}"}
                    body = {"id": str(uuid4()), **_PAYMENT}
                    paid = http.post("/api/v1/ledger/transfers", json=body, headers=headers)
                    assert paid.status_code == HTTPStatus.CREATED, paid.text
                used_s[side] += (cpu_s(with_children([pid])) - before_s) * (turn >= 0)
        return [one[2] for one in nodes], [1000 * one / turns / _TURN_PAYMENTS for one in used_s]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.bench.tokens")
    parser.add_argument("--records", type=int, default=100_000, help="token records in the chain")
    parser.add_argument("--turns", type=int, default=150, help="turns of 40 payments at each node")
    arguments = parser.parse_args()
    live = min(MAX_LIVE_TOKENS, arguments.records)
    with tempfile.TemporaryDirectory() as name:
        one = records(plain=arguments.records - 1, live=1)
        many = records(revoked=(arguments.records - live) // 2, live=live)
        configs = [create(Path(name, "one"), one), create(Path(name, "many"), many)]
        starts_s, cpus_ms = measure(configs, live, arguments.turns)
    ratio, delay_s = cpus_ms[1] / cpus_ms[0], starts_s[1] - starts_s[0]
    print(f"CPU time per payment: {cpus_ms[0]:.2f} and {cpus_ms[1]:.2f} ms, ratio {ratio:.3f}")
    print(f"start: {starts_s[0]:.1f} and {starts_s[1]:.1f} s, {delay_s:.1f} s later")
    return int(ratio > MAX_CPU_RATIO or delay_s > MAX_START_DELAY_S)


if __name__ == "__main__":
    sys.exit(main())
