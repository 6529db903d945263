"""Runs a release, and saves the files that it wrote and its responses in an archive.

    python -m tests.stored_data.record [BITNEXUS]

`BITNEXUS` is the command of the release. The default is the command on `PATH`. The release runs
under `faketime` in July 2024, so that the tests never find a block from the future.
"""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import chdir, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx
from psycopg.conninfo import conninfo_to_dict

from bitnexus.cluster.bench.stage import parse_metrics
from bitnexus.cluster.local.directory import free_ports
from bitnexus.cluster.local.postgres import EmbeddedPostgres
from tests.stored_data import requests
from tests.stored_data.archives import create_database, dump_database, pack, version_key
from tests.support.node_process import NodeProcess, configure
from tests.support.waiting import TIMEOUT_S, block_until

HOST = "127.0.0.77"
"""No test listens on this address, so a node that calls its former members reaches no server."""
WITH_SNAPSHOT = ("0.4.0", "0.12.0")
"""An account snapshot triples an archive's size, so add a release only if its format is new."""


class Release:
    """Runs the commands of one release in the current directory."""

    def __init__(self, program, server):
        self.program, self.server = program, server
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(("BITNEXUS_", "PG"))}
        self.env |= past_clock()
        self.version = self.run("--version").split()[1]
        self._ports = []

    def since(self, version):
        return version_key(self.version) >= version_key(version)

    def run(self, arguments):
        command = [self.program, *arguments.split()]
        return subprocess.check_output(command, env=self.env, text=True, timeout=TIMEOUT_S)

    def address(self):
        self._ports += free_ports(HOST, 1, taken=self._ports)
        return f"{HOST}:{self._ports[-1]}"

    def new_database(self):
        """Create the database that `dbname=...` names. Its socket's path stays out of node.toml."""
        dsn = create_database(self.server)
        parts = conninfo_to_dict(dsn)
        self.env |= {f"PG{key.upper()}": parts[key] for key in parts.keys() - {"dbname"}}
        return dsn, f"dbname={parts['dbname']}"

    @contextmanager
    def serving(self, directory):
        """Run a node, and yield an HTTP client for it. Commands use that node meanwhile."""
        url = "http://" + json.loads(Path(directory, "member.json").read_text())["http"]
        node = NodeProcess(directory, python=[self.program], program=["node", "run"], env=self.env)
        token = self.env.get("BITNEXUS_TOKEN", "none")
        headers = {"authorization": f"Bearer {token}"}
        with (
            node,
            httpx.Client(base_url=url, headers=headers, trust_env=False, timeout=TIMEOUT_S) as http,
        ):
            block_until(lambda: is_ready(http) or not node.is_running)
            self.env.setdefault("BITNEXUS_NODES", url)
            yield http
            if self.env["BITNEXUS_NODES"] == url:
                del self.env["BITNEXUS_NODES"]
        node.log.unlink()


def past_clock():
    """Return the variables with which a program's clock shows July 2024."""
    names = ["LD_PRELOAD", "FAKETIME"]
    command = ["faketime", "-m", "2024-07-01 12:00 UTC", "printenv", *names]
    values = subprocess.check_output(command, text=True).splitlines()
    return dict(zip(names, values, strict=True))


def is_ready(http):
    with suppress(httpx.TransportError):
        return http.get("/readyz").is_success


def wait_for_copies(release, http):
    last_index = http.get("/api/v1/ledger/blocks/latest").json()["index"]
    names = ["checkpointed_index"]
    if release.since("0.3.0"):
        names.append("backup_index")
    block_until(
        lambda: all(parse_metrics(http.get("/metrics").text)[name] >= last_index for name in names)
    )


def create_node(release, name, options=""):
    addresses = f"--peer {release.address()} --http {release.address()}"
    release.run(f"node init --data-dir {name} --name {name} {addresses} {options}")
    if "--join" not in options:
        release.run(f"node genesis {name}/member.json --cluster books --output {name}/genesis.json")


def set_copies(release, directory, dsn):
    configure(Path(directory), postgres_dsn=dsn)
    if release.since("0.3.0"):
        configure(Path(directory), backup_repository="../repository", backup_interval_s=1)


def save_json(name, value):
    Path(name).write_text(json.dumps(value, indent=1))


def record_ledger(release):
    """Write every kind of record and operation, and then every kind of copy and proof."""
    tokens = {}

    def add_token(command, name, options):
        tokens[name] = re.search(r"bnx_[\w-]+", release.run(f"token {command} {name} {options}"))[0]

    add_token("new", "clerk", "--may read --may record")
    rights = ["read", "record", "administer"]
    if release.since("0.3.0"):
        rights.append("transfer")
    if release.since("0.4.0"):
        rights += ["pay", "manage"]
    scope = " --all-accounts" if "--all-accounts" in release.run("token new --help") else ""
    add_token("new", "admin", " ".join(f"--may {right}" for right in rights) + scope)
    if release.since("0.2.0"):
        add_token("new", "scoped", "--may read --user alice")
        add_token("new", "removed", "--may read")
        release.run("token remove removed")
    release.env["BITNEXUS_TOKEN"] = tokens["admin"]
    has_clients = "--clients" in release.run("node init --help")
    options = f"--clients {release.address()}" if has_clients else ""
    create_node(release, "node", options)
    configure(Path("node"), access_file="../access.toml")  # relative, so that the tests can move it
    dsn, short_dsn = release.new_database()
    set_copies(release, "node", short_dsn)

    with release.serving("node") as http:
        writes = requests.send(http, requests.records())
        create_node(release, "learner", f"--join {http.base_url} --access access.toml")
        release.run("member add --file learner/member.json")
        release.run("member remove learner")
    with release.serving("node") as http:
        if release.since("0.3.0"):
            release.run("cluster upgrade")
            release.run("cluster recovery-key recovery.key")
            writes += requests.send(http, requests.payments())
            record_signed_transfer(release)
        if release.since("0.4.0"):
            writes += requests.send(http, requests.payment_rules(release))
        if release.version in WITH_SNAPSHOT:
            writes += requests.send(http, requests.wallets())
        if release.since("0.9.0"):
            add_token("issue", "issued", "--may read")
            add_token("issue", "revoked", "--may read")
            release.run("token revoke revoked")
        wait_for_copies(release, http)
        record_proofs(release)
        reads = requests.read(http, tokens)
    save_json("responses.json", {"tokens": tokens, "writes": writes, "reads": reads})
    dump_database(dsn, "postgres.sql")
    release.run("backup --data-dir node --output backup")
    for what in ("transactions", "blocks"):
        release.run(f"export --data-dir node --what {what} --output {what}.jsonl")
    del release.env["BITNEXUS_TOKEN"]


def record_signed_transfer(release):
    """Record one signed transfer, and prepare a second transfer without submitting it."""
    public_key = re.search("[0-9a-f]{64}", release.run("key new vault.pem"))[0]
    release.run(f"account open vault --currency EUR --floor none --keys {public_key}")
    pin = "--cluster-id " + json.loads(release.run("block 0 --json"))["hash"]
    named = "--id" if release.since("0.14.0") else "--key"
    release.run(f"transfer vault shop 3.00 EUR {named} signed --sign vault.pem {pin}")
    release.run(f"transfer vault shop 4.00 EUR {named} later --prepare prepared.json {pin}")


def record_proofs(release):
    Path("proofs").mkdir()
    period = "--from 2024-05-01 --to 2024-06-30"
    whole = "--whole-history" if release.since("0.13.0") else ""
    for since, command in (
        ("0.1.0", f"proof get {requests.uuid(1)} --out proofs/record.json"),
        ("0.2.0", "head get --out head.txt"),
        ("0.3.0", f"proof get {requests.PAYMENT} --out proofs/decision.json"),
        ("0.3.0", "balance ada --proof proofs/balance.json"),
        ("0.3.0", "statement ada --proof proofs/statement.json"),
        ("0.4.0", f"statement ada {period} {whole} --proof proofs/statement-by-date.json"),
        ("0.5.0", f"statement ada {period} --short --proof proofs/short.json"),
        ("0.9.0", f"proof get {requests.PAYMENT} --author --out proofs/author.json"),
    ):
        if release.since(since):
            release.run(command)


def record_takeover(release):
    """Recover a standby. Keep its unused state, and the backup of an old site that pays again."""
    create_node(release, "lost")
    dsn, short_dsn = release.new_database()
    set_copies(release, "lost", short_dsn)
    with release.serving("lost") as http:
        release.run("cluster upgrade")
        writes = requests.send(http, requests.first_payment())
        create_node(release, "standby", f"--join {http.base_url} --read-replica")
        set_copies(release, "standby", short_dsn)
        release.run("member add --file standby/member.json")
        with release.serving("standby") as standby:
            standby.get("/api/v1/ledger/accounts/ada").raise_for_status()
        wait_for_copies(release, http)
    release.run("node recover --unsafe --yes --data-dir standby")
    for name in ("standby", "repository"):
        shutil.copytree(name, f"unused/{name}")

    shutil.copytree("repository", "old-site/repository")
    shutil.move("lost", "old-site/lost")
    _, short_old_dsn = release.new_database()
    set_copies(release, "old-site/lost", short_old_dsn)
    with release.serving("old-site/lost") as http:
        requests.send(http, [requests.transfer("at-the-old-site", "bank", "ada", "1.00")])
        wait_for_copies(release, http)
    shutil.rmtree("old-site/lost")

    with release.serving("standby") as http:
        writes += requests.send(http, [requests.transfer("recovered", "bank", "ada", "2.00")])
        wait_for_copies(release, http)
    save_json("responses.json", {"writes": writes})
    dump_database(dsn, "postgres.sql")


def record_local(release):
    command = [release.program, "up", "--data-dir", ".", "--postgres", "none", "--json"]
    ports = ["--http-port", "0"]
    if "--client-port" in release.run("up --help"):
        ports += ["--client-port", "0"]
    with subprocess.Popen([*command, *ports], env=release.env, stdout=subprocess.PIPE) as up:
        is_up = up.stdout.readline()
        up.terminate()
        up.communicate()
    assert is_up


def record_secured(release):
    release.run("cluster new books --nodes 192.0.2.1,192.0.2.2,192.0.2.3 --folder .")


def remove_machine_paths(directory):
    """Remove the logs and service files, and refuse any other file with a path of this machine."""
    for pattern in ("log", "lock.mdb", "*.service", "*.sh", "compose.yaml"):
        for file in list(directory.rglob(pattern)):
            file.unlink()
    for file in directory.rglob("node.toml"):  # a joining node inherits an absolute path
        file.write_text(file.read_text().replace(str(directory), "/srv"))
    texts = (directory.parent, sys.prefix, Path(__file__).parents[2])
    for file in filter(Path.is_file, directory.rglob("*")):
        for text in texts:
            assert os.fsencode(text) not in file.read_bytes(), f"{file} contains {text}"


def main(program="bitnexus"):
    parts = (
        ("0.1.0", "ledger", record_ledger),
        ("0.6.0", "takeover", record_takeover),
        ("0.1.0", "local", record_local),
        ("0.2.0", "secured", record_secured),
    )
    with (
        TemporaryDirectory() as work,
        TemporaryDirectory() as database,
        asyncio.Runner() as runner,
    ):
        server = EmbeddedPostgres(Path(database, "postgres"), stop_timeout_s=0)
        dsn = runner.run(server.start())
        try:
            release = Release(Path(shutil.which(program)).absolute(), dsn)
            for since, name, record in parts:
                if release.since(since):
                    (directory := Path(work, "release", name)).mkdir(parents=True)
                    with chdir(directory):
                        record(release)
        finally:
            runner.run(server.stop())
        remove_machine_paths(Path(work, "release"))
        sys.stdout.write(f"wrote {pack(Path(work, 'release'), release.version)}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
