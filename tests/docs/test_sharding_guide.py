"""Runs docs/examples/sharding.md and its worker, with crashes of the worker and of each leader."""

import os
import re
import runpy
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from functools import partial
from itertools import product
from random import Random

from bitnexus import DeclinedError, UnknownOutcomeError
from bitnexus.node.protocol.input.identifiers import id_to_uuid
from bitnexus.testing import MemoryLedger
from tests.cluster.up_stage import up
from tests.support.manual import DOCS, examples_in, text_of

EXAMPLE = DOCS / "examples/sharding"
PAGE = text_of("examples/sharding.md")
SETUP, PAYMENTS, RESULTS = examples_in(PAGE, "python")
settle = runpy.run_path(str(EXAMPLE / "clearing.py"))["settle"]
ADA, BOB, EVE = (f"customers:{name}" for name in ("ada", "bob", "eve"))


def run_page(code, page, capsys):
    exec(code, page)  # noqa: S102 - the manual's example
    assert re.findall(r"  # (.*)", code) == capsys.readouterr().out.splitlines()


def wait_for(ledger, step):
    """Wait until a ledger has recorded a step of the worker."""
    for block in ledger.filtered_events(0, user_prefix="clearing"):
        if str(id_to_uuid(step)) in {one.id for one in block.transfers}:
            return


def balances(ledger, *names):
    return [ledger.account(name).balance for name in names]


def test_each_payment_arrives_once_although_the_worker_and_both_leaders_are_killed(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.syspath_prepend(EXAMPLE)
    with ExitStack() as stack:
        options = "--http-port", "0", "--postgres", "none", "--no-restart"
        nodes = [
            stack.enter_context(up(tmp_path / one, *options)).next_line()["nodes"] for one in "ew"
        ]
        urls = [",".join(node["http"] for node in cluster) for cluster in nodes]

        def localized(text):
            return re.sub(r"http://127.0.0.1:8([01])01", lambda port: urls[int(port[1])], text)

        def start_worker(number):
            script, *arguments = re.findall(r"python (.*) &", localized(PAGE))[number].split()
            command = [sys.executable, EXAMPLE / script, *arguments]
            process = stack.enter_context(subprocess.Popen(command, cwd=tmp_path))
            stack.callback(process.kill)
            return process

        run_page(localized(SETUP + PAYMENTS), page := {}, capsys)
        east, west = ledgers = [stack.enter_context(page[one]) for one in ("east", "west")]
        worker, _ = start_worker(0), start_worker(1)
        wait_for(east, f"clearing:{id_to_uuid('order-2')}:return")
        run_page(RESULTS, page, capsys)

        pay = partial(page["pay"], page["homes"])
        for victim in ("worker", 0, 1):
            worker.send_signal(signal.SIGSTOP)
            sent = [pay(ADA, one, "1", f"to-{victim}-{n}") for n, one in enumerate([BOB, EVE] * 10)]
            back = pay(BOB, ADA, "2", f"back-{victim}")
            worker.send_signal(signal.SIGCONT)
            wait_for(west, f"clearing:{sent[0].id}:pay")
            if victim == "worker":
                worker.kill()
                worker = start_worker(0)
            else:
                while not (leader := ledgers[victim].cluster().leader):
                    ledgers[victim].head()  # waits for the election
                os.kill({one["name"]: one["pid"] for one in nodes[victim]}[leader], signal.SIGKILL)
            wait_for(east, f"clearing:{sent[-1].id}:return")
            wait_for(east, f"clearing:{back.id}:pay")
        assert [46, 54, 0] == balances(east, ADA, "clearing", "suspense")
        assert [154, 100, -54] == balances(west, BOB, EVE, "clearing")


class Unreliable:
    """A ledger whose calls can fail before or after they take effect."""

    def __init__(self, ledger, random):
        self._ledger, self._random = ledger, random

    def __getattr__(self, name):
        def call(*arguments, **options):
            send = partial(getattr(self._ledger, name), *arguments, **options)
            if self._random.random() < 0.6:
                return send()
            if self._random.random() < 0.5:
                with suppress(DeclinedError):
                    send()
            raise UnknownOutcomeError(options["id"], "no response")

        return call


def test_each_debit_is_settled_once_despite_repeats_freezes_and_invalid_payees():
    random = Random(1)
    invalid = [None, [BOB], *({"payee": one} for one in (7, "", "clearing", "customers:unknown"))]
    with MemoryLedger() as east, MemoryLedger() as west:
        for ledger, name in product((east, west), (ADA, BOB, "clearing", "suspense")):
            ledger.open_account(name, currency="EUR", floor=None)
        for metadata in invalid + [{"payee": BOB}] * 24:
            east.update_account(ADA, frozen=None)
            debit = east.transfer(ADA, "clearing", "1", "EUR", metadata=metadata)
            for _ in range(3):
                for ledger, name in ((east, ADA), (west, BOB)):
                    ledger.update_account(name, frozen=random.choice([None, "all"]))
                with suppress(UnknownOutcomeError):
                    settle(Unreliable(east, random), Unreliable(west, random), debit)
            settle(east, west, debit)
            assert 0 == sum(balances(east, "clearing") + balances(west, "clearing"))
        east.update_account(ADA, frozen=None)
        settle(east, west, east.transfer(ADA, "clearing", "1", "EUR", hold_s=60, metadata=metadata))
        ada, parked, arrived = *balances(east, ADA, "suspense"), *balances(west, BOB)
        assert -ada == parked + arrived
        assert min(parked, arrived, 30 + ada) > 0, "each outcome occurred"
