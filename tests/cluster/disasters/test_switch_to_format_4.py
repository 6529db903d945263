"""A secured cluster of 0.8.0 is upgraded, downgraded, upgraded and switched, under load."""

import json
from contextlib import closing, contextmanager
from itertools import count
from threading import Event, Thread

import pytest

from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.decisions import author_of
from bitnexus.node.process.errors import ExitCode
from bitnexus.node.protocol.input.identifiers import id_to_bytes
from bitnexus.storage.chain.store import ChainStore
from tests.cluster.disasters.ledger import Ledger
from tests.cluster.disasters.machines import CommandFailedError, Site
from tests.cluster.disasters.procedures import Operator
from tests.support.releases import unpack_old_release
from tests.support.waiting import block_until

NEW = ""


class Tills:
    """Till `n` pays through node `n` with its own token, and retries at the next node."""

    def __init__(self, site, ledger, voters):
        self.senders, self._ledger, self._voters, self._tokens = {}, ledger, voters, {}
        targets = " ".join(f"--copy-to {one.directory}/access.toml" for one in voters)
        for number in range(len(voters)):
            made = site.shell(f"bitnexus token new till-{number} --may pay {targets} --json")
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
            if done.wait(0.1):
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


def fails(site, command):
    with pytest.raises(CommandFailedError) as caught:
        site.shell(command)
    return caught.value.code, caught.value.text


def check_authors(voter, ledger, senders):
    """Each payment has its sender as its author after the switch, and no author before it."""
    with closing(ChainStore.open(voter.directory / "chain", readonly=True)) as chain:
        blocks = list(map(chain.block, range(1, chain.last_index + 1)))
    (switch,) = [one.index for one in blocks if one.header.version == 4]
    found = {transaction_id(raw): (one.index, raw) for one in blocks for raw in one.transactions}
    authors = set()
    for name in ledger.acknowledged:
        index, raw = found[id_to_bytes(name)]
        assert (senders[name] if index > switch else None) == author_of(raw), name
        authors.add(author_of(raw))
    assert {None, *senders.values()} == authors


@pytest.mark.timeout(900)
def test_every_payment_after_the_switch_has_its_author(tmp_path, tmp_path_factory):
    unpack_old_release(directory := tmp_path_factory.mktemp("release"), "0.8.0")
    old = str(directory / "tools/src")
    with closing(Site(tmp_path, python_path=old)) as site:
        first, second, third = voters = Operator(site, ledger := Ledger()).create(3)
        ledger.open_accounts(first)
        tills, upgrade = Tills(site, ledger, voters), f"bitnexus cluster upgrade --node {first.url}"
        with tills.paying():
            restart(site, NEW, first, second, third)
            lead(voters, third)
            tills.wait_for_payments()
            assert "the chain has format 3\n" == site.shell(f"{upgrade} --to 3").stdout

            restart(site, old, third)
            for leader in (third, first):
                lead(voters, leader)
                tills.wait_for_payments()
                code, text = fails(site, upgrade)
                assert (ExitCode.CHANGE_REFUSED, 3) == (code, status(first)["chain_format"])
                assert "node3 accepts only format 3" in text

            restart(site, NEW, third)
            lead(voters, first)
            assert {"chain_format": 4} == first.request("/api/v1/cluster/upgrade", {"to": 4}).json()
            first.kill()
            tills.wait_for_payments()
            restart(site, NEW, first)
            tills.wait_for_payments()

        assert "cannot return to format 3" in fails(site, f"{upgrade} --to 3")[1]
        site.shell(f"bitnexus node wait --data-dir {first.directory}")
        first.request("/api/v1/ledger/accounts/shop").raise_for_status()  # a read barrier
        verify_export = "bitnexus verify --export export.jsonl --cluster-id "
        verify_export += status(first)["cluster_id"]
        for voter in voters:
            voter.stop()
        check_authors(first, ledger, tills.senders)

        site.shell(f"bitnexus backup --data-dir {first.directory} --output backup")
        site.shell(f"bitnexus export --data-dir {first.directory} --output export.jsonl")
        site.shell("bitnexus verify --data-dir backup")
        site.shell(verify_export)
        site.env["PYTHONPATH"] = old
        code, text = fails(site, f"python -P -m bitnexus.node --data-dir {first.directory}")
        assert (7, True) == (code, "format version 4" in text), text
        assert "backup format 4 is not" in fails(site, "bitnexus verify --data-dir backup >&2")[1]
        assert "bitnexus-export/4" in fails(site, f"{verify_export} >&2")[1]
