"""An operator's shells on three servers and a desktop, with imitations of ssh and systemd."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.cluster.hosts import NAMES, Hosts

TODAY = Path(sys.executable).parents[1]
SUBMIT = (
    """bitnexus submit --user alice --kind deposit --payload '{"amount": "1.00"}' --timeout 60"""
)
ADDRESSES = ("10.77.0.1", "10.77.0.2", "10.77.0.3")
ENTER = """
disk=$1
for place in etc usr/local/bin var/lib; do mount --bind "$disk/$place" "/$place" || exit; done
case {python} in /opt/*) # the interpreter must stay visible
    mkdir -p "$disk/../..{python}" && mount --bind {python} "$disk/../..{python}" || exit
esac
mount --rbind "$disk/../../opt" /opt || exit
cd "$disk/root" || exit
shift
exec env -i HOME="$disk/root" PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@"
"""
SSH = """#!/bin/sh
[ "$1" != -t ] || shift
machine=${1#*@}
shift
exec {base}/machines/$machine sh -c "$*"
"""
SCP = """#!/bin/sh
copy=cp
while [ "${1#-}" != "$1" ]; do
    case $1 in -rp) copy='cp -rp' ;; -o) shift ;; esac
    shift
done
place() {
    case $1 in
        *:/*) name=${1#*@}; echo "{base}/disks/${name%%:*}${1#*:}" ;;
        *:*) name=${1#*@}; echo "{base}/disks/${name%%:*}/root/${1#*:}" ;;
        *) echo "$1" ;;
    esac
}
exec $copy "$(place "$1")" "$(place "$2")"
"""
SYSTEMCTL = """#!/bin/sh
# The node runs until it is stopped; its user may read a Python in root's home.
node=/var/lib/bitnexus.pid
stop() {
    [ ! -e $node ] || ! kill "$(cat $node)" 2> /dev/null || tail --pid="$(cat $node)" -f /dev/null
}
start() {
    command=$(sed -n s/^ExecStart=//p /etc/systemd/system/bitnexus.service)
    chown -R bitnexus: /var/lib/bitnexus
    [ ! -e /etc/bitnexus/backup.env ] || { set -a; . /etc/bitnexus/backup.env; set +a; }
    setsid setpriv --reuid=bitnexus --regid=bitnexus --clear-groups \\
        --inh-caps=+dac_read_search --ambient-caps=+dac_read_search \\
        $command < /dev/null >> /var/lib/journal 2>&1 &
    echo $! > $node
}
case $1 in
    stop | disable) stop ;;
    enable | restart) stop; start ;;
esac
"""


@dataclass
class Step:
    title: str
    commands: int = 0
    took_s: float = 0.0


class Machines:
    """Three server machines and the operator's machine, which is the host `client0`."""

    def __init__(self, stack, base, installed):
        """`installed` lists the environments in /opt. The first provides `bitnexus`."""
        self.base = base
        self.steps = []
        self.hosts = Hosts(stack, base)
        stack.callback(self.end_processes)
        for name in ("disks", "machines", "bin", "home", "opt"):
            (base / name).mkdir()
        for name, environment in installed.items():
            (base / "opt" / name).symlink_to(environment)
        self.program = f"/opt/{next(iter(installed))}/bin/bitnexus"
        (base / "enter").write_text(ENTER.replace("{python}", sys.base_prefix))
        for name, text in (("ssh", SSH), ("scp", SCP)):
            write_program(base / "bin" / name, text.replace("{base}", str(base)))
        for name in NAMES:
            self.make_fresh(name)

    def make_fresh(self, name):
        """Give a machine an empty disk, as a new one has."""
        self.end_processes(name)
        address = self.hosts.addresses[name]
        disk = self.base / "disks" / address
        subprocess.run(["rm", "-rf", disk], check=True)
        for place in ("root", "usr/local/bin", "var/lib"):
            (disk / place).mkdir(parents=True)
        subprocess.run(["cp", "-a", "/etc", disk], check=True)
        (disk / "etc/systemd/system").mkdir(parents=True, exist_ok=True)
        write_program(disk / "usr/local/bin/systemctl", SYSTEMCTL)
        (disk / "usr/local/bin/bitnexus").symlink_to(self.program)
        enter = f"ip netns exec {self.hosts.places[name]} sh {self.base}/enter {disk}"
        write_program(self.base / "machines" / address, f'#!/bin/sh\nexec {enter} "$@"\n')

    def end_processes(self, *names):
        """Kill all processes on the named machines, or on all machines."""
        for name in names or self.hosts.places:
            place = self.hosts.places[name]
            found = subprocess.run(
                ["ip", "netns", "pids", place], capture_output=True, text=True, check=False
            )
            for process in found.stdout.split():
                with suppress(ProcessLookupError):  # it exited with the previous process
                    os.kill(int(process), signal.SIGKILL)

    @contextmanager
    def step(self, title):
        """Count and time the commands in the `with` block as one row of the table."""
        say(f"\n{title}")
        self.steps.append(Step(title))
        started_s = time.monotonic()
        yield
        self.steps[-1].took_s = time.monotonic() - started_s

    def table(self):
        rows = (f"| {one.title} | {one.commands} | {one.took_s:.0f} s |" for one in self.steps)
        return "\n".join(("| step | commands | time |", "|---|---|---|", *rows))


class Terminal:
    """A persistent shell on a server or on the operator's machine."""

    def __init__(self, stack, machines, where=None):
        self.machines = machines
        self.where = where
        command = [*machines.hosts.prefix("client0"), "sh"]
        if where is not None:
            command = [machines.base / "machines" / where, "sh"]
        path = f"{machines.base}/bin:{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
        self.process = stack.enter_context(
            subprocess.Popen(
                command,
                cwd=machines.base / "home",
                env={"PATH": path, "HOME": str(machines.base / "home")},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        )
        stack.callback(self.process.kill)

    def type(self, command):
        """Run an operator's command, assert that it succeeds, and return its output."""
        self.machines.steps[-1].commands += 1
        say(f"    {self.where or ''}$ {command}")
        return self.ask(command)

    def ask(self, command):
        """Run a command like `type`, without printing or counting it."""
        self.process.stdin.write(f"{{ {command}\n}} < /dev/null; code=$?; echo; echo =$code=\n")
        self.process.stdin.flush()
        lines = []
        for line in self.process.stdout:
            if line.startswith("=") and line.endswith("=\n"):
                assert "=0=\n" == line, "".join(lines)
                return "".join(lines).strip()
            lines.append(line)
        raise AssertionError("".join(lines))


def write_program(file, text):
    file.write_text(text)
    file.chmod(0o755)


def say(text):
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def begin(machines, desk, name, options=""):
    """Run the seven commands that set up a cluster, and the command that configures clients."""
    with machines.step("three secured nodes from nothing"):
        desk.type(f"bitnexus cluster new {name} --nodes {','.join(ADDRESSES)} {options}")
        for number, address in enumerate(ADDRESSES, 1):
            copy = f"{name}/node{number}"
            desk.type(f"scp -rp {copy} root@{address}: && rm {copy}/identity.key.unused")
            desk.type(f"ssh root@{address} sh node{number}/install-service.sh")
    assert 7 == machines.steps[-1].commands
    with machines.step("the first transaction, over TLS"):
        desk.type(f"cd {name} && . ./client.sh")
        desk.type(SUBMIT)
        assert '{"amount":"1.00"}' in desk.type("bitnexus transactions alice")


@contextmanager
def load(machines, desk):
    """Record and read continuously, allowing no failure. Yields a list for the recorded ids."""
    lines = desk.ask("env").splitlines()
    env = dict(line.split("=", 1) for line in lines if line.startswith(("BITNEXUS", "SSL")))
    program = Path(__file__).with_name("run_recorder.py")
    recorded = []
    with subprocess.Popen(
        [*machines.hosts.prefix("client0"), sys.executable, program],
        env=env,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as client:
        try:
            yield recorded
            told = json.loads(client.communicate()[0])
        finally:
            client.kill()
    recorded += told.pop("recorded")
    say(f"\n{len(recorded)} recorded under this load, {told}")
    assert [] == told["failures"]
    assert recorded


def check(desk, recorded):
    """Assert that every chain verifies and has each acknowledged transaction once."""
    desk.ask("bitnexus verify")
    desk.ask(f"bitnexus export --node https://{ADDRESSES[0]}:8001 --output all.jsonl")
    lines = desk.ask("cat all.jsonl && rm all.jsonl*").splitlines()
    ids = [json.loads(line)["id"] for line in lines]
    assert len(ids) == len(set(ids))
    assert set(recorded) <= set(ids)
