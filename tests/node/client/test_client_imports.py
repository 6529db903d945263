"""A constructed client imports nothing, so its calls work at exit and after an upgrade."""

import pytest

from tests.node.access_stage import CERTIFICATE, credentials_in
from tests.node.cli_stage import serving
from tests.node.fake_ledger import FakeNode
from tests.node.nowhere import NOWHERE
from tests.support.subprocesses import run_python

CALLS = """
import gc, os, sys
import bitnexus
from bitnexus import Ledger

url, token, nowhere, ada, shop, hold, key = sys.argv[1:]

class Job:
    def __init__(self):
        self.ledger = Ledger(url, token=token)
        self.unreachable = Ledger(nowhere, timeout_s=0.01)
        self.names, self.write = (ada, shop, hold), os.write
        bitnexus.node.client.tracing.SLOW_CALL_S = 0

    def run(self):
        ledger, (ada, shop, hold) = self.ledger, self.names
        ledger.void(hold)
        paid = ledger.transfer(ada, shop, "1", "EUR", id="o" + ada, metadata={"order": 12})
        with ledger.atomic() as group:
            group.transfer(ada, shop, "1", "EUR")
        ledger.submit_prepared(ledger.prepare(ledger.transfer, ada, shop, "1", "EUR", id="p" + ada))
        ledger.open_account(ada + "-signed", currency="EUR", keys=[key])
        receipt = ledger.record_transaction(user_id=ada, kind="note", payload={"amount": "1"})
        ledger.totals(ada)
        ledger.proof(receipt.id)
        ledger.decision_proof(paid.id)
        ledger.balance_proof(ada)
        ledger.head()
        ledger.members()
        list(ledger.statement(ada))
        next(ledger.events(0))
        assert 2 == len(bitnexus.split("1.00", [1, 1], 2))
        errors = bitnexus.DeclinedError, bitnexus.NotFoundError, bitnexus.UnavailableError
        for error, call in zip(errors, (
            lambda: ledger.transfer(ada, shop, "1000", "EUR"),
            lambda: ledger.account("nobody"),
            lambda: self.unreachable.account(ada),
        )):
            try:
                call()
            except error:
                self.write(1, b"raised ")
        ledger.close()
        self.write(1, b"done")
"""
AT_EXIT = "Job.__del__ = Job.run\njob = Job()"
WITHOUT_FILES = "job = Job()\nsys.meta_path.clear()\njob.run()"


@pytest.mark.parametrize("when", [AT_EXIT, WITHOUT_FILES], ids=["at exit", "without files"])
def test_the_first_call_of_each_kind_needs_no_import(served, when):
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        hold = ledger.transfer(ada, shop, "5", "EUR", hold_s=600)
        url = served.url.replace("127.0.0.1", "localhost")
        key = "3b6a27bcceb6a42d62a3a8d02a6f0d73653215771de243a63ac048a18b59da29"
        arguments = (url, served.tokens["admin"], f"http://{NOWHERE}", ada, shop, hold.id, key)

        assert "raised raised raised done" == run_python(CALLS + when, *arguments)
        assert "voided" == ledger.get_transfer(hold.id).status


OVER_TLS = """
import asyncio, gc, sys
from bitnexus import Ledger, LedgerClient

async def main(url, ca_file, token):
    ledger = Ledger(url, ca_file=ca_file, token=token)
    client = LedgerClient(url, ca_file=ca_file, token=token)
    sys.meta_path.clear()
    with ledger:
        ledger.record_transaction(user_id="ada", kind="note", payload=1)
        print("recorded")
    async with client:
        await client.record_transaction(user_id="ada", kind="note", payload=1)
        print("recorded")

asyncio.run(main(*sys.argv[1:]))
"""


def test_both_clients_connect_over_tls_without_an_import(tmp_path):
    with serving(FakeNode(), credentials=credentials_in(tmp_path, CERTIFICATE)) as (url,):
        named = url.replace("127.0.0.1", "localhost")
        assert 2 == run_python(OVER_TLS, named, CERTIFICATE, "token-to-record").count("recorded")


WITHOUT_PROVIDER = """
import os, sys
os.environ["OTEL_PROPAGATORS"] = "not-installed"
import opentelemetry.trace
from bitnexus import Ledger

with Ledger(sys.argv[1], token=sys.argv[2]) as ledger:
    print(len(ledger.members().members))
"""


def test_a_client_works_if_a_module_that_its_calls_do_not_need_fails_to_import(served):
    """Without a tracer provider, no call imports OpenTelemetry's propagators."""
    assert "1\n" == run_python(WITHOUT_PROVIDER, served.url, served.tokens["admin"])


FROZEN = """
import os, sys
os.environ["OTEL_PROPAGATORS"] = "not-installed"
import freezegun
from bitnexus import Ledger

with freezegun.freeze_time("2020-01-01"):
    print("opentelemetry.propagate" in sys.modules)
"""


def test_freezegun_does_not_import_the_propagators_through_the_client():
    assert "False\n" == run_python(FROZEN)
