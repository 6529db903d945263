"""The Python clients of `tools.bench.sick`: `python sick_load.py KIND URL...`.

Each call prints its end time and whether it succeeded. The script uses only the public API, so an
earlier release can run it.
"""

from __future__ import annotations

import asyncio
import sys
import time
from typing import Final

import httpx

from bitnexus import LedgerClient, LedgerClientError

WORKERS: Final = 4
SATURATING_TASKS: Final = 64
THINK_S: Final = 0.02
DEADLINE_S: Final = 2.0


async def call_ledger(ledger: LedgerClient, kind: str) -> None:
    while True:
        try:
            if kind == "reads":
                await ledger.account("shop")
            else:
                await ledger.transfer("bank", "shop", "1.00", "EUR")
        except LedgerClientError:
            print(time.time(), "failed", flush=True)
        else:
            print(time.time(), "ok", flush=True)
        if kind != "saturating":
            await asyncio.sleep(THINK_S)


async def call_etcd(urls: list[str]) -> None:
    """Write through the JSON gateway, and fail over to the next member after an error."""
    async with httpx.AsyncClient(timeout=DEADLINE_S, trust_env=False) as http:
        while True:
            try:
                put = await http.post(f"{urls[0]}/v3/kv/put", json={"key": "AAAA", "value": "AAAA"})
                put.raise_for_status()
            except httpx.HTTPError:
                print(time.time(), "failed", flush=True)
                urls = [*urls[1:], urls[0]]
            else:
                print(time.time(), "ok", flush=True)
            await asyncio.sleep(THINK_S)


async def work(kind: str, urls: list[str]) -> None:
    if kind == "etcd":
        await call_etcd(urls)
        return
    async with LedgerClient(urls, timeout_s=DEADLINE_S) as ledger:
        tasks = SATURATING_TASKS if kind == "saturating" else 1
        await asyncio.gather(*(call_ledger(ledger, kind) for _ in range(tasks)))


async def main(kind: str, *urls: str) -> None:
    await asyncio.gather(*(work(kind, list(urls)) for _ in range(WORKERS)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
