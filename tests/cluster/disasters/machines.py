"""Real nodes on the loopback, and an operator's shell that runs the commands of the manual.

Each address of the manual, such as 10.0.1.1, is a machine with its own directory and free ports.
`Site.follow` runs a page's commands as printed. It emulates only `scp`, `ssh`, `systemctl` and
`runuser`, and replaces the addresses, ports and paths.
"""

import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import psycopg
from psycopg.conninfo import make_conninfo

from bitnexus.cluster.bench.stage import parse_metrics
from bitnexus.cluster.local.directory import free_ports
from tests.support.manual import examples
from tests.support.node_process import NodeProcess, configure

DEADLINE_S = 120
_ADDRESS = r"10\.0\.[01]\.\d"
_SETTINGS = {
    "backup_interval_s": 1,
    "heartbeat_ms": 200,
    "election_timeout_min_ms": 1_200,
    "election_timeout_max_ms": 2_400,
}


class ViolationError(AssertionError):
    """The product broke a rule of recoveries."""


class CommandFailedError(Exception):
    def __init__(self, command, done):
        super().__init__(f"`{command}` exited with {done.returncode}: {done.stderr}")
        self.code, self.text = done.returncode, done.stderr


def script(page, heading):
    """Return the shell blocks between a heading of the manual and the next heading."""
    return [one.replace("\\\n", "") for one in examples(page, "sh", heading)]


class Machine(NodeProcess):
    """A machine with one data directory, which may run a node."""

    def __init__(self, site, directory, ports):
        super().__init__(directory)
        self.site, self.desk = site, site.desk
        self.peer_port, self.http_port = ports
        self.url = f"https://127.0.0.1:{self.http_port}"

    def configure(self, **settings):
        configure(self.directory, **settings)

    def install(self, source):
        shutil.copytree(source, self.directory)
        self.configure(**_SETTINGS)

    def start(self):
        self.env = self.site.env
        super().start()

    def snapshot(self, target):
        """Copy the directory at one instant, while the node runs."""
        shutil.rmtree(target, ignore_errors=True)
        self.signal(signal.SIGSTOP)
        try:
            shutil.copytree(self.directory, target)
        finally:
            self.signal(signal.SIGCONT)

    def request(self, path, body=None, *, token=None):
        """Return the response, or None if the node cannot be reached."""
        desk = self.desk
        token = token or (desk / "administrator.token").read_text().strip()
        headers = {"authorization": f"Bearer {token}"}
        if pin := self.site.env.get("BITNEXUS_INCARNATION"):
            headers["bitnexus-incarnation"] = pin
        client = self.site.client((desk / "ca.crt").read_text())
        with suppress(httpx.TransportError):
            method = "POST" if body else "GET"
            return client.request(method, self.url + path, json=body, headers=headers)

    def alarm(self, code):
        """Return the node's alarm with that code, or None."""
        response = self.request("/api/v1/cluster")
        alarms = response.json().get("alarms", ()) if response else ()
        return next((alarm for alarm in alarms if alarm.startswith(code)), None)

    def metric(self, name):
        response = self.request("/metrics")
        return parse_metrics(response.text).get(name, -1) if response else -1


class Site:
    """The machines, the copies and the operator's shell of one ledger."""

    def __init__(self, base, *, server=None, python_path=None):
        """`server` is the DSN of a PostgreSQL. `python_path` has another copy of the product."""
        self.base, self.server = base, server
        self.desk = base / "ledger"
        """The cluster directory."""
        self.cwd, self.machines, self.trace, self.output = base, {}, [], ""
        self.repository = self.dsn = None
        self.interfere = self.type
        """Runs each line of the manual. A mistake replaces it."""
        self.needs_recovery_key = self.is_repository_new = False
        self.resources = ExitStack()
        self._ports, self._copies = [], 0
        self._clients = {}
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(("BITNEXUS_", "AWS_"))}
        self.env["PATH"] = f"{Path(sys.executable).parent}:{self.env['PATH']}"
        if python_path is not None:
            self.env["PYTHONPATH"] = str(python_path)
        (base / "volume").mkdir()
        self.new_repository()
        self.new_database()

    def close(self):
        for machine in self.machines.values():
            machine.kill()
            if sys.exception():  # the generator also runs without pytest's capturing
                machine.close()
        self.resources.close()

    def client(self, authority):
        """Return a client that trusts a CA. A new client costs more than its request."""
        if authority not in self._clients:
            trust = ssl.create_default_context(cadata=authority)
            client = httpx.Client(verify=trust, trust_env=False, timeout=DEADLINE_S)
            self._clients[authority] = self.resources.enter_context(client)
        return self._clients[authority]

    def machine(self, address):
        if address not in self.machines:
            self._ports += free_ports("127.0.0.1", 2, taken=self._ports)
            directory = self.base / address.replace(".", "-")
            self.machines[address] = Machine(self, directory, self._ports[-2:])
        return self.machines[address]

    def new_repository(self):
        self._copies += 1
        self.repository = self.base / "volume" / f"repository-{self._copies}"

    def new_database(self):
        if self.server is not None:
            name = f"ledger_{os.urandom(6).hex()}"
            with psycopg.connect(self.server, autocommit=True) as connection:
                connection.execute(f"CREATE DATABASE {name}")
            self.dsn = self.env["DSN"] = make_conninfo(self.server, dbname=name)

    @property
    def copies(self):
        """The settings of the current repository and database."""
        database = {"postgres_dsn": self.dsn} if self.dsn else {}
        return {"backup_repository": str(self.repository), **database}

    def follow(self, page, heading, *, on=None, blocks=slice(None)):
        """Run the commands under a heading, line by line. `on` is the machine that they run on."""
        self.trace.append(f"# {page}: {heading}")
        return [
            self.interfere(line.strip(), on)
            for block in script(page, heading)[blocks]
            for line in block.strip().splitlines()
        ]

    def type(self, line, on=None):
        """Run one command of the manual."""
        if found := re.fullmatch(rf"scp -rp (\S+) root@({_ADDRESS}): && (.*)", line):
            self.machine(found[2]).install(self.cwd / found[1])
            return self.shell(found[3])
        if found := re.fullmatch(rf"ssh root@({_ADDRESS}) sh \S+/install-service.sh", line):
            line, on = "systemctl start bitnexus", self.machine(found[1])
        if line == "systemctl stop bitnexus":
            return on.stop()
        if line == "systemctl start bitnexus":
            on.start()
            return on.wait_listening()
        return self.shell(self.localize(line, on))

    def localize(self, line, on=None):
        """Replace the manual's machines, ports and paths with those of this site."""

        def node_options(found):
            machine = self.machine(found[1])
            return (
                f"--node 127.0.0.1 --peer-port {machine.peer_port} --http-port {machine.http_port}"
            )

        if found := re.fullmatch(rf"(.* --copy-to) root@({_ADDRESS}):(\S+)", line):
            line, on = f"{found[1]} {found[3]}", self.machine(found[2])
        if on is not None:
            line = re.sub(r"/var/lib/bitnexus/node|\bnode1\b", str(on.directory), line)
        if not self.dsn and line.startswith("bitnexus cluster restore"):
            line = line.replace('--postgres "$DSN"', "--ignore-postgres")
        if self.is_repository_new and "node recover " in line:
            line += " --ignore-repository"
        if self.needs_recovery_key and re.search("node recover .* --from-backup", line):
            line += f" --recovery-key {self.base}/recovery.key"
        line = re.sub(rf"--node ({_ADDRESS})", node_options, line)
        line = re.sub(rf"https://({_ADDRESS}):8001", lambda at: self.machine(at[1]).url, line)
        line = re.sub(r"s3://acme-backups/ledger(-2)?", str(self.repository), line)
        return line.removeprefix("runuser -u bitnexus -- ")

    def shell(self, command):
        """Run a command, and keep its variables and directory for the next command."""
        self.trace.append(f"$ {command}")
        state = self.base / "shell-state"
        done = subprocess.run(
            ["bash", "-ec", f"{command}\nenv -0 > {state}"],
            cwd=self.cwd,
            env=self.env,
            capture_output=True,
            text=True,
            check=False,
            timeout=2 * DEADLINE_S,
        )
        self.trace += done.stderr.splitlines()
        self.output += done.stdout
        if done.returncode:
            raise CommandFailedError(command, done)
        self.env = dict(one.split("=", 1) for one in state.read_text().split("\0") if one)
        self.cwd = Path(self.env["PWD"])
        return done
