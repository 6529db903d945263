"""A cluster of release 0.3.0 with accounts is upgraded, downgraded, upgraded and switched."""

import json
import subprocess
import sysconfig
from contextlib import asynccontextmanager

import pytest

from bitnexus import DeclinedError, LedgerClient, Prepared
from bitnexus.cluster.errors import ExitCode
from tests.cluster.mixed_releases import (
    DEADLINE_S,
    NEW,
    Releases,
    bitnexus,
    check_old_release_refuses,
    check_switch_is_refused,
    running_client,
    verify,
)
from tests.cluster.run_old_payer import CUSTOMERS, keyed_orders
from tests.programs import require_program
from tests.support.releases import unpack_old_release

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio]

SWITCHED = (0, "the chain has format 4\n")


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """Build release 0.3.0 with its C library, and return the command that runs its Python."""
    directory = tmp_path_factory.mktemp("release")
    python, sources = unpack_old_release(directory, "0.3.0"), directory / "consensus"
    library = sources / f"_compiled{sysconfig.get_config_var('EXT_SUFFIX')}"
    files = [sources / f"_{name}.c" for name in ("hashing", "accounts")]
    subprocess.run([require_program("cc"), "-shared", "-fPIC", *files, "-o", library], check=True)
    check = "from bitnexus.consensus.compiled import LIBRARY; assert LIBRARY"
    subprocess.run([*python, "-c", check], check=True)
    return python


@asynccontextmanager
async def old_payer(releases):
    """Run `run_old_payer.py`. Yield its first report, which gets the key `last` at the end."""
    arguments = (releases.base / "vault.pem", *releases.cluster.urls)
    async with running_client(releases.old, "run_old_payer.py", *arguments) as output:
        report = json.loads(output[0])
        yield report
    report["last"] = json.loads(output[1])


async def use_new_rules(ledger, report):
    """Apply the new rules to the holds, the prepared write and the keys of release 0.3.0."""
    first, second = report["holds"]
    await ledger.increase(first, amount="5", hold_s=7200)
    await ledger.capture(first, amount="10", final=False)
    await ledger.capture(first)
    await ledger.void(second, amount="4")
    posted = await ledger.submit_prepared(Prepared.from_json(report["prepared"]))
    assert ("posted", 1) == (posted.status, len(posted.signers))
    await ledger.transfer("bank", "ada", "200", "EUR")  # the declined order would now succeed
    assert report["orders"] == await keyed_orders(ledger)
    await ledger.update_account("vault", frozen="all", ceiling="500", metadata={"tier": 1})
    with pytest.raises(DeclinedError, match="frozen"):
        await ledger.transfer("ada", "vault", "1", "EUR")


def check_report(report):
    last = report["last"]
    assert "0.3.0" == report["version"]
    assert ["posted", "declined"] == [status for _, status, _ in report["orders"]]
    assert report["orders"] == last["orders"]
    assert [
        "transfer posted -100.00 100.00",
        "hold captured -20.00 20.00",
        "hold held -20.00 20.00",
        "transfer posted -1.00 1.00",
        "increase held -5.00 5.00",
        "capture posted -10.00 10.00",
        "capture posted -15.00 15.00",
        "void voided",
        "transfer posted -200.00 200.00",
        "transfer posted -2.00 2.00",
    ] == last["transfers"]
    assert ["272.00", "16.00"] == last["closing"]
    others = {"bank": -400 - sum(last["paid"].values()), "ada": 272, "shop": 35, "vault": 93}
    assert dict.fromkeys(CUSTOMERS, 0) | last["paid"] | others == last["balances"]


@pytest.mark.thorough
@pytest.mark.timeout(600)
async def test_upgrade_from_0_3_under_load(tmp_path, database, old):
    releases = Releases(tmp_path, database, old=old, version="0.3.0")
    async with releases.cluster as cluster, old_payer(releases) as report:
        data_dir = cluster.data_dirs["node1"]
        await releases.restart(NEW)
        await releases.restart(old)
        await verify(old, data_dir, "--postgres", database)
        await releases.restart(NEW, "node1", "node2")
        await check_switch_is_refused(releases, old_format=2)
        await releases.restart(NEW, "node3")
        assert SWITCHED == await releases.upgrade()
        async with LedgerClient(cluster.urls, timeout_s=DEADLINE_S) as ledger:
            await use_new_rules(ledger, report)
        assert [] == releases.reports
    check_report(report)
    await check_old_release_refuses(releases, data_dir)
    await verify(NEW, data_dir, "--postgres", database)


@pytest.mark.thorough
@pytest.mark.timeout(600)
async def test_a_chain_of_0_3_goes_from_format_1_to_3(tmp_path, database, old):
    """Release 0.3.0 then refuses its backups, which the new release verifies."""
    releases = Releases(tmp_path, database, old=old, version="0.3.0")
    async with releases.cluster as cluster, LedgerClient(cluster.urls) as ledger:
        receipt = await ledger.record_transaction(user_id="ada", kind="note", payload=1)
        await releases.restart(NEW)
        assert 1 == (await ledger.cluster()).chain_format
        assert SWITCHED == await releases.upgrade()
        await ledger.open_account("bank", currency="EUR", floor=None)
        await ledger.open_account("ada", currency="EUR", ceiling="5")
        moved = await ledger.transfer("bank", "ada", currency="EUR", up_to="all")
        assert 5 == moved.postings[1].amount
        assert receipt.index == (await ledger.transaction(receipt.id)).index
        data_dir = cluster.data_dirs[await cluster.leader()]
    await verify(NEW, data_dir, "--postgres", database)
    for option, source, refusal in (
        ("--output", "--data-dir", "backup format 4 is not supported"),
        ("--repository", "--repository", "version: 4"),
    ):
        backup = tmp_path / option.strip("-")
        code, output = await bitnexus(NEW, "backup", "--data-dir", data_dir, option, backup)
        assert 0 == code, output
        code, output = await bitnexus(old, "verify", source, backup)
        assert (ExitCode.VERIFY_FAILED, True) == (code, refusal in output), output
        assert 0 == (await bitnexus(NEW, "verify", source, backup))[0]
