"""An operator who follows the manual, and the advice of each alarm and refusal."""

import json
import re
import shutil
from functools import partial
from uuid import UUID

from tests.cluster.disasters.machines import CommandFailedError, ViolationError, script
from tests.support.waiting import block_until

BACKUPS = "operate/backups.md"
RESTORING = "operate/restoring.md"
FORCED = "operate/forced-recovery.md"
RECOVERED = "10.0.1.1"
"""The address of the recovered node in the manual."""


class Operator:
    def __init__(self, site, ledger):
        self.site, self.ledger = site, ledger
        self.abandoned = []
        """The directories with the branches of forks, which must be reconciled."""

    def create(self, count):
        """Create and start a cluster in the first site, and return its voters."""
        site = self.site
        voters = [site.machine(f"10.0.0.{number + 1}") for number in range(count)]
        site.shell(
            f"bitnexus cluster new ledger --nodes {','.join(['127.0.0.1'] * count)}"
            f" --peer-port {','.join(str(one.peer_port) for one in voters)}"
            f" --http-port {','.join(str(one.http_port) for one in voters)}"
            f" --backup-repository {site.repository}" + (' --postgres "$DSN"' if site.dsn else "")
        )
        for number, voter in enumerate(voters, 1):
            voter.install(site.desk / f"node{number}")
            (site.desk / f"node{number}/identity.key.unused").unlink()
        site.shell("mv ledger/recovery.key . && cd ledger && . ./client.sh")
        self.start(voters)
        return voters

    def start(self, machines):
        for machine in machines:
            machine.start()
        for machine in machines:
            machine.wait_listening()

    def add_standby(self):
        self.site.follow(BACKUPS, "Add the standby")
        return self.site.machine(RECOVERED)

    def take_over(self, machine):
        """Recover a node from its own directory, and start it. Follow the advice of refusals."""
        self.site.machines[RECOVERED] = machine
        steps = partial(self.site.follow, RESTORING, "From a standby", on=machine)
        for _ in range(4):
            try:
                return steps()
            except CommandFailedError as refusal:
                steps = self._remedy(machine, refusal) or steps
        raise ViolationError("the advice of the refusals does not lead to a recovery")

    def _remedy(self, machine, refusal):
        """Prepare the next attempt. Return its steps if they differ from the last attempt's."""
        site, text = self.site, refusal.text.splitlines()[-1]
        if "start it normally" in text:
            return lambda: self.start([machine])
        if "recover with --from-backup" in text:
            return lambda: self._keep_lost_blocks(machine)
        if "Recover from the database" in text:
            site.new_repository()
            site.follow(FORCED, "Recover from PostgreSQL")
            machine.configure(**site.copies)
            return lambda: self._keep_lost_blocks(machine)
        if "history has forked" in text:
            self._set_aside_copies()
        elif "set backup_repository in node.toml to a new location" in text:
            site.new_repository()
        elif "If the repository is new" in text and not site.is_repository_new:
            site.is_repository_new = True
        elif refusal.code == 14 and re.search("connection|copy has .* with 0 transactions,", text):
            site.new_database()
        else:
            raise refusal
        machine.configure(**site.copies)
        return None

    def _keep_lost_blocks(self, machine):
        if (aside := machine.directory / "chain.rolled-back").exists():  # an earlier attempt
            aside.rename(machine.directory / "chain")
        self.site.follow(FORCED, "Keep the lost blocks", on=machine)
        self.start([machine])

    def lose_cluster_directory(self):
        self.site.shell(f"cd {self.site.base} && mv ledger lost-ledger")

    def restore_backup(self):
        """Restore the repository, and return the new machine and the restore's warnings."""
        done, *_ = self.site.follow(RESTORING, "From a backup")
        return self.site.machine(RECOVERED), done.stderr

    def end_rollback(self, voters):
        """Follow the alarm ROLLEDBACK. Return the voters that run afterwards."""
        for voter in voters:
            voter.stop()
        plans = {voter: self._plan(voter) for voter in voters}
        if any("history has forked" in plan for plan in plans.values()):
            self._set_aside_copies()
            for voter in voters:
                voter.configure(**self.site.copies)
                (voter.directory / "alarms/ROLLEDBACK").unlink(missing_ok=True)
            self.start(voters)
            return voters
        chosen = min(voters, key=lambda voter: "differs" in plans[voter])
        self.take_over(chosen)
        return [chosen]

    def _plan(self, machine):
        command = f"bitnexus node recover --unsafe --data-dir {machine.directory} || true"
        lines = self.site.shell(command).stderr.splitlines()
        return "\n".join(line for line in lines if "although it reported" not in line)

    def replace_copies(self, voters):
        """Follow the alarm BACKUP about another branch."""
        self.site.new_repository()
        self.site.new_database()
        for voter in voters:
            voter.stop()
            voter.configure(**self.site.copies)
        self.start(voters)

    def _set_aside_copies(self):
        """Restore each copy into a directory that never runs, and choose new locations."""
        site, node = self.site, "--name old --peer 127.0.0.1:7009 --http 127.0.0.1:8009"
        restores = [f"node init --from-backup {site.repository}"]
        restores += ['checkpoint restore --postgres "$DSN"'] if site.dsn else []
        for restore in restores:
            self.abandoned.append(directory := site.base / f"abandoned-{len(self.abandoned)}")
            site.shell(f"bitnexus {restore} {node} --data-dir {directory}")
        site.new_repository()
        site.new_database()

    def rescue(self, machine, path):
        """Copy a deleted chain from the running node, and rebuild the node's directory."""
        rescued = shutil.copyfile(path, self.site.base / "rescued.mdb")
        machine.stop()
        shutil.rmtree(machine.directory, ignore_errors=True)
        machine.install(self.site.desk / "node1")
        (machine.directory / "chain").mkdir()
        rescued.rename(machine.directory / "chain/data.mdb")
        self.start([machine])

    def connect(self, machine):
        """Pin the clients, and record the payments of abandoned branches again."""
        site = self.site
        if site.machines.get(RECOVERED) is machine:
            block_until(lambda: machine.request("/readyz").is_success)
            site.follow(RESTORING, "Connect")
            pin = site.env["BITNEXUS_INCARNATION"]
            if not re.fullmatch("[0-9a-f]{64}", pin):
                raise ViolationError("the manual's commands did not pin the clients")
            is_recovered = pin != machine.request("/api/v1/cluster").json()["cluster_id"]
            if is_recovered and not re.search(f"(?m)^Done: .*{pin}", site.output):
                raise ViolationError(f"no command has printed the incarnation {pin}")
        for directory in self.abandoned:
            (work := directory.with_suffix(".work")).mkdir()
            (reconcile,) = script(FORCED, "Reconcile the abandoned history")
            site.shell(f"(cd {work}; ABANDONED={directory} NODE={machine.url}\n{reconcile})")
            for line in (work / "only-abandoned.jsonl").read_text().splitlines():
                self.ledger.must_pay(machine, self.ledger.sent[UUID(json.loads(line)["id"]).bytes])

    def restore_tokens(self, *, creates):
        """Distribute the access file. Return the shop's token."""
        self.site.follow(RESTORING, "Restore the tokens", blocks=slice(0 if creates else 1, None))
        text = (self.site.desk / "shop.token").read_text()
        return text.strip() if creates else re.search(r"bnx_\S+", text)[0]

    def add_members(self):
        self.site.follow(RESTORING, "Add members")
        members = json.loads(self.site.shell("bitnexus member list --json").stdout)["members"]
        if len([one for one in members if one["role"] != "learner"]) != 3:
            raise ViolationError(f"the cluster does not have three voters: {members}")

    def check_books(self, machine):
        """Verify the chain and its backup. Both reports must show the recovery."""
        chain, backup = self.site.follow(RESTORING, "Check the books", on=machine)
        for done in (chain, backup):
            if not re.search("(?m)^BREAK AT BLOCK", done.stdout):
                raise ViolationError(f"`verify` does not report the recovery: {done.stdout}")
