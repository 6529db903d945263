"""The files of a release in a temporary directory, and a node of the current version on them."""

import json
import re
from contextlib import contextmanager

import httpx

from bitnexus.cluster.bench.stage import parse_metrics
from bitnexus.cluster.local.directory import free_ports
from tests.node.cli_stage import run
from tests.stored_data import requests
from tests.support.node_process import NodeProcess, configure
from tests.support.waiting import TIMEOUT_S, block_until

HOST_ALARMS = ("DISKFILLS", "SLOWCPU", "SLOWDISK")
"""These alarms describe the machine that runs the tests, and not the stored data."""
MAY_CHANGE = (
    r" read_index$",
    r"/members as .* members \d+ (?!(name|public_key|role|peer|http)$)",  # a member's health
    r" response (errors \d+ )?(title|detail)$",  # a problem's texts for people
    # A retry returns the account's current state.
    r"^(POST|PATCH) \S+/accounts\S* response (?!(account|currency|decimals)$)",
)
"""The places in a response that do not depend on the stored data alone."""
ADDED_VALUES = r" released \d+ balance$"
"""The place for which releases before 0.8.0 returned null."""


class Served(httpx.Client):
    """An HTTP client for one running node."""

    def alarms(self):
        alarms = self.get("/api/v1/cluster").json()["alarms"]
        return [alarm for alarm in alarms if not alarm.startswith(HOST_ALARMS)]

    def has_alarm(self, code):
        return any(alarm.startswith(code) for alarm in self.alarms())

    def metric(self, name):
        return parse_metrics(self.get("/metrics").text)[name]

    def wait_ready(self):
        block_until(lambda: self.get("/readyz").is_success)

    def wait_for_metric(self, name, least):
        block_until(lambda: self.metric(name) >= least)

    def check_retries(self, writes):
        """Require that each repeated write returns its first outcome, and records nothing."""
        latest = f"{requests.LEDGER}/blocks/latest"
        last_block = self.get(latest).json()
        changed = []
        for write in writes:
            body, headers = upgraded(write["body"]), {}
            if write["path"].endswith("/transfers") and "key" in body:  # removed in 0.14.0
                headers["Idempotency-Key"] = body["key"]
                body = {name: value for name, value in body.items() if name != "key"}
            response = self.request(write["method"], write["path"], json=body, headers=headers)
            place = f"{write['method']} {write['path']}"
            changed += differences(write, write | requests.outcome(response), place)
        assert not changed, "\n".join(changed)
        assert last_block["hash"] == self.get(latest).json()["hash"]


def upgraded(body):
    """Return a request of an earlier release in today's spelling."""
    return body | {"floor": "none"} if body.get("floor", "0") is None else body


@contextmanager
def serving(directory, *, token=None, **settings):
    """Run a node on free ports, and yield a client once the node listens."""
    http_port, peer_port = free_ports("127.0.0.1", 2)
    addresses = {"http_host": "127.0.0.1", "peer_bind": f"127.0.0.1:{peer_port}"}
    configure(directory, http_port=http_port, **addresses, **settings)
    url = f"http://127.0.0.1:{http_port}"
    headers = {"authorization": f"Bearer {token}"} if token else {}
    with (
        NodeProcess(directory) as node,
        Served(base_url=url, headers=headers, trust_env=False, timeout=TIMEOUT_S) as served,
    ):
        node.wait_listening()
        yield served
    assert 0 == node.process.returncode


def remove_setting(directory, key):
    file = directory / "node.toml"
    lines = file.read_text().splitlines(keepends=True)
    file.write_text("".join(line for line in lines if not line.startswith(f"{key} =")))


def succeed(*arguments, env=None):
    """Run a command in this process, and require the exit code 0."""
    result = run(*arguments, env=env)
    assert 0 == result.code, result.stdout + result.stderr
    return result


def load_responses(directory):
    return json.loads((directory / "responses.json").read_text())


def differences(old, new, place):
    """Yield each value of a response that has changed. A newer version may add fields."""
    if any(re.search(pattern, place) for pattern in MAY_CHANGE):
        return
    if old is None and re.search(ADDED_VALUES, place):
        return
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            yield from differences(value, new.get(key, "(missing)"), f"{place} {key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for position, pair in enumerate(zip(old, new, strict=True)):
            yield from differences(*pair, f"{place} {position}")
    elif old != new:
        yield f"{place}: {old!r:.200} is now {new!r:.200}"
