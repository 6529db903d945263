"""The manual's commands and warnings for packed copies, on real nodes."""

import os
import re
import shutil
import signal
from contextlib import closing
from pathlib import Path

import pytest

from bitnexus.cluster.errors import ExitCode
from tests.cluster.disasters.generator import Run, Scenario
from tests.cluster.disasters.machines import CommandFailedError, Site, script
from tests.cluster.disasters.procedures import BACKUPS, RECOVERED, RESTORING
from tests.programs import require_program
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(600)
INSTALL = "sh /var/lib/bitnexus/node/install-service.sh"


class Cluster(Run):
    """Three voters with a backup repository. The manual replaces the second voter, `follower`."""

    def __init__(self, site):
        super().__init__(Scenario("packed copy", voters=3), site)
        self.leader, self.follower, self.third = self.voters
        self.ledger.open_accounts(self.leader)
        self.lead("node1")
        self.pay()
        self.first_index = self.ledger.last_index
        """Every copy has the payments through this block."""

    def lead(self, name):
        if self.leader.request("/api/v1/cluster").json()["leader"] != name:
            self.site.shell(f"bitnexus transfer-leadership --to {name}")

    def follow(self, page, heading, machine, *, omitting=None):
        """Run the commands under a heading, and raise CommandFailedError if one of them fails."""
        text = re.sub(r"&&\n +", "&& ", "".join(script(page, heading)))
        text = text.replace(f" && {INSTALL}", f"\n{INSTALL}")
        text = text.replace(INSTALL, "systemctl start bitnexus")
        text = text.replace("/mnt/copies", str(self.site.base))
        text = text.replace("/var/lib/bitnexus/old", f"{machine.directory}.old")
        text = re.sub(r"ssh \S+ |(?<=:)/var/lib/bitnexus/node", "", text)
        for line in map(str.strip, text.splitlines()):
            if line and not (omitting and re.search(omitting, line)):
                # `bash -e` ignores a failure before `&&`.
                self.site.type(f"{line} || exit" if "&&" in line else line, machine)

    def pack(self, machine, **options):
        block_until(lambda: machine.metric("applied_index") >= self.first_index)
        self.follow(BACKUPS, "Pack a node", machine, **options)
        # The machines share one host name, so two copies of the same second would collide.
        copy = Path(self.site.env["COPY"])
        return copy.rename(copy.with_name(f"{len(self.site.trace)}-{copy.name}"))

    def unpack(self, copy, machine):
        self.site.env["COPY"] = str(copy)
        self.follow(RESTORING, "Unpack a copy", machine)

    def lose(self, *machines):
        for machine in machines:
            machine.signal(signal.SIGKILL)
        for machine in machines:
            shutil.rmtree(machine.directory)

    def lose_everything(self):
        """Back up some more payments, and lose every machine while a client pays."""
        machines = list(self.site.machines.values())
        self.ledger.must_pay(self.leader)
        self.back_up()
        with self.ledger.traffic(self.leader):
            self.lose(*machines)

    def recover(self, machine):
        """Recover an outdated directory, and check that each backed-up payment is paid once."""
        backed_up = self.ledger.in_copies(self.site)
        self.follow(RESTORING, "Recover the unpacked node", machine)
        self.site.machines[RECOVERED] = machine
        self.operator.connect(machine)
        self.ledger.check_kept(machine, backed_up)
        self.ledger.check_retries(machine)

    def adopt(self):
        """Replace the follower, and check that each payment is paid once while it leads."""
        self.follow("operate/members.md", "Replace a node from its snapshot", self.follower)
        assert any(self.follower.directory.glob("index/inher*")), "the index was rebuilt"
        self.lead("node2")
        self.ledger.check_kept(self.follower, self.ledger.acknowledged)
        self.ledger.check_retries(self.follower)


@pytest.fixture
def cluster(tmp_path):
    require_program("jq")
    require_program("zstd")
    with closing(Site(tmp_path)) as site:
        yield Cluster(site)


def failure(step, *arguments, **options):
    with pytest.raises(CommandFailedError) as caught:
        step(*arguments, **options)
    return caught.value


def test_copies_of_followers_replace_a_voter_and_then_recover_the_cluster(cluster):
    ledger, follower, third = cluster.ledger, cluster.follower, cluster.third
    assert "failed to get lock" in failure(cluster.pack, follower, omitting="systemctl").text
    assert [] == list(cluster.site.base.glob("*.tar.zst*"))

    of_third, of_follower = cluster.pack(third), cluster.pack(follower)
    assert 0o600 == of_follower.stat().st_mode & 0o777
    cluster.pay()
    cluster.lose(follower)
    cluster.unpack(of_follower, follower)
    assert (follower.directory / "identity.key").exists()
    assert "PRIVATE KEY" in (follower.directory / "tls.pem").read_text()
    cluster.adopt()

    cluster.lose_everything()
    cluster.unpack(of_follower, follower)
    refusal = failure(cluster.recover, follower)
    assert (ExitCode.REFUSED, True) == (refusal.code, "is not a member" in refusal.text)

    cluster.unpack(of_third, third)
    assert set() < ledger.in_directory(third.directory) < ledger.in_copies(cluster.site)
    cluster.recover(third)


@pytest.mark.thorough
def test_one_copy_of_a_standby_replaces_a_voter_and_then_recovers_the_cluster(cluster):
    standby = cluster.operator.add_standby()
    with cluster.ledger.traffic(cluster.leader):
        copy = cluster.pack(standby)
    cluster.lose(cluster.follower)
    cluster.unpack(copy, cluster.follower)
    cluster.adopt()
    advice = "it votes after its deferred verification, or once the old standby is removed"
    assert advice in cluster.site.output

    cluster.lose_everything()
    cluster.unpack(copy, standby)
    cluster.recover(standby)


@pytest.mark.thorough
def test_a_truncated_or_damaged_file_creates_no_data_directory(cluster):
    follower = cluster.follower
    previous, newest = cluster.pack(follower), cluster.pack(follower)
    cluster.lose_everything()
    whole = newest.read_bytes()
    middle = len(whole) // 2
    flipped = whole[:middle] + bytes([whole[middle] ^ 0xFF]) + whole[middle + 1 :]
    for content in (b"", whole[:middle], whole[:-1], flipped):
        newest.write_bytes(content)
        assert 2 == failure(cluster.unpack, newest, follower).code
        assert 1 == failure(cluster.site.shell, script(BACKUPS, "Pack a node")[-1]).code
        assert not follower.directory.exists()
        shutil.rmtree(f"{follower.directory}.partial")

    cluster.unpack(previous, follower)
    chain = follower.directory / "chain/data.mdb"
    os.truncate(chain, chain.stat().st_size // 4)
    assert ExitCode.CORRUPT == failure(cluster.recover, follower).code
    cluster.lose(follower)
    cluster.unpack(previous, follower)
    cluster.recover(follower)


@pytest.mark.thorough
def test_directories_that_start_before_their_recovery(cluster):
    ledger, follower, third = cluster.ledger, cluster.follower, cluster.third
    copies = {one: cluster.pack(one) for one in (follower, third)}

    def start_unpacked(*machines):
        for machine in machines:
            cluster.unpack(copies[machine], machine)
        cluster.operator.start(machines)

    ledger.must_pay(follower, "after-the-packing")
    cluster.lose_everything()
    start_unpacked(follower)
    assert not ledger.pay(follower)
    start_unpacked(third)
    block_until(lambda: all("this node lacks" in (one.alarm("PENDING") or "") for one in copies))
    assert not ledger.pay(third)

    cluster.lose(*copies)
    volume = cluster.site.repository.parent
    unmounted = volume.rename(volume.with_name("unmounted"))
    start_unpacked(*copies)
    block_until(lambda: all(machine.alarm("PENDING") for machine in copies))
    assert not ledger.pay(follower)

    cluster.lose(*copies)
    unmounted.rename(volume)
    cluster.unpack(copies[follower], follower)
    cluster.recover(follower)
