"""Draws a history, a disaster and a procedure of the manual, and runs them with real commands.

It checks that no payment that a readable copy held is discarded, that no id is paid twice, that a
ledger without a loss does not halt, and that the advice of each alarm ends its halt. A seed
determines the scenario, but not the timing of the processes.

Usage: `python -m tests.cluster.disasters.generator --seeds FIRST:END`.
"""

import argparse
import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

from bitnexus.cluster.local.postgres import EmbeddedPostgres
from bitnexus.node.recovery.repository.repository import open_repository, segment_name
from tests.cluster.disasters import adoptions
from tests.cluster.disasters.ledger import Ledger
from tests.cluster.disasters.machines import CommandFailedError, Site, ViolationError, script
from tests.cluster.disasters.mistakes import MISTAKES, Mistake
from tests.cluster.disasters.procedures import RECOVERED, RESTORING, Operator
from tests.support.waiting import block_until

TWISTS = {
    "standby": (None, "database lost"),
    "snapshot": (None, "database lost"),
    "backup": (None, "reboot", "repository fails"),
    "rollback": (None, "late mount", "late mount with payments", "alarm not saved"),
    "clone": ("idle", "paying"),
    "deletion": (None,),
}
"""The disasters and their variants. The first three lose the site, and name the procedure."""
_STAYS = re.compile("halted_node_keeps_running|chain_deleted")


@dataclass(frozen=True)
class Scenario:
    disaster: str
    twist: str | None = None
    voters: int = 1
    has_postgres: bool = False
    history: tuple[str, ...] = ("snapshot", "pay", "back_up")
    """The names of methods of `Run`."""
    has_traffic: bool = False
    adds_members: bool = False
    checks_books: bool = False
    mistake: str | None = None


def draw(seed):
    random = Random(seed)
    disaster = random.choice([*TWISTS, "rollback"])
    twist = random.choice(TWISTS[disaster])
    history = random.choices(["pay", "elect", "back_up"], [3, 2, 1], k=random.randint(2, 5))
    history.insert(random.randrange(len(history)), "snapshot")
    if seed % 8 == 7:
        twist = adoptions.TWISTS[seed // 8 % len(adoptions.TWISTS)]
        return Scenario("adoption", twist, 1 if "standby" in twist else 3, history=tuple(history))
    has_postgres = random.random() < 0.5 and "late mount" not in (twist or "")
    if seed % 4 == 1:
        mistake = list(MISTAKES)[seed // 4 % len(MISTAKES)]
        source = random.choice(["standby", "snapshot", "backup"])
        voters = 3 if source == "snapshot" or "second" in mistake else random.choice([1, 3])
        has_postgres |= "slow copy" in mistake
        events, has_traffic = (*history, "pay", "back_up"), random.random() < 0.5
        return Scenario(source, None, voters, has_postgres, events, has_traffic, mistake=mistake)
    return Scenario(
        disaster=disaster,
        twist=twist,
        voters=1 if disaster in {"clone", "deletion"} else random.choice([1, 3, 3]),
        has_postgres=has_postgres or twist == "database lost",
        history=tuple(history),
        has_traffic=random.random() < 0.5,
        adds_members=random.random() < 0.2,
    )


def run(scenario, base, *, server=None, python_path=None):
    """Run a scenario in an empty directory. An exception has the operator's commands as a note."""
    server = server if scenario.has_postgres else None
    with closing(Site(base, server=server, python_path=python_path)) as site:
        try:
            Run(scenario, site).play()
        except (AssertionError, CommandFailedError) as error:
            error.add_note("\n".join([str(scenario), *site.trace, f"The logs are in {base}"]))
            raise


class Run:
    """One scenario. A disaster returns the payments that readable copies held when it struck."""

    def __init__(self, scenario, site):
        self.scenario, self.site, self.ledger = scenario, site, Ledger()
        self.operator = Operator(site, self.ledger)
        self.voters = self.operator.create(scenario.voters)
        self.standby = self.token = None

    def play(self):
        scenario, ledger = self.scenario, self.ledger
        ledger.open_accounts(self.voters[0])
        if scenario.disaster == "standby":
            self.standby = self.operator.add_standby()
        for event in ("pay", "back_up", *scenario.history):
            self.site.trace.append(f"# {event}")
            getattr(self, event)()
        self.site.trace.append(f"# disaster: {scenario.disaster}")
        strike = getattr(self, f"strike_{scenario.disaster}")
        held = strike() if scenario.mistake is None else Mistake(self).strike(strike)
        node = self.voters[0]
        self.operator.connect(node)
        ledger.check_kept(node, held)
        if scenario.disaster in {"snapshot", "backup"} and node is self.site.machine(RECOVERED):
            self.token = self.operator.restore_tokens(creates=scenario.disaster == "backup")
        ledger.check_retries(node, self.token)
        self.back_up()
        if scenario.adds_members and "BITNEXUS_INCARNATION" in self.site.env:
            self.operator.add_members()
        if scenario.checks_books:
            self.operator.check_books(node)

    # The history

    def pay(self):
        for voter in (self.voters * 2)[:3]:
            self.ledger.must_pay(voter)

    def elect(self):
        if len(self.voters) == 1:
            self.voters[0].stop()
            self.operator.start(self.voters)
        else:
            self.site.shell("bitnexus transfer-leadership")

    def back_up(self, voter=None):
        self._wait_for("backup_index", voter or self.voters[0])
        if self.site.dsn is not None:
            self._wait_for("checkpointed_index", voter or self.voters[0])

    def snapshot(self):
        for voter in self.voters:
            self._wait_for("applied_index", voter)
            voter.snapshot(voter.directory.with_suffix(".snapshot"))

    def _wait_for(self, metric, machine):
        block_until(lambda: machine.metric(metric) >= self.ledger.last_index)

    # The disasters

    def strike_standby(self):
        held = self._lose_site()
        self.standby.stop()
        held |= self.ledger.in_directory(self.standby.directory)
        self.operator.start([self.standby])
        self.operator.take_over(self.standby)
        self.voters = [self.standby]
        return held

    def strike_switchover(self):
        standby = self.operator.add_standby()
        self.site.follow("operate/members.md", "Prepare the second site")
        with self.ledger.traffic(standby):
            self.site.follow("operate/members.md", "Switch over")
        for voter in self.voters:
            voter.stop()
        standby.stop()  # the other two nodes must be a majority
        self.voters = [self.site.machine("10.0.1.2")]
        return set(self.ledger.acknowledged)

    def strike_snapshot(self):
        create = script(RESTORING, "Restore the tokens")[0].replace("token issue", "token new")
        self.site.shell(create)  # the snapshot's access file lacks this token
        held, voter = self._lose_site(), self.voters[-1]
        held |= self._roll_back(voter)
        self.operator.take_over(voter)
        self.voters = [voter]
        return held

    def strike_backup(self):
        for _ in range(2):  # a restore is interrupted at the last segment but one
            self.pay()
            self.back_up()
        held = self._lose_site()
        self.operator.lose_cluster_directory()
        if self.scenario.twist is not None:
            self._interrupt_restore()
        node, warnings = self.operator.restore_backup()
        if self.scenario.twist is not None and "resuming" not in warnings:
            raise ViolationError("the interrupted restore discarded its work")
        self.voters = [node]
        return held

    def strike_rollback(self):
        twist, voters, volume = self.scenario.twist or "", self.voters, self.site.base / "volume"
        in_copies = self._lose_site()
        own = set().union(*map(self._roll_back, voters))
        for voter in voters if twist == "alarm not saved" else ():
            (voter.directory / "alarms").touch()
        if "late mount" in twist:
            volume.rename(volume.with_name("unmounted"))
        self.operator.start(voters)
        if "late mount" in twist:
            block_until(lambda: voters[0].request("/readyz").is_success)
            self.elect()
            own |= self._pay_more() if "payments" in twist else set()
            volume.with_name("unmounted").rename(volume)
        if in_copies <= own:
            self._continue_without_loss()
        else:
            self._end_halt(has_forked=not own <= in_copies)
        return in_copies | own

    strike_adoption = adoptions.strike

    def strike_clone(self):
        (voter,), clone = self.voters, self.site.machine("10.0.0.9")
        block_until(lambda: voter.request("/readyz").is_success)
        self.pay()
        self.back_up()
        voter.snapshot(clone.directory)
        clone.configure(http_port=clone.http_port, peer_bind=f"127.0.0.1:{clone.peer_port}")
        voter.signal(signal.SIGSTOP)  # production must not notice the clone before its payment
        self.operator.start([clone])
        if self.scenario.twist == "paying":
            self.ledger.must_pay(clone)
        else:
            self.ledger.last_index += 1  # the block of its election
        self._wait_for("backup_index", clone)
        clone.stop()
        voter.signal(signal.SIGCONT)
        held, has_paid = self.ledger.in_copies(self.site), self.ledger.pay(voter)
        if self.scenario.twist == "paying":
            self._end_halt(has_forked=has_paid)
        else:
            self._continue_without_loss()
        return held | self.ledger.acknowledged

    def strike_deletion(self):
        (voter,) = self.voters
        with self.ledger.traffic(voter):
            shutil.rmtree(voter.directory / "index", ignore_errors=True)
            shutil.rmtree(voter.directory, ignore_errors=True)

        def rescue_path():
            if not voter.is_running:
                raise ViolationError("the node closed the only copy of its deleted chain")
            return re.search(r"/proc/\d+/fd/\d+", voter.log.read_text())

        path = block_until(rescue_path)[0]
        for pid in voter.children():  # the index process fails now at the latest
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        block_until(lambda: rescue_path() and _STAYS.search(voter.log.read_text()))
        self.operator.rescue(voter, path)
        return set(self.ledger.acknowledged)

    def _lose_site(self):
        if "overdue hold" in (self.scenario.mistake or ""):
            self.ledger.place_hold(self.voters[0])
            self.back_up()
        with self.ledger.traffic(self.voters[0]) if self.scenario.has_traffic else nullcontext():
            for voter in self.voters:
                voter.kill()
        if self.scenario.twist == "database lost":
            self.site.dsn = None
            for machine in self.site.machines.values():
                for directory in (machine.directory, machine.directory.with_suffix(".snapshot")):
                    if (file := directory / "node.toml").exists():
                        file.write_text(file.read_text().replace("ledger_", "lost_"))
        return self.ledger.in_copies(self.site)

    def _roll_back(self, voter):
        shutil.rmtree(voter.directory)
        voter.directory.with_suffix(".snapshot").rename(voter.directory)
        (voter.directory / "chain-origin").unlink()  # a volume snapshot is no detectable copy
        return self.ledger.in_directory(voter.directory)

    def _pay_more(self):
        before = set(self.ledger.acknowledged)
        self.pay()
        return self.ledger.acknowledged - before

    def _continue_without_loss(self):
        """Require that the ledger keeps paying. Replace the copies if they have another branch."""
        node, errors = self.voters[0], max(0, self.voters[0].metric("backup_errors_total"))

        def has_compared():
            self.ledger.must_pay(node)
            is_failing = node.metric("backup_errors_total") > errors + 2
            return is_failing or node.metric("backup_index") >= first

        self.ledger.must_pay(node)
        first = self.ledger.last_index + 3
        block_until(has_compared)
        self.ledger.must_pay(node)
        self.operator.replace_copies(self.voters)

    def _end_halt(self, *, has_forked):
        """Wait for ROLLEDBACK, check its advice, and follow it."""
        voters = self.voters
        halted = block_until(lambda: [one for one in voters if one.alarm("ROLLEDBACK")])
        alarm = halted[0].alarm("ROLLEDBACK")
        if has_forked and "history has forked" not in alarm:
            raise ViolationError(f"the alarm advises discarding acknowledged payments: {alarm}")
        for voter in voters:
            if (blocker := voter.directory / "alarms").is_file():
                blocker.unlink()
            voter.stop()
        if not (halted[0].directory / "alarms/ROLLEDBACK").exists():
            raise ViolationError("a restart would forget the alarm ROLLEDBACK")
        self.voters = self.operator.end_rollback(voters)

    def _interrupt_restore(self):
        """Make one segment hang or fail while the restore runs."""
        site = self.site
        first = list(open_repository(str(site.repository)).starts())[1]
        segment = site.repository / segment_name(first)
        kept = segment.rename(site.base / "segment")
        command = site.localize(script(RESTORING, "From a backup")[0].strip())
        is_reboot = self.scenario.twist == "reboot"
        os.mkfifo(segment) if is_reboot else segment.symlink_to(segment)
        with subprocess.Popen(["bash", "-c", f"exec {command}"], cwd=site.cwd, env=site.env) as one:
            if is_reboot:
                block_until(lambda: any(site.base.glob("*.partial/resumable/*/chain")))
                one.terminate()
                # A writer releases the download, which then finds an empty segment.
                with segment.open("r+b", buffering=0):
                    one.wait()
        if one.returncode != (143 if is_reboot else 30):
            raise ViolationError(f"the interrupted restore exited with {one.returncode}")
        kept.replace(segment)


def main(arguments):
    """Run the seeds, and return 1 if any fails. The directory of a failed seed is kept."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", default="0:40", metavar="FIRST:END", help="END is excluded")
    seeds, failed = range(*map(int, parser.parse_args(arguments).seeds.split(":"))), []
    with tempfile.TemporaryDirectory() as directory, asyncio.Runner() as runner:
        postgres = EmbeddedPostgres(Path(directory, "postgres"), stop_timeout_s=0)
        try:
            server = runner.run(postgres.start())
            for seed in seeds:
                sys.stdout.write(f"seed {seed}: {draw(seed)}\n")
                sys.stdout.flush()
                base = Path(tempfile.mkdtemp(prefix=f"disaster-{seed}-"))
                try:
                    run(draw(seed), base, server=server)
                except AssertionError, CommandFailedError:
                    traceback.print_exc()
                    failed.append(seed)
                else:
                    shutil.rmtree(base)
        finally:
            runner.run(postgres.stop())
    sys.stdout.write(f"{len(seeds) - len(failed)} of {len(seeds)} seeds passed. Failed: {failed}\n")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
