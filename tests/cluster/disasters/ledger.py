"""The payments of a site, and the oracle that reads them from its copies without any command."""

import threading
from contextlib import closing, contextmanager

import psycopg

from bitnexus.consensus.block import transaction_id
from bitnexus.node.protocol.input.identifiers import id_to_bytes
from bitnexus.node.recovery.repository.repository import open_repository
from bitnexus.storage.chain.store import ChainStore
from tests.cluster.disasters.machines import ViolationError
from tests.support.waiting import block_until

_LEDGER = "/api/v1/ledger"
_HOLD_S = 10


class Ledger:
    """Pays 1 JPY to the shop under each id, so that the shop's balance counts the payments."""

    def __init__(self):
        self.sent, self.acknowledged, self.last_index = {}, set(), 0

    def open_accounts(self, machine):
        for name in ("bank", "shop"):
            body = {"account": name, "currency": "JPY", "floor": "none", "id": f"open-{name}"}
            block_until(lambda body=body: self._write(machine, "accounts", body))

    def pay(self, machine, name=None, *, token=None):
        """Send a new payment, or the payment `name` again. Return True if it is acknowledged."""
        name = name or f"pay-{len(self.sent)}"
        self.sent[id_to_bytes(name)] = name
        body = {"id": name, "from": "bank", "to": "shop", "amount": "1", "currency": "JPY"}
        if receipt := self._write(machine, "transfers", body, token):
            self.acknowledged.add(name)
            self.last_index = receipt["index"]
        return bool(receipt)

    def must_pay(self, machine, name=None, *, token=None):
        """Retry one payment through elections, until it is acknowledged."""
        name = name or f"pay-{len(self.sent)}"

        def attempt():
            if alarm := machine.alarm(("ROLLEDBACK", "CORRUPT", "SUPERSEDED")):
                raise ViolationError(f"the ledger has halted without a loss: {alarm}")
            return self.pay(machine, name, token=token)

        block_until(attempt)

    def place_hold(self, machine):
        """Place a hold that becomes overdue soon after the disaster."""
        body = {"id": "hold", "from": "bank", "to": "shop", "amount": "1", "currency": "JPY"}
        body["hold_s"] = _HOLD_S
        self.last_index = block_until(lambda: self._write(machine, "transfers", body))["index"]

    def has_hold_expired(self, machine):
        return machine.request(f"{_LEDGER}/transfers/hold").json().get("status") == "expired"

    @contextmanager
    def traffic(self, machine):
        """Pay continuously inside the `with` block, which starts after five receipts."""
        done, enough = threading.Event(), len(self.acknowledged) + 5

        def pay():
            while not done.wait(0.02):
                self.pay(machine)

        thread = threading.Thread(target=pay)
        thread.start()
        try:
            block_until(lambda: len(self.acknowledged) >= enough)
            yield
        finally:
            done.set()
            thread.join()

    def in_directory(self, directory):
        with closing(ChainStore.open(directory / "chain", readonly=True)) as chain:
            return self._in_blocks(map(chain.block, range(chain.last_index + 1)))

    def in_copies(self, site):
        """Return the payments in the site's current repository and database."""
        repository = open_repository(str(site.repository))
        found = self._in_blocks(repository.blocks(sorted(repository.starts())))
        if site.dsn is not None:
            with psycopg.connect(site.dsn) as connection:
                if connection.execute("SELECT to_regclass('bitnexus.decisions')").fetchone()[0]:
                    rows = connection.execute("SELECT raw FROM bitnexus.decisions")
                    found |= self._named(raw for (raw,) in rows)
        return found

    def check_kept(self, machine, held):
        """Require every payment that a readable copy held before the recovery."""
        block_until(lambda: self._balance(machine) is not None)
        lost = [
            name
            for name in sorted(held)
            if machine.request(f"{_LEDGER}/transfers/{name}").status_code != 200
        ]
        if lost:
            raise ViolationError(f"the recovery discarded payments that a copy held: {lost}")

    def check_retries(self, machine, token=None):
        """Send every payment again, as the clients do, and require that each is paid once."""
        for name in list(self.sent.values()):
            self.must_pay(machine, name, token=token)
        self.must_pay(machine, token=token)
        if len(self.sent) != (balance := block_until(lambda: self._balance(machine))):
            raise ViolationError(f"{len(self.sent)} ids were paid, but the shop has {balance}")

    def _write(self, machine, path, body, token=None):
        response = machine.request(f"{_LEDGER}/{path}?timeout_ms=3000", body, token=token)
        return response.json() if response and response.is_success else None

    def _balance(self, machine):
        response = machine.request(f"{_LEDGER}/accounts/shop")
        return int(response.json()["balance"]) if response and response.is_success else None

    def _in_blocks(self, blocks):
        return self._named(raw for block in blocks if block.index for raw in block.transactions)

    def _named(self, transactions):
        return {self.sent[one] for one in map(transaction_id, transactions) if one in self.sent}
