"""The current version continues a standby that a release has recovered.

Release 0.6.0 wrote no `recovery.json`, and 0.7.0 wrote that file without `checks_members`.
"""

import pytest

from bitnexus.node.system.files.recovery_marker import MARKER_FILE
from tests.stored_data import requests
from tests.stored_data.archives import load_database, releases, unpack
from tests.stored_data.opened import load_responses, remove_setting, serving, succeed
from tests.support.waiting import block_until


def with_default_cases(versions):
    """Mark all releases as `thorough`, except the latest and those with their own format."""
    default = {"0.6.0", "0.7.0", versions[-1]}
    return [
        pytest.param(version, marks=() if version in default else pytest.mark.thorough)
        for version in versions
    ]


def pay(served):
    """Pay 4.00 to ada, and return the block's index and her balance."""
    served.wait_ready()
    (write,) = requests.send(served, [requests.transfer("upgraded", "bank", "ada", "4.00")])
    balance = served.get(f"{requests.LEDGER}/accounts/ada").json()["balance"]
    return write["response"]["index"], balance


@pytest.fixture(params=with_default_cases(releases(since="0.7.0")))
def unused(request, tmp_path):
    """The data directory of a recovered standby that has not started since its recovery."""
    unpack(request.param, tmp_path)
    remove_setting(directory := tmp_path / "takeover/unused/standby", "postgres_dsn")
    return directory


@pytest.fixture
def old_site(tmp_path):
    """The settings for the repository of an old site that has paid after the recovery."""
    return {"backup_repository": str(tmp_path / "takeover/old-site/repository")}


def is_active(directory):
    return "active_copies" in (directory / MARKER_FILE).read_text()


@pytest.mark.postgres
@pytest.mark.parametrize("version", with_default_cases(releases(since="0.6.0")))
def test_a_recovered_node_keeps_paying_and_copying(tmp_path, postgres, version):
    unpack(version, tmp_path)
    takeover = tmp_path / "takeover"
    dsn = load_database(postgres, takeover / "postgres.sql")
    with serving(takeover / "standby", postgres_dsn=dsn) as served:
        served.wait_ready()
        served.check_retries(load_responses(takeover)["writes"])
        index, balance = pay(served)
        assert "106.00" == balance
        served.wait_for_metric("backup_index", index)
        served.wait_for_metric("checkpointed_index", index)
        assert 1 == served.metric("forced_recoveries")
        assert [] == served.alarms()
    for source in (
        ("--data-dir", takeover / "standby", "--postgres", dsn),
        ("--backup-of", takeover / "standby"),
    ):
        assert "BREAK AT BLOCK" in succeed("verify", *source).stdout


def test_an_unused_recovery_stays_pending_until_its_repository_is_readable(unused):
    repository = unused.parent / "repository"
    unmounted = repository.rename(unused.parent / "unmounted")
    settings = {"backup_repository": str(unused.parent / "volume/repository")}
    with serving(unused, **settings) as served:
        block_until(lambda: served.has_alarm("PENDING"))
        assert not is_active(unused)
    with serving(unused, backup_repository=str(unmounted)) as served:
        assert "104.00" == pay(served)[1]
        block_until(lambda: any(unmounted.glob("recoveries/*.json")))


def test_an_unused_recovery_halts_if_the_old_site_has_paid(unused, old_site):
    with serving(unused, **old_site) as served:
        block_until(lambda: served.has_alarm("ROLLEDBACK"))
    assert not is_active(unused)


def test_a_recovery_that_took_over_first_keeps_paying_and_reports_the_old_site(unused, old_site):
    remove_setting(unused, "backup_repository")
    with serving(unused) as served:
        block_until(lambda: is_active(unused))
    with serving(unused, **old_site) as served:
        block_until(lambda: served.has_alarm("SPLITBRAIN"))
        assert "104.00" == pay(served)[1]
