"""`bitnexus relay`, a receiver and a cluster as real processes, each of which is killed."""

import base64
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from bitnexus import DeclinedError, Ledger, NewTransfer

KEY = base64.b64encode(b"thirty-two bytes of a test's key").decode()
RECEIVER = str(Path(__file__).with_name("run_webhook_receiver.py"))


class Processes(ExitStack):
    def __init__(self, directory, urls):
        super().__init__()
        self.log, self.position_file = directory / "log", directory / "position.json"
        self.environment = os.environ | {
            "BITNEXUS_WEBHOOK_SECRET": f"whsec_{KEY}",
            "BITNEXUS_NODES": ",".join(urls),
        }
        self.port = 0

    def start(self, *arguments):
        with self.log.open("a") as log:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=self.environment,
                text=True,
            )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def start_receiver(self):
        self.receiver = self.start(RECEIVER, str(self.port))
        self.port = int(self.receiver.stdout.readline())

    def start_relay(self):
        url, file = f"http://127.0.0.1:{self.port}/hooks", str(self.position_file)
        return self.start("-m", "bitnexus.cluster", "relay", url, "--position-file", file, "--json")

    def receive(self):
        return json.loads(self.receiver.stdout.readline())

    def respond(self, status):
        print(status, file=self.receiver.stdin, flush=True)

    def accept(self, count):
        webhooks = []
        for _ in range(count):
            webhooks.append(self.receive())
            self.respond(204)
        return webhooks


def kill(process):
    process.kill()
    process.wait()


def test_delivery_survives_kills_of_relay_receiver_and_leader(ledger_cluster, nemesis, tmp_path):
    leader = ledger_cluster.leader()
    urls = sorted(ledger_cluster.urls, key=lambda url: url != ledger_cluster.url(leader))
    with Ledger(urls) as ledger, Processes(tmp_path, urls) as run:
        ledger.open_account("bank", currency="EUR", floor=None)
        ledger.open_account("ada", currency="EUR")
        deposit = NewTransfer(source="bank", target="ada", amount="10.00", currency="EUR")
        deposits = ledger.transfers([deposit] * 6)
        assert 1 == len({one.index for one in deposits})
        run.start_receiver()
        relay = run.start_relay()
        received = run.accept(4)

        # The relay is killed in the middle of a block, and repeats only the webhook in flight.
        in_flight = run.receive()
        assert 5 == run.start_relay().wait(), "a second relay must not share the position file"
        kill(relay)
        run.respond(204)
        relay = run.start_relay()
        received += run.accept(2)
        assert in_flight == received[-2]

        in_flight = run.receive()
        kill(run.receiver)
        run.start_receiver()
        received += run.accept(2)
        assert in_flight == received[-2]

        # The relay streams from the leader, because that node is its first URL.
        with nemesis.kill(leader):
            hold = ledger.transfer("ada", "bank", "5.00", "EUR", hold_s=600, reference="stay-4")
            ledger.void(hold.id)
            with pytest.raises(DeclinedError):
                ledger.transfer("ada", "bank", "999.00", "EUR")
            ledger.update_account("ada", floor="-1")
            received += run.accept(3)
        received.append(run.receive())
        run.respond(410)
        assert 33 == relay.wait()

        relay = run.start_relay()
        assert received[-1] == run.receive()
        assert json.loads(relay.stdout.readline())["lag_blocks"] is not None
        relay.terminate()
        assert 0 == relay.wait()
        relay = run.start_relay()
        assert relay.stdout.readline()
        relay.send_signal(signal.SIGHUP)
        assert 0 == relay.wait()

        saved = json.loads(run.position_file.read_text())
        run.position_file.write_text(json.dumps(saved | {"hash": "0" * 64}))
        assert 32 == run.start_relay().wait()
    check_content(received, deposits)
    log = run.log.read_text()
    assert "restored from a backup" in log
    assert KEY not in log


def check_content(received, deposits):
    assert [
        *["account.opened"] * 2,
        *["transfer.posted"] * 6,
        *("transfer.held", "transfer.voided", "transfer.declined", "account.updated"),
    ] == [one["type"] for one in received]
    assert len(received) == len({one["id"] for one in received})
    assert [one.id for one in deposits] == [one["data"]["id"] for one in received[2:8]]
    void, decline, update = (one["data"] for one in received[-3:])
    assert ("stay-4", "5.00") == (void["reference"], void["released"][0]["amount"])
    assert ("insufficient_funds", "60.00") == (decline["reason"], decline["available"])
    assert ("ada", "-1.00", "60.00") == (update["account"], update["floor"], update["balance"])


def test_an_empty_position_file_is_refused_with_a_remedy(tmp_path):
    with Processes(tmp_path, ["http://127.0.0.1:1"]) as run:
        run.port = 1  # the relay exits before it connects
        run.position_file.touch()
        assert 22 == run.start_relay().wait()
    assert "delete it and set --from-index" in run.log.read_text()


def test_relay_uses_the_proxy_for_webhooks_only(ledger_cluster, tmp_path):
    with Ledger(ledger_cluster.urls) as ledger, Processes(tmp_path, ledger_cluster.urls) as run:
        ledger.open_account("ada", currency="EUR")
        run.start_receiver()  # it accepts any request target, so it can act as the proxy
        proxy = f"user:hidden@127.0.0.1:{run.port}"
        unused = run.enter_context(socket.socket())
        unused.bind(("127.0.0.1", 0))
        run.port = unused.getsockname()[1]
        run.environment["BITNEXUS_WEBHOOK_PROXY"] = f"socks5://{proxy}"
        assert 2 == run.start_relay().wait()
        run.environment["BITNEXUS_WEBHOOK_PROXY"] = f"http://{proxy}"
        run.start_relay()
        assert "account.opened" == run.receive()["type"]
    assert "BITNEXUS_WEBHOOK_PROXY must be an http or https URL" in run.log.read_text()
    assert "hidden" not in run.log.read_text()
