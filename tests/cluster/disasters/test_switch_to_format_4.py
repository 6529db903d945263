"""A secured cluster of 0.8.0 is upgraded, downgraded, upgraded and switched, under load."""

from contextlib import closing

import pytest

from bitnexus.cluster.errors import ExitCode
from tests.cluster.disasters.ledger import Ledger
from tests.cluster.disasters.machines import CommandFailedError, Site
from tests.cluster.disasters.procedures import Operator
from tests.cluster.disasters.upgrades import NEW, Tills, check_authors, lead, restart, status
from tests.support.releases import unpack_old_release


def fails(site, command):
    with pytest.raises(CommandFailedError) as caught:
        site.shell(command)
    return caught.value.code, caught.value.text


@pytest.mark.thorough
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
        assert {None, *tills.senders.values()} == check_authors(first, ledger, tills.senders)

        site.shell(f"bitnexus backup --data-dir {first.directory} --output backup")
        site.shell(f"bitnexus export --data-dir {first.directory} --output export.jsonl")
        site.shell("bitnexus verify --data-dir backup")
        site.shell(verify_export)
        site.env["PYTHONPATH"] = old
        code, text = fails(site, f"python -P -m bitnexus.node --data-dir {first.directory}")
        assert (7, True) == (code, "format version 4" in text), text
        assert "backup format 4 is not" in fails(site, "bitnexus verify --data-dir backup >&2")[1]
        assert "bitnexus-export/4" in fails(site, f"{verify_export} >&2")[1]
