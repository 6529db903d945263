"""A standby that an earlier release has recovered is upgraded, before or after it pays."""

from contextlib import closing

import pytest

from bitnexus.node import VERSION
from bitnexus.node.system.files.recovery_marker import MARKER_FILE
from tests.cluster.disasters.ledger import Ledger
from tests.cluster.disasters.machines import Site
from tests.cluster.disasters.procedures import Operator
from tests.programs import require_program
from tests.support.releases import unpack_old_release
from tests.support.waiting import block_until

pytestmark = [pytest.mark.postgres, pytest.mark.thorough]


def pay_and_copy(ledger, machine):
    ledger.must_pay(machine)
    for metric in ("backup_index", "checkpointed_index"):
        block_until(lambda metric=metric: machine.metric(metric) >= ledger.last_index)


@pytest.mark.timeout(600)
def test_the_upgraded_cluster_keeps_paying(tmp_path, tmp_path_factory, postgres):
    require_program("jq")
    unpack_old_release(old := tmp_path_factory.mktemp("release"), "0.6.0")
    with closing(Site(tmp_path, server=postgres, python_path=old / "tools/src")) as site:
        operator = Operator(site, ledger := Ledger())
        (lost,) = operator.create(1)
        ledger.open_accounts(lost)
        standby = operator.add_standby()
        pay_and_copy(ledger, lost)
        lost.stop()
        operator.take_over(standby)
        operator.connect(standby)
        operator.add_members()
        pay_and_copy(ledger, standby)
        voters = [one for one in site.machines.values() if one.is_running]
        assert ["0.6.0"] * 3 == [one.request("/api/v1/cluster").json()["version"] for one in voters]

        del site.env["PYTHONPATH"]
        for number, voter in enumerate(voters):
            with ledger.traffic(voters[number - 1]):
                voter.stop()
                operator.start([voter])
                site.shell(f"bitnexus node wait --data-dir {voter.directory}")
        ledger.check_kept(standby, ledger.acknowledged)
        ledger.check_retries(standby)
        pay_and_copy(ledger, standby)
        for voter in voters:
            assert VERSION == voter.request("/api/v1/cluster").json()["version"]
            assert 1 == voter.metric("forced_recoveries")
            assert voter.alarm(("BACKUP", "ROLLEDBACK", "SPLITBRAIN", "SUPERSEDED")) is None
        operator.check_books(standby)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("case", ["active", "pending", "pending and outdated"])
def test_an_unused_recovery_survives_an_upgrade_a_downgrade_and_an_upgrade(
    tmp_path, tmp_path_factory, case
):
    unpack_old_release(old := tmp_path_factory.mktemp("release"), "0.7.0")
    with closing(Site(tmp_path, python_path=old / "tools/src")) as site:
        operator = Operator(site, ledger := Ledger())
        (lost,) = operator.create(1)
        ledger.open_accounts(lost)
        standby, volume = operator.add_standby(), tmp_path / "volume"
        standby.stop()
        lost.stop()
        site.shell(f"bitnexus node recover --unsafe --yes --data-dir {standby.directory}")
        if case != "pending":
            operator.start([lost])
            ledger.must_pay(lost)
            block_until(lambda: lost.metric("backup_index") >= ledger.last_index)
            lost.stop()

        def restart(python_path):
            standby.stop()
            site.env["PYTHONPATH"] = str(python_path)
            operator.start([standby])
            block_until(lambda: standby.request("/readyz").is_success)

        if case == "active":  # it takes over before it finds the old site's payment
            settings = (file := standby.directory / "node.toml").read_text()
            file.write_text(settings.replace("backup_repository", "# backup_repository"))
            restart("")
            file.write_text(settings)
        else:
            volume.rename(tmp_path / "unmounted")
            restart("")
        for python_path in (old / "tools/src", ""):
            restart(python_path)
            if case == "active":
                block_until(lambda: standby.alarm("SPLITBRAIN"))
        assert (case == "active") == ("active" in (standby.directory / MARKER_FILE).read_text())
        if case != "active":
            (tmp_path / "unmounted").rename(volume)
        if case == "pending and outdated":
            block_until(lambda: standby.alarm("ROLLEDBACK"))
            return
        if case == "pending":
            block_until(lambda: any(site.repository.glob("recoveries/*.json")))
        ledger.must_pay(standby)
