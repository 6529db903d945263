"""Observes each fault's documented effect in the kernel, in the nodes' responses and in PostgreSQL.

No probe reads the harness's own counts. A probe returns once it has seen new evidence of the
effect, so it fails if the fault has already been healed.
"""

import os
import signal
import socket
import time
import tomllib
from email.utils import parsedate_to_datetime
from itertools import combinations
from pathlib import Path
from urllib.parse import urlsplit
from uuid import uuid4

import httpx
import psycopg
import pytest

from bitnexus.cluster.bench.processes import with_children
from tests.support.waiting import block_until

TIMEOUT_S = 90.0
TARGET = "node1"
NAMES = ("node1", "node2", "node3", "node4")
PAIRS = {frozenset(pair) for pair in combinations(NAMES, 2)}
ISOLATED = {pair for pair in PAIRS if TARGET in pair}
HTTP = httpx.Client(trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))


def get(url, path="/api/v1/cluster"):
    """Returns a successful response, or None."""
    try:
        response = HTTP.get(url + path, timeout=2)
    except httpx.TransportError:
        return None
    return response if response.is_success else None


def status(site, name):
    return block_until(lambda: get(site.nodes[name].url)).json()


def write(url, *, payload=0, timeout_s=20):
    """Sends a record on a new connection. Returns its id, and the response or None."""
    body = {"id": str(uuid4()), "user_id": "probe", "kind": "note", "payload": payload}
    try:
        response = HTTP.post(f"{url}/api/v1/ledger/transactions", json=body, timeout=timeout_s)
    except httpx.TransportError:
        response = None
    return body["id"], response


def committed(url):
    """Sends records until one is committed, and returns its receipt."""
    return block_until(lambda: (one := write(url)[1]) is not None and one.is_success and one).json()


def is_recorded(site, identifier):
    response = get(site.nodes["node2"].url, f"/api/v1/ledger/receipts/{identifier}")
    return response is not None and response.json()["status"] == "committed"


def silences(site, names=None):
    """Returns the seconds of silence of each pair of nodes that has lost contact."""
    return {
        frozenset((name, member["name"])): member["silent_s"]
        for name in names or site.names
        for member in status(site, name)["members"]
        if member.get("state") == "silent"
    }


def healthy(site):
    """Waits until every node has contact with the others, the right time, and accepts a write."""
    for node in site.nodes.values():
        committed(node.client_url)
    block_until(lambda: not silences(site) and abs(clock_offset_s(site)) < 60)
    # A member that has not reported since it connected is `unknown`, and never becomes `silent`.
    for name in site.names:
        block_until(
            lambda name=name: (
                "unknown" not in {one["state"] for one in status(site, name)["members"]}
            )
        )


def state_of(pid):
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def index_of(site):
    """Returns the id of the target's index process."""
    pids = with_children([site.pid(TARGET)])
    (pid,) = (one for one in pids if "index.process" in Path(f"/proc/{one}/cmdline").read_text())
    return pid


def clock_offset_s(site):
    date = block_until(lambda: get(site.nodes[TARGET].url)).headers["date"]
    return parsedate_to_datetime(date).timestamp() - time.time()


# Processes


def ended_with(*codes):
    def probe(site):
        process = site.nodes[TARGET].process
        block_until(lambda: process.pid is None)
        assert process.exit_code in codes
        mute(site)
        assert get(site.nodes[TARGET].url) is None

    return probe


killed = ended_with(-signal.SIGKILL)
stopped = ended_with(0)


def crashing(site):
    pids = set()
    block_until(lambda: pids.add(site.pid(TARGET)) or len(pids - {None}) > 3, every_s=0.01)
    assert -signal.SIGKILL == site.nodes[TARGET].process.exit_code


def paused(site):
    block_until(lambda: "T" == state_of(site.pid(TARGET)) == state_of(index_of(site)))


def throttled(site):
    for pid in (site.pid(TARGET), index_of(site)):
        for is_stopped in (True, False, True):
            block_until(
                lambda pid=pid, wanted=is_stopped: wanted == (state_of(pid) == "T"), every_s=0.001
            )


def clock_stepped(site):
    dates = set()

    def has_three_dates():
        if abs((offset_s := clock_offset_s(site)) + 3600) < 60:
            dates.add(int(offset_s + time.time()))
        return len(dates) == 3

    block_until(has_three_dates)


def disk_full(site):
    for _ in range(2):
        block_until(lambda: (one := write(site.nodes[TARGET].url)[1]) and "no-space" in one.text)
    world = str(site.nodes[TARGET].world.file)
    block_until(lambda: world in Path(f"/proc/{index_of(site)}/maps").read_text())


def writes_take(least_s, size=1):
    def probe(site):
        def duration_s():
            began_s = time.monotonic()
            _, response = write(site.nodes[TARGET].url, payload=os.urandom(size).hex())
            return response is not None and response.is_success and time.monotonic() - began_s

        assert min(block_until(duration_s) for _ in range(3)) >= least_s

    return probe


# Links between nodes


def cut(is_expected, names=NAMES):
    """Returns a probe that waits until the expected pairs of nodes stay silent for 2 s more."""

    def probe(site):
        first = {}

        def has_grown():
            now = silences(site, names)
            if not is_expected(set(now)) or first.keys() != now.keys():
                first.clear()
                first.update(now)
                return False
            return all(seconds >= first[pair] + 2 for pair, seconds in now.items())

        block_until(has_grown, every_s=0.3)

    return probe


isolated = cut(lambda pairs: pairs == ISOLATED)
link_cut = cut(lambda pairs: pairs == {frozenset(NAMES[:2])})
halved = cut(lambda pairs: pairs == {pair for pair in PAIRS if len(pair & {*NAMES[:2]}) == 1})
bridged = cut(lambda pairs: len(pairs) == 2 and not pairs & ISOLATED)
ringed = cut(lambda pairs: len(pairs) == 2 and frozenset.union(*pairs) == {*NAMES})


mute = cut(lambda pairs: pairs == ISOLATED, names=NAMES[1:])
deaf = cut(lambda pairs: pairs == ISOLATED, names=[TARGET])


def only_mute(site):
    """The other nodes receive nothing from the target, but the target receives their reports."""
    mute(site)
    index = committed(site.nodes["node2"].url)["index"]
    block_until(lambda: status(site, TARGET)["members"][1]["applied_index"] >= index)


def flapping(site):
    for expected in (ISOLATED, set(), ISOLATED):
        block_until(lambda expected=expected: expected == set(silences(site)), every_s=0.3)


def swizzled(site):
    def leaders():
        return {name for name in NAMES if status(site, name)["role"] == "leader"}

    term = max(status(site, name)["term"] for name in NAMES)
    block_until(lambda: not leaders())
    block_until(lambda: leaders() and max(status(site, name)["term"] for name in NAMES) > term)


def links_reset(site):
    def connections():
        """Returns the local addresses of the established connections to the target."""
        port = f":{int(site.nodes[TARGET].peer.rpartition(':')[2]):04X}"
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        return {row[1] for row in rows if row[2].endswith(port) and row[3] == "01"}

    for _ in range(2):
        old = block_until(connections, every_s=0.01)
        block_until(lambda old=old: not old & connections())


# Clients


def clients_cut(site):
    identifier, response = write(site.nodes[TARGET].client_url, timeout_s=1)
    assert response is None
    committed(site.nodes[TARGET].url)
    assert not is_recorded(site, identifier)


def responses_lost(site):
    def is_delivered_without_response(identifier):
        return any(time.sleep(0.2) or is_recorded(site, identifier) for _ in range(10))

    def over_http():
        identifier, response = write(site.nodes[TARGET].client_url, timeout_s=1)
        assert response is None
        return identifier

    # The probe repeats, because a request can meet an election and expire.
    block_until(lambda: is_delivered_without_response(over_http()))


def clients_reset(site):
    address = urlsplit(site.nodes[TARGET].client_url)
    with (
        pytest.raises(ConnectionResetError),
        socket.create_connection((address.hostname, address.port), TIMEOUT_S) as client,
    ):
        client.recv(1)


# PostgreSQL


def postgres_stopped(site):
    pids = set()
    block_until(lambda: pids.add(site.database.pid) or len(pids - {None}) > 2, every_s=0.01)
    log = "".join(file.read_text() for file in site.path("postgres").glob("postgres.log*"))
    assert "immediate shutdown" in log


def postgres_paused(site):
    block_until(lambda: {"T"} == set(map(state_of, with_children([site.database.pid]))) - {"Z"})
    with pytest.raises(psycopg.errors.ConnectionTimeout):
        psycopg.connect(site.dsn, connect_timeout=2)


def postgres_locked(site):
    with (
        psycopg.connect(site.dsn, options="-c lock_timeout=500") as connection,
        pytest.raises(psycopg.errors.LockNotAvailable),
    ):
        connection.execute("SELECT FROM bitnexus.blocks")


# Impostors


def impersonated(*, is_same_cluster):
    def probe(site):
        (directory,) = (one for one in site.path().glob("stranger-*") if one.is_dir())
        port = tomllib.loads((directory / "node.toml").read_text())["http_port"]
        impostor, real = (
            block_until(lambda: get(f"http://127.0.0.1:{port}")).json(),
            status(site, TARGET),
        )
        assert real["node"] == impostor["node"]
        assert is_same_cluster == (real["cluster_id"] == impostor["cluster_id"])

    return probe
