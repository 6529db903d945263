"""The embedded PostgreSQL: real servers, started, killed, locked out and stopped."""

import asyncio
import contextlib
import os
import pwd
import signal
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
import uvloop

from bitnexus.cluster.bench.processes import with_children
from bitnexus.cluster.local import postgres as module
from bitnexus.cluster.local.postgres import (
    EmbeddedPostgres,
    PostgresError,
    PostgresInUseError,
    PostgresStartError,
    RunDirectory,
    account_for,
    copy_programs,
    find_programs,
)
from tests.house_rules import ROOT
from tests.support.waiting import spin_until, until

pytestmark = pytest.mark.postgres

IS_ROOT = os.geteuid() == 0
needs_root = pytest.mark.skipif(not IS_ROOT, reason="only root runs it as another user")


@pytest.fixture(scope="module")
def prepared(tmp_path_factory):
    """Return a data directory with a stopped database cluster, because initdb is slow."""
    folder = tmp_path_factory.mktemp("prepared") / "data"

    async def prepare():
        server = EmbeddedPostgres(folder)
        await server.start()
        await server.stop()

    asyncio.run(prepare())
    return folder


@pytest.fixture
def data_dir(prepared, tmp_path):
    """A copy of the prepared data folder."""
    return copy_of(prepared, tmp_path / "data")


def copy_of(prepared, target):
    """Copy a data folder with its owners and modes."""
    target.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cp", "-a", str(prepared), str(target)], check=True)
    return target


@contextlib.asynccontextmanager
async def started(server):
    """Start a server, and stop it in the end."""
    try:
        yield await server.start()
    finally:
        await server.stop()


async def ask(dsn, query):
    """Return the one value a query gives."""
    async with await psycopg.AsyncConnection.connect(dsn) as connection:
        row = await (await connection.execute(query.encode())).fetchone()
        return None if row is None else row[0]


def is_alive(pid):
    """Return whether a process is running."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()[0]
    except FileNotFoundError:
        return False
    return state != "Z"


def mode_of(path):
    """Return the permissions of a file or folder; None where there is none."""
    return Path(path).stat().st_mode & 0o777 if Path(path).exists() else None


def identity_of(pid):
    """Read the user, group and further groups of a process: see proc_pid_status(5)."""
    lines = Path(f"/proc/{pid}/status").read_text(encoding="utf-8").splitlines()
    return {name: values.split() for name, _, values in (line.partition(":") for line in lines)}


async def gone(pids):
    """Wait until none of the processes is alive."""
    await until(lambda: not any(map(is_alive, pids)), timeout_s=30)


@pytest.mark.asyncio
async def test_data_persist_from_start_to_start(tmp_path):
    """A new server accepts connections only on its Unix socket and stores data in its directory."""
    folder = tmp_path / "data"
    server = EmbeddedPostgres(folder)
    async with started(server) as dsn:
        assert "" == await ask(dsn, "SHOW listen_addresses")
        assert "on" == await ask(dsn, "SHOW fsync")
        assert "UTF8" == await ask(dsn, "SHOW server_encoding")
        assert "C" == await ask(dsn, "SELECT datcollate FROM pg_database LIMIT 1")
        async with await psycopg.AsyncConnection.connect(dsn) as connection:
            await connection.execute("CREATE TABLE kept AS SELECT 42 AS value")
    assert server.pid is None
    async with started(EmbeddedPostgres(folder)) as dsn:
        assert 42 == await ask(dsn, "SELECT value FROM kept")


def test_it_runs_on_uvloop(data_dir):
    """The supervisor may run on uvloop, which starts processes in its own way."""

    async def start_and_stop():
        async with started(EmbeddedPostgres(data_dir)) as dsn:
            return await ask(dsn, "SELECT 1")

    assert 1 == uvloop.run(start_and_stop())


@pytest.mark.asyncio
async def test_it_works_behind_closed_folders_and_changes_no_mode(prepared, tmp_path, monkeypatch):
    """The data directory and the programs are under a home directory with mode 0700."""
    home = tmp_path / "home"
    folder = copy_of(prepared, home / "checkout" / "data")
    programs = copy_programs(find_programs(), home / "site-packages")
    monkeypatch.setattr(module, "find_programs", lambda: programs)
    home.chmod(0o700)
    watched = [folder, *folder.parents, programs, *programs.parents]
    before = [(path.stat().st_mode, path.stat().st_uid) for path in watched]
    async with started(EmbeddedPostgres(folder)) as dsn:
        assert 1 == await ask(dsn, "SELECT 1")
    assert before == [(path.stat().st_mode, path.stat().st_uid) for path in watched]
    assert 0o700 == (folder / "cluster").stat().st_mode & 0o777


@pytest.fixture
def further_groups():
    """Give root supplementary groups, which the server must not inherit."""
    before = os.getgroups()
    if IS_ROOT:
        os.setgroups([0, 4])
    yield
    if IS_ROOT:
        os.setgroups(before)


@pytest.mark.asyncio
async def test_it_never_runs_as_root(data_dir, further_groups):
    """Root runs the server under another account, and other users run it as themselves."""
    server = EmbeddedPostgres(data_dir)
    async with started(server):
        account = pwd.getpwnam("nobody") if IS_ROOT else pwd.getpwuid(os.geteuid())
        for pid in with_children([server.pid]):
            identity = identity_of(pid)
            assert [str(account.pw_uid)] * 4 == identity["Uid"]
            assert [str(account.pw_gid)] * 4 == identity["Gid"]
            assert not IS_ROOT or [] == identity["Groups"]
        assert account.pw_uid == (data_dir / "cluster").stat().st_uid


@pytest.mark.asyncio
@pytest.mark.parametrize("name", ["x" * 120, "a, b"])
async def test_a_path_that_cannot_name_a_socket_works(prepared, tmp_path, name):
    """The socket is reached through a short private directory that is removed with the server."""
    folder = copy_of(prepared, tmp_path / name)
    async with started(EmbeddedPostgres(folder)) as dsn:
        assert 1 == await ask(dsn, "SELECT 1")
        short = dsn.partition("host=")[2].partition("/cluster")[0]
        assert (0o711 if IS_ROOT else 0o700) == mode_of(short)
    assert mode_of(short) is None


def test_temporary_files_of_a_killed_supervisor_are_removed():
    """Creating a run directory removes the unlocked run directories and no others."""
    used = RunDirectory.make(is_public=False)
    left = RunDirectory.make(is_public=False)
    (left.path / "file").touch()
    os.close(left.descriptor)  # as the kernel does for a killed process
    made = RunDirectory.make(is_public=False)
    assert (True, False, True) == (used.path.exists(), left.path.exists(), made.path.exists())
    used.remove()
    made.remove()
    assert not used.path.exists()


@pytest.mark.asyncio
async def test_a_server_keeps_its_temporary_files_from_being_removed(prepared, tmp_path):
    """The server holds the lock too, because it needs the files after its supervisor is killed."""
    folder = copy_of(prepared, tmp_path / ("x" * 120))
    server = EmbeddedPostgres(folder)
    async with started(server) as dsn:
        os.close(server._run_directory.descriptor)
        RunDirectory.make(is_public=False).remove()
        assert 1 == await ask(dsn, "SELECT 1")
        server._run_directory.descriptor = os.open(os.devnull, os.O_RDONLY)


@pytest.mark.asyncio
async def test_kill_9_of_everything_does_not_block_the_next_start(data_dir):
    """The start succeeds even if another process has reused the stale process id."""
    server = EmbeddedPostgres(data_dir)
    dsn = await server.start()
    pids = with_children([server.pid])
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    assert -signal.SIGKILL == await server.wait()
    await gone(pids)

    with start_unrelated_process((data_dir / "cluster").stat().st_uid) as somebody:
        pid_file = data_dir / "cluster" / "postmaster.pid"
        lines = pid_file.read_text(encoding="utf-8").splitlines()
        pid_file.write_text("\n".join([str(somebody.pid), *lines[1:]]) + "\n", encoding="utf-8")
        try:
            # The DSN is unchanged, so surviving clients can reconnect.
            async with started(server) as again:
                assert dsn == again
                assert 1 == await ask(dsn, "SELECT 1")
        finally:
            somebody.kill()


def start_unrelated_process(uid):
    """Start an unrelated process as user `uid`."""
    return subprocess.Popen(["sleep", "600"], user=uid if IS_ROOT else None)


SUPERVISOR = """
import asyncio, pathlib, sys
from bitnexus.cluster.local.postgres import EmbeddedPostgres
async def main():
    server = EmbeddedPostgres(pathlib.Path(sys.argv[1]))
    await server.start()
    print(server.pid, flush=True)
    await server.wait()
asyncio.run(main())
"""


def start_supervisor(data_dir):
    """Start a supervisor in a process of its own; it prints the server's process id."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path])}
    command = [sys.executable, "-c", SUPERVISOR, str(data_dir)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, env=environment)


@pytest.mark.asyncio
async def test_no_process_outlives_a_killed_supervisor(data_dir):
    """SIGKILL of the supervisor ends the server, and the next start finds the folder free."""
    with start_supervisor(data_dir) as supervisor:
        pids = with_children([int(supervisor.stdout.readline())])
        supervisor.kill()
    async with started(EmbeddedPostgres(data_dir)) as dsn:
        assert [] == [pid for pid in pids if is_alive(pid)]
        assert 1 == await ask(dsn, "SELECT 1")


@pytest.mark.asyncio
async def test_a_second_server_on_the_same_folder_is_refused(data_dir):
    async with started(EmbeddedPostgres(data_dir)) as dsn:
        second = EmbeddedPostgres(data_dir, lock_timeout_s=0)
        with pytest.raises(PostgresInUseError, match="already running in"):
            await second.start()
        await second.stop()
        assert 1 == await ask(dsn, "SELECT 1")


@pytest.mark.asyncio
async def test_a_failed_start_reports_the_cause_in_one_line(data_dir):
    """The error quotes the end of the log, and no process or lock remains."""
    settings = data_dir / "cluster" / "postgresql.conf"
    good = settings.read_text(encoding="utf-8")
    settings.write_text("no_such_setting = 1\n", encoding="utf-8")
    server = EmbeddedPostgres(data_dir)
    with pytest.raises(PostgresStartError, match='"no_such_setting"') as caught:
        await server.start()
    assert "\n" not in str(caught.value)
    assert str(data_dir / "postgres.log") in str(caught.value)
    assert server._run_directory is None
    settings.write_text(good, encoding="utf-8")
    async with started(server) as dsn:
        assert 1 == await ask(dsn, "SELECT 1")


class NeverReady(EmbeddedPostgres):
    """A server that starts but never reports that it is ready."""

    def _is_ready(self, pid):
        self.started_pid = pid
        return False


@pytest.mark.asyncio
async def test_a_server_that_is_not_ready_in_time_is_ended(data_dir):
    server = NeverReady(data_dir, start_timeout_s=0.2)
    with pytest.raises(PostgresStartError, match="not ready after"):
        await server.start()
    assert not is_alive(server.started_pid)


@pytest.mark.asyncio
async def test_an_initdb_that_fails_leaves_no_half_made_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "_INITDB_ARGUMENTS", ("--no-such-argument",))
    with pytest.raises(PostgresStartError, match=r"initdb failed with status 1: .*no-such"):
        await EmbeddedPostgres(tmp_path / "data").start()
    assert not (tmp_path / "data" / "cluster").exists()


@pytest.mark.asyncio
async def test_data_of_another_major_version_are_set_aside(data_dir):
    """Only the version that wrote the data can read it, so the chain is copied again."""
    (data_dir / "cluster" / "PG_VERSION").write_text("15\n", encoding="utf-8")
    earlier, aside = data_dir / "cluster.postgresql-15", data_dir / "cluster.postgresql-15.1"
    earlier.mkdir()
    before = sorted(path.name for path in (data_dir / "cluster").iterdir())
    reports = []
    async with started(EmbeddedPostgres(data_dir, report=reports.append)) as dsn:
        assert 1 == await ask(dsn, "SELECT 1")
    assert before == sorted(path.name for path in aside.iterdir())
    assert [] == list(earlier.iterdir())
    [line] = reports
    assert "PostgreSQL 18 cannot read the data of PostgreSQL 15: the chain is copied again" in line
    assert str(aside) in line
    async with started(EmbeddedPostgres(data_dir, report=reports.append)):
        assert [line] == reports


@pytest.mark.asyncio
async def test_data_without_a_version_are_left_alone(data_dir):
    """The directory is damaged or is not a database cluster."""
    (data_dir / "cluster" / "PG_VERSION").write_text("", encoding="utf-8")
    with pytest.raises(
        PostgresError, match="PG_VERSION does not contain a valid PostgreSQL version"
    ):
        await EmbeddedPostgres(data_dir).start()
    assert (data_dir / "cluster" / "PG_VERSION").exists()


@pytest.mark.asyncio
async def test_a_folder_that_cannot_be_made_is_one_clear_line(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(PostgresError, match=r"cannot use .*/file/data: Not a directory$"):
        await EmbeddedPostgres(tmp_path / "file" / "data").start()


@pytest.mark.asyncio
async def test_a_server_that_hangs_is_killed(data_dir, monkeypatch):
    """A process suspended by SIGSTOP handles neither SIGINT nor SIGQUIT."""
    monkeypatch.setattr(module, "_QUIT_TIMEOUT_S", 0.1)
    server = EmbeddedPostgres(data_dir, stop_timeout_s=0.1)
    await server.start()
    pids = with_children([server.pid])
    os.kill(server.pid, signal.SIGSTOP)
    await server.stop()
    await gone(pids)
    await server.stop()  # harmless


@pytest.mark.asyncio
async def test_a_stop_during_a_start_ends_the_server(data_dir):
    """A supervisor may be stopped while it restarts a server that crashed."""
    server = EmbeddedPostgres(data_dir)
    start = asyncio.create_task(server.start())
    await asyncio.sleep(0)
    await server.stop()
    await start
    assert server.pid is None
    assert 0 == await server.wait()


@pytest.mark.asyncio
async def test_a_start_that_is_cancelled_leaves_nothing_running(tmp_path):
    """The start is cancelled during initdb, and the next start runs initdb again."""
    start = asyncio.create_task(EmbeddedPostgres(tmp_path / "data").start())
    await spin_until((tmp_path / "data" / "cluster.new" / "PG_VERSION").exists)
    start.cancel()
    with pytest.raises(asyncio.CancelledError):
        await start
    assert not (tmp_path / "data" / "cluster").exists()
    async with started(EmbeddedPostgres(tmp_path / "data")) as dsn:
        assert 1 == await ask(dsn, "SELECT 1")


@pytest.mark.asyncio
async def test_stop_does_not_wait_for_clients(data_dir):
    """A fast shutdown disconnects the clients."""
    server = EmbeddedPostgres(data_dir)
    async with await psycopg.AsyncConnection.connect(await server.start()) as connection:
        await server.stop()
        with pytest.raises(psycopg.OperationalError):
            await connection.execute("SELECT 1")


@needs_root
def test_root_runs_it_as_the_owner_of_the_data(tmp_path):
    """A folder that an ordinary user made stays usable for that user."""
    cluster = tmp_path / "cluster"
    assert pwd.getpwnam("nobody").pw_uid == account_for(cluster, "nobody").uid
    cluster.mkdir()
    os.chown(cluster, 12_345, 12_346)
    assert (12_345, 12_346, True) == account_for(cluster, "nobody")


@needs_root
def test_root_needs_another_account(tmp_path):
    with pytest.raises(PostgresError, match="there is no user nosuchuser"):
        account_for(tmp_path / "cluster", "nosuchuser")
    with pytest.raises(PostgresError, match="user root is root"):
        account_for(tmp_path / "cluster", "root")


def test_copied_programs_are_executable_by_all_users(tmp_path):
    """The modes do not depend on the wheel's modes or the umask."""
    before = os.umask(0o077)
    try:
        programs = copy_programs(find_programs(), tmp_path)
    finally:
        os.umask(before)
    entries = list(tmp_path.rglob("*"))
    assert len(entries) > 100
    assert {0o755} == {path.stat().st_mode & 0o777 for path in entries}
    output = subprocess.run([programs / "initdb", "--version"], check=True, capture_output=True)
    assert output.stdout.startswith(b"initdb (PostgreSQL) 18")


ON_MACOS = """
import asyncio, os, sys, sysconfig, psycopg, bitnexus.cluster.local.process
from pathlib import Path

sysconfig.get_config_vars()
sys.platform, os.geteuid = "darwin", lambda: int(sys.argv[1])
del os.ST_NOEXEC
from bitnexus.cluster.local import postgres

async def spawn(_server, name, arguments, *, cwd, **_):
    print(name, *arguments)
    if name == "postgres":
        sys.exit()
    return await asyncio.create_subprocess_exec("true")

postgres.EmbeddedPostgres._spawn, postgres._check_user_name = spawn, lambda _: None
try:
    asyncio.run(postgres.EmbeddedPostgres(Path(sys.argv[2])).start())
except postgres.PostgresUnavailableError as error:
    print(error)
print(*(postgres._fits_socket(Path("/" + "x" * size)) for size in (88, 89)))
"""


def test_other_systems_get_no_linux_options(tmp_path):
    """Only the platform's name is simulated. The socket paths have 103 and 104 bytes."""

    def output(uid):
        command = [sys.executable, "-c", ON_MACOS, uid, tmp_path / uid]
        return subprocess.check_output(command, text=True).splitlines()

    initdb, server = output("501")
    assert "--sync-method=fsync" in initdb
    assert "--recovery_init_sync_method=fsync" in server
    refusal, fits = output("0")
    assert refusal.startswith("root can start PostgreSQL only on Linux")
    assert "True False" == fits
