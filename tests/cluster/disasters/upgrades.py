"""Changes the release of a secured cluster's nodes while clients with their own tokens pay."""

import json
from contextlib import closing, contextmanager
from itertools import count
from threading import Event, Thread

from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.decisions import author_of
from bitnexus.node.protocol.input.identifiers import id_to_bytes
from bitnexus.storage.chain.store import ChainStore
from tests.support.waiting import block_until

NEW = ""


class Tills:
    """Till `n` pays through node `n` with its own token, and retries at the next node."""

    def __init__(self, site, ledger, voters):
        self.senders, self._ledger, self._voters, self._tokens = {}, ledger, voters, {}
        targets = " ".join(f"--copy-to {one.directory}/access.toml" for one in voters)
        rights = "--may pay"
        if "--all-accounts" in site.shell("bitnexus token new --help").stdout:  # not in 0.13.0
            rights += " --all-accounts"
        for number in range(len(voters)):
            made = site.shell(f"bitnexus token new till-{number} {rights} {targets} --json")
            self._tokens[number] = json.loads(made.stdout)["token"]

    @contextmanager
    def paying(self):
        done = Event()
        threads = [Thread(target=self._pay, args=(one, done)) for one in self._tokens]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            done.set()
            for thread in threads:
                thread.join()

    def wait_for_payments(self):
        """Wait until each till has completed a payment that it began after this call."""
        before = set(self.senders)

        def tills():
            return {self.senders[one] for one in self._ledger.acknowledged.copy() - before}

        block_until(lambda: len(tills()) == len(self._tokens))

    def _pay(self, number, done):
        for payment in count():
            self.senders[name := f"{number}:{payment}"] = f"till-{number}"
            for attempt in count(number):
                voter = self._voters[attempt % len(self._voters)]
                if self._ledger.pay(voter, name, token=self._tokens[number]) or done.wait(0.1):
                    break
            if done.wait(0.25):
                return


def status(voter):
    return voter.request("/api/v1/cluster").json()


def restart(site, release, *voters):
    for voter in voters:
        voter.stop()
        site.env["PYTHONPATH"] = release
        voter.start()
        site.env["PYTHONPATH"] = NEW
        voter.wait_listening()
        site.shell(f"bitnexus node wait --data-dir {voter.directory}")


def lead(voters, leader):
    def is_leader():
        if (seen := status(leader))["leader"] != seen["node"]:
            for voter in voters:  # a follower only redirects the request
                voter.request("/api/v1/cluster/transfer-leadership", {"to": seen["node"]})
        return seen["leader"] == seen["node"]

    block_until(is_leader)


def check_authors(voter, ledger, senders):
    """Return the authors. A payment's author must be its sender, or None before the switch."""
    with closing(ChainStore.open(voter.directory / "chain", readonly=True)) as chain:
        blocks = list(map(chain.block, range(1, chain.last_index + 1)))
    (switch,) = [block.index for block in blocks if block.header.version >= 4]
    found = {transaction_id(raw): (one.index, raw) for one in blocks for raw in one.transactions}
    authors = set()
    for name in ledger.acknowledged:
        index, raw = found[id_to_bytes(name)]
        assert (senders[name] if index > switch else None) == author_of(raw), name
        authors.add(author_of(raw))
    return authors
