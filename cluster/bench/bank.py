"""The accounts and the requests of the transfer workloads.

Every account has a floor, which is checked but too low to reach. A request has no id, so the node
assigns one. A load fails unless every transfer is accepted.
"""

import json
from collections.abc import Iterator
from typing import Final

lazy import numpy as np
lazy from numpy.typing import NDArray

from bitnexus.cluster.bench.connection import make_post
from bitnexus.cluster.bench.stage import BATCH, Stage, exchange_concurrently
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids, uuid_texts

ACCOUNTS_PATH: Final = "/api/v1/ledger/accounts"
TRANSFERS_PATH: Final = "/api/v1/ledger/transfers"
_BATCH_PATH: Final = f"{TRANSFERS_PATH}/batch?timeout_ms=50000"
"""After a restart of a large ledger, a batch can wait longer than the default timeout."""
NAME: Final = "account-%07d"
_TRANSFER: Final = (
    f'{{"id":"%s","from":"{NAME}","to":"{NAME}","amount":"%02d.%02d","currency":"EUR"}}'
)
_ID_LENGTH: Final = 36
_NAMES: Final = 10**7
_CENTS: Final = 10**4
"""The limits of the numbers in `_TRANSFER`."""
FLOOR: Final = "-10000000000"
_OPENERS: Final = 128

SCRIPT: Final = """\
local function name(number) return string.format("account-%07d", number) end
local accounts, shape = tonumber(os.getenv("BENCH_ACCOUNTS")), os.getenv("BENCH_SHAPE")
local requests, sent = {}, 0
local run = os.getenv("BENCH_ID"):sub(1, 24)
function init()
  for number = 1, 20000 do
    local source = math.random(1, accounts - 1)
    local target = shape == "hot" and 0 or (source + math.random(1, accounts - 1)) % accounts
    local body = string.format(
      '{"from":"%s","to":"%s","amount":"%d.%02d","currency":"EUR","id":"%s%012x"}',
      name(source), name(target), math.random(1, 99), math.random(0, 99), run, 0)
    local text = wrk.format("POST", nil, {["Content-Type"] = "application/json"}, body)
    requests[number] = text:sub(1, -15)
  end
end
function request()
  sent = sent + 1
  return requests[sent % #requests + 1] .. string.format('%012x"}', sent)
end
"""
"""A wrk script for single transfers. BENCH_SHAPE is spread or hot, and BENCH_ID is a new UUIDv7."""


async def open_accounts(stage: Stage) -> None:
    """Open the stage's accounts, unless they are open. This switches the chain's format."""
    if not stage.has_accounts:
        await open_each(stage, ({"account": NAME % number} for number in range(stage.accounts)))
        stage.has_accounts = True


async def open_each(stage: Stage, accounts: Iterator[dict[str, object]]) -> None:
    """Open accounts with the given fields, in EUR and with a floor."""
    url = await stage.leader_url() + ACCOUNTS_PATH
    bodies = (json.dumps(fields | {"currency": "EUR", "floor": FLOOR}) for fields in accounts)
    requests = [make_post(url, body.encode()) for body in bodies]
    await exchange_concurrently(url, [requests[first::_OPENERS] for first in range(_OPENERS)])
    await stage.drain_date_indexes()


def transfer_requests(url: str, accounts: int, *, size: int = BATCH) -> Iterator[bytes]:
    """Yield requests that each move random amounts between `size` pairs of random accounts."""
    random = np.random.default_rng()
    path = TRANSFERS_PATH if size == 1 else _BATCH_PATH
    # Writing digits into fixed columns takes a fifth of the time that formatting does.
    text = (_TRANSFER % ("x" * _ID_LENGTH, 0, 0, 0, 0) + ",").encode()
    zeros, id_start = np.frombuffer(text, np.uint8), text.index(b"x")
    rows, digits = np.tile(zeros, (BATCH, 1)), np.flatnonzero(zeros == ord("0"))

    def choose() -> NDArray[np.int64]:
        return (random.random(BATCH) * accounts).astype(np.int64)

    while True:
        sources, targets = choose(), choose()
        targets = (targets + (targets == sources)) % accounts
        numbers = (sources * _NAMES + targets) * _CENTS + random.integers(
            _CENTS // 10, _CENTS, BATCH
        )
        for column in digits[::-1]:
            rest = numbers // 10
            rows[:, column], numbers = numbers - 10 * rest + ord("0"), rest
        ids = "".join(uuid_texts(new_transaction_ids(BATCH))).encode()
        rows[:, id_start : id_start + _ID_LENGTH] = np.frombuffer(ids, np.uint8).reshape(BATCH, -1)
        for batch in rows.reshape(BATCH // size, -1):
            text = batch[:-1].tobytes()
            yield make_post(url + path, text if size == 1 else b'{"transfers":[%b]}' % text)
