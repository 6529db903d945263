"""The operator's mistakes during the recovery from a lost site, and the advice that corrects them.

A mistake interferes with the manual's commands as they are typed. Afterwards the operator follows
the alarms, which must leave exactly one site that accepts payments.
"""

import re
import threading
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

from tests.cluster.disasters.machines import CommandFailedError, ViolationError
from tests.cluster.disasters.procedures import RECOVERED
from tests.slow_database import slow_database
from tests.support.waiting import block_until

_PLAN, _RECOVERY = "node recover|cluster restore", "--yes|cluster restore"
_START = "systemctl start|install-service"
_STARTED, _PAID = "^started$", "^paid$"
MISTAKES = {
    "wrong credentials": {_PLAN: "use_stale_key"},
    "unmounted repository": {_PLAN: "unmount"},
    "empty mount point": {_PLAN: "leave_mount_point"},
    "old site pays before the plan": {_PLAN: "pay_elsewhere"},
    "old site pays before the recovery": {_RECOVERY: "pay_elsewhere"},
    "old site pays before the start": {_START: "pay_elsewhere"},
    "old site pays and is lost again": {_START: "pay_and_fail"},
    "old site elects before the start": {_START: "elect_elsewhere"},
    "old site returns after the start": {_STARTED: "start_others"},
    "old site returns after a payment": {_PAID: "start_others"},
    "second recovery starts first": {_RECOVERY: "recover_rival", _START: "pay_elsewhere"},
    "second recovery starts last": {_RECOVERY: "recover_rival", _PAID: "start_others"},
    "old site is ready only briefly": {_START: "elect_elsewhere", _STARTED: "fail_after_alarm"},
    "old site expires an overdue hold": {_START: "expire_and_fail", _PAID: "start_others"},
    "old site pays into a slow copy": {_START: "pay_into_slow_copy", _STARTED: "end_slowness"},
}
"""Each mistake's methods of `Mistake`, by the pattern of the step that they precede."""
_HALTS = ("ROLLEDBACK", "SUPERSEDED")
_BRANCH = "SPLITBRAIN: the copy"
_COMPARISONS = 8
"""The number of failed backup runs after which a node must have reacted to another branch."""


class Mistake:
    def __init__(self, run):
        self.run, self.site, self.ledger, self.operator = run, run.site, run.ledger, run.operator
        self.source = run.scenario.disaster
        self.events = dict(MISTAKES[run.scenario.mistake])
        self.others = run.voters[:-1] if self.source == "snapshot" else run.voters
        """The voters of the old site, or the node of the second recovery."""
        self.held, self.is_other_ready = set(), False
        self.outage, self.is_unreadable = ExitStack(), False

    def strike(self, disaster):
        """Run a disaster with this mistake. Return the payments that must survive."""
        self.site.interfere = self._type
        with self.outage:
            held = disaster()
        self._settle(self.run.voters[0])
        return held | self.held

    def _type(self, line, on):
        if re.search(_START, line):
            self._end_outage()
        self._reach(line)
        try:
            return self.site.type(line, on)
        except CommandFailedError as refusal:
            if "other members still respond" in refusal.text:
                self._abandon(self.others)
            elif refusal.code == 30 or "is not a backup: it does not exist" in refusal.text:
                self.outage.close()
            else:
                raise
        return self.site.type(line, on)

    def _reach(self, step):
        for pattern in [one for one in self.events if re.search(one, step)]:
            self.site.trace.append(f"# mistake: {self.events[pattern]}")
            getattr(self, self.events.pop(pattern))()

    def _end_outage(self):
        """Make the repository readable, as it is for the service, and check the recovered chain."""
        self.outage.close()
        if self.is_unreadable and (lost := self._lacked_by(self.site.machine(RECOVERED))):
            raise ViolationError(f"the recovery skipped an unreadable repository: {sorted(lost)}")

    def _lacked_by(self, node):
        return self.ledger.in_copies(self.site) - self.ledger.in_directory(node.directory)

    # The mistakes

    def use_stale_key(self):
        """Replace the repository with a bucket that rejects the shell's key."""
        self.is_unreadable = True
        self.site.env |= self.outage.enter_context(_rejecting_s3())
        self.outage.callback(self._locate, self.site.repository)
        self._locate("s3://bucket/ledger")

    def _locate(self, repository):
        self.site.repository = repository
        if self.source != "backup":
            self.site.machine(RECOVERED).configure(**self.site.copies)

    def unmount(self):
        volume, self.is_unreadable = self.site.base / "volume", True
        self.outage.callback(volume.rename(volume.with_name("unmounted")).replace, volume)

    def leave_mount_point(self):
        self.unmount()
        (self.site.base / "volume").mkdir()

    def recover_rival(self):
        self.others = self.others[:1]
        self.site.shell(
            f"bitnexus node recover --unsafe --yes --data-dir {self.others[0].directory}"
        )

    def start_others(self):
        for machine in self.others if self.source == "backup" else ():
            machine.desk = self.site.base / "lost-ledger"
        self.operator.start(self.others)

    def elect_elsewhere(self):
        self.start_others()
        other = self.others[0]
        block_until(lambda: other.request("/readyz").is_success)
        block_until(lambda: other.metric("backup_index") >= other.metric("applied_index"))
        self.is_other_ready = True

    def fail_after_alarm(self):
        self._require_halt(self.run.voters[0])
        self._fail_others()

    def expire_and_fail(self):
        self.start_others()
        other = self.others[0]
        block_until(lambda: self.ledger.has_hold_expired(other))
        self.ledger.last_index = other.metric("applied_index")
        self.run.back_up(other)
        self._fail_others()

    def pay_into_slow_copy(self):
        """Let only PostgreSQL receive a payment, and delay its responses to the recovered node."""
        for machine in self.others:
            machine.configure(backup_repository=str(self.site.base / "elsewhere"))
        self.pay_and_fail()
        for machine in self.others:
            machine.configure(**self.site.copies)
        dsn, self.responding = self.site.resources.enter_context(slow_database(self.site.dsn))
        self.site.machine(RECOVERED).configure(postgres_dsn=dsn)

    def end_slowness(self):
        self.start_others()  # a starting node requests the evidence before it listens
        self.responding.set()

    def pay_elsewhere(self):
        self.start_others()
        self.ledger.must_pay(self.others[0])
        self.run.back_up(self.others[0])
        self.held |= self.ledger.in_copies(self.site)

    def pay_and_fail(self):
        self.pay_elsewhere()
        self._fail_others()

    def _fail_others(self):
        for machine in self.others:
            machine.kill()

    # The alarms

    def _settle(self, node):
        """Require the alarms that are due, follow their advice, and count the sites that pay."""
        before = set(self.ledger.acknowledged)
        self._reach("started")
        if self._lacked_by(node) or self.is_other_ready:
            self._require_halt(node)
            self._follow_halt(node)
        else:
            self.ledger.must_pay(node)
            self._reach("paid")
            if self.others[0].is_running:
                self._require(
                    node, lambda: self._is_noticed(node), "both sites pay without an alarm"
                )
                self._abandon(self.others)
        self.ledger.must_pay(kept := self.run.voters[0])
        if self.ledger.pay(self.others[0] if kept is node else node):
            raise ViolationError("both sites pay after the operator has followed the alarms")
        self.held |= self.ledger.acknowledged - before
        if not self._continues_copies(kept):
            self.operator.replace_copies(self.run.voters)

    def _require_halt(self, node):
        cause = "sees the old site" if self.is_other_ready else "lacks payments"
        self._require(node, lambda: node.alarm(_HALTS), f"a recovery that {cause} pays")

    def _require(self, node, condition, violation):
        limit = node.metric("backup_errors_total") + _COMPARISONS
        block_until(lambda: condition() or node.metric("backup_errors_total") > limit)
        if not condition():
            raise ViolationError(violation)

    def _is_noticed(self, node):
        """Pay at the other site, like a client without a pin, and check for either alarm."""
        self.ledger.pay(self.others[0])
        return self._has_other_halted() or node.alarm(_BRANCH)

    def _has_other_halted(self):
        return any(machine.alarm(_HALTS) for machine in self.others)

    def _follow_halt(self, node):
        alarm, other = node.alarm(_HALTS), self.others[0]
        if self.ledger.pay(node):
            raise ViolationError(f"the node pays despite its alarm: {alarm}")
        node.stop()
        if other.is_running:
            block_until(lambda: self._has_other_halted() or self.ledger.pay(other))
            if self._has_other_halted():
                raise ViolationError(f"both sites have halted: {alarm}")
            return self._keep_others(node)
        if "delete alarms/ROLLEDBACK" in alarm:
            (node.directory / "alarms/ROLLEDBACK").unlink()
            self.operator.start([node])
            if not self._lacked_by(node):
                return None
            self._require_halt(node)  # the old site has copied its last payments in the meantime
            return self._follow_halt(node)
        if not (setting := re.search(r'add ignored_recoveries = \["(\w+)"\]', alarm)):
            raise ViolationError(f"no site pays, and the advice does not change that: {alarm}")
        node.configure(ignored_recoveries=[setting[1]])
        self.site.needs_recovery_key = self.source == "backup"
        return self.operator.take_over(node)

    def _keep_others(self, node):
        self._abandon([node])
        self.run.voters = self.others
        if self.source == "backup":
            self.site.shell("cd .. && mv ledger unused && mv lost-ledger ledger && cd ledger")
            for machine in self.others:
                machine.desk = self.site.desk

    def _abandon(self, machines):
        for machine in machines:
            machine.stop()
            self.operator.abandoned.append(machine.directory)

    def _continues_copies(self, node):
        """Return False if an alarm reports that the other site has written to a copy."""
        ends = ["backup_index", *["checkpointed_index"] * bool(self.site.dsn)]

        def has_failed():
            has_branch = "another branch" in (node.alarm("BACKUP") or "")
            return has_branch or node.alarm((_BRANCH, "PostgreSQL differs"))

        block_until(lambda: has_failed() or min(map(node.metric, ends)) >= self.ledger.last_index)
        return not has_failed()


class _Rejection(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(403)
        self.end_headers()
        self.wfile.write(b"<Error><Code>InvalidAccessKeyId</Code><Message>stale</Message></Error>")


@contextmanager
def _rejecting_s3():
    """Run a server that rejects every key, and yield the variables that select it."""
    with HTTPServer(("127.0.0.1", 0), _Rejection) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield {
                "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}",
                "AWS_ACCESS_KEY_ID": "stale",
                "AWS_SECRET_ACCESS_KEY": "stale",
            }
        finally:
            server.shutdown()
