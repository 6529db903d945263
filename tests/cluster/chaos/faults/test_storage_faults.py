"""Power cuts, failed syncs and flipped bits: on small programs, and on nodes through a fixture."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from random import Random
from types import SimpleNamespace

import lmdb
import pytest

from bitnexus.cluster.chaos.checks.judge import judge
from bitnexus.cluster.chaos.history import FaultRecord, HistoryReader
from bitnexus.cluster.chaos.kinds import PRELOAD_FAULTS, FaultKind
from bitnexus.cluster.chaos.run import Run, RunOptions
from bitnexus.cluster.chaos.scenario import FaultSpec, Scenario, Workload, plan
from bitnexus.cluster.chaos.sites import disk as disk_module
from bitnexus.cluster.chaos.sites.disk import LIBRARY, Disk, Store, flip_bits, lose_unsynced
from bitnexus.cluster.chaos.sites.site import Site, SiteOptions
from bitnexus.cluster.cli.testing import chaos
from bitnexus.cluster.errors import CommandError, ExitCode
from tests.programs import require_program

PAGE = 4_096
CONSOLE = """
import os, sys
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except OSError as error:
        print(error.strerror, flush=True)
"""
COMMITS = """
import itertools, lmdb, sys
store = lmdb.open(sys.argv[1], metasync=sys.argv[2] == "True", lib_version=0)
for number in itertools.count(1):
    with store.begin(write=True) as transaction:
        transaction.put(b"%d" % (number % 7), bytes(number * 997 % 20_000))
        transaction.put(b"last", b"%d" % number)
    print(number, flush=True)
"""


@pytest.fixture
def disk(tmp_path):
    if LIBRARY is None:
        require_program("cc")
    for store in ("chain", "index"):
        (tmp_path / store).mkdir()
    return Disk(tmp_path / "disk")


@contextmanager
def started(disk, program, *arguments):
    command = [*disk.command_prefix(), sys.executable, "-c", program, *map(str, arguments)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def evaluate(process, expression):
    print(expression, file=process.stdin, flush=True)
    return process.stdout.readline().strip()


def written(process, file, *, synced, unsynced):
    """Writes `synced`, syncs, overwrites it with `unsynced`, and returns the descriptor."""
    fd = evaluate(process, f"os.open({str(file)!r}, os.O_RDWR | os.O_CREAT)")
    evaluate(process, f"os.pwrite({fd}, {synced!r}, 0), os.fdatasync({fd})")
    evaluate(process, f"os.writev({fd}, [{unsynced!r}])")
    return fd


async def cut_power(disk):
    before = disk.syncs_hung
    with disk.hanging():
        while disk.syncs_hung == before:  # noqa: ASYNC110 - shared memory has no event
            await asyncio.sleep(0.001)
        await disk.kill_processes()


@pytest.mark.parametrize("syncs_meta_page", [True, False])
def test_power_cut_loses_commits_only_if_they_were_not_synced(disk, tmp_path, syncs_meta_page):
    lost_commits = []
    for seed in range(4):
        random, data_dir = Random(seed), tmp_path / str(seed)
        data_dir.mkdir()
        with started(disk, COMMITS, data_dir / "chain", syncs_meta_page) as process:
            reported = [process.stdout.readline() for _ in range(random.randint(2, 20))]
            asyncio.run(cut_power(disk))
            reported += process.stdout
        lose_unsynced(data_dir, random)
        with closing(lmdb.open(str(data_dir / "chain"))) as store, store.begin() as transaction:
            lost_commits.append(int(reported[-1]) - int(transaction.get(b"last")))

    assert (0 if syncs_meta_page else 1) == max(lost_commits)


def test_power_cut_loses_all_unsynced_pages_or_some(disk, tmp_path):
    with started(disk, CONSOLE) as process:
        written(process, tmp_path / "chain/data.mdb", synced=b"a" * PAGE, unsynced=b"b" * 9 * PAGE)
    outcomes = set()
    for seed in range(10):
        copy = shutil.copytree(tmp_path / "chain", tmp_path / str(seed) / "chain")
        lost = lose_unsynced(copy.parent, Random(seed))
        content = (copy / "data.mdb").read_bytes()
        assert 9 - lost == content.count(b"b") / PAGE
        assert 0 == lose_unsynced(copy.parent, Random(seed)), "an overlapping cut finds nothing"
        outcomes.add(content)

    assert b"a" * PAGE in outcomes
    assert len(outcomes) > 2


def test_power_cut_kills_orphans_and_processes_that_start_late(disk):
    orphan = "import os\nif not os.fork():\n os.setsid()\n os.execv('/bin/cat', ['cat'])"
    with started(disk, orphan) as parent:
        parent.wait()
        assert "alive" == evaluate(parent, "alive")
        with disk.powered_off():
            with disk.powered_off():
                asyncio.run(disk.kill_processes())
            assert "" == parent.stdout.read()
            with started(disk, CONSOLE) as late:
                assert -signal.SIGKILL == late.wait()
    with started(disk, CONSOLE) as restarted:
        assert "2" == evaluate(restarted, "1 + 1")


def test_failed_sync_is_reported_once_and_drops_the_dirty_pages(disk, tmp_path):
    files = [tmp_path / name for name in ("chain/other", "index/data.mdb", "chain/data.mdb")]
    with started(disk, CONSOLE) as process:
        fds = [written(process, file, synced=b"old", unsynced=b"new") for file in files]
        with disk.failing(Store.CHAIN):
            results = [evaluate(process, f"os.fsync({fd})") for fd in (*fds, *fds[:2])]
            assert not disk.has_ignored_failure
            assert "None" == evaluate(process, f"os.fsync({fds[-1]})")
            assert disk.has_ignored_failure

    assert ["None", "None", "Input/output error", "None", "None"] == results
    assert [b"new", b"new", b"old"] == [file.read_bytes()[:3] for file in files]
    assert [1, 0] == [disk.syncs_failed(store) for store in Store]


def test_sync_fails_until_the_last_overlapping_fault_ends(disk, tmp_path):
    with started(disk, CONSOLE) as process:
        fd = written(process, tmp_path / "index/data.mdb", synced=b"old", unsynced=b"new")
        with disk.failing(Store.INDEX):
            pass
        assert "None" == evaluate(process, f"os.fsync({fd})")
        with disk.failing(Store.INDEX):
            with disk.failing(Store.INDEX):
                pass
            assert "Input/output error" == evaluate(process, f"os.fsync({fd})")


def test_failed_sync_excuses_one_exit_and_only_after_it_has_fired(disk, tmp_path):
    site = Site(SiteOptions(data_dir=tmp_path), report=print)
    site.nodes["node1"] = SimpleNamespace(name="node1", disk=disk, world=None)
    crashes = []
    with started(disk, CONSOLE) as process:
        fd = written(process, tmp_path / "chain/data.mdb", synced=b"old", unsynced=b"new")
        with disk.failing(Store.CHAIN):
            for step in ("None", f"os.fsync({fd})", "None"):
                evaluate(process, step)
                site._note_end("node1", ExitCode.DISK_FAILED)
                crashes.append(site.crashes.total())

    assert [1, 1, 2] == crashes


def test_preload_keeps_the_users_libraries_and_allows_spaces(disk, tmp_path, monkeypatch):
    (tmp_path / "my programs").mkdir()
    library = tmp_path / "my programs" / LIBRARY.name
    shutil.copy(LIBRARY, library)
    monkeypatch.setattr(disk_module, "LIBRARY", library)
    monkeypatch.setenv("LD_PRELOAD", "libresolv.so.2")
    with started(disk, CONSOLE) as process:
        maps = evaluate(process, "repr(open('/proc/self/maps').read())")

    assert "libresolv" in maps
    assert str(library) in maps
    assert "libresolv.so.2" == os.environ["LD_PRELOAD"]


def test_flip_bits_changes_the_reported_bits_of_every_store(tmp_path):
    files = [tmp_path / name / "data.mdb" for name in ("chain", "index", "index/dates")]
    for file in files:
        file.parent.mkdir()
        file.write_bytes(bytes(100))
    flipped = flip_bits(tmp_path, Random(0), 5)

    for file in files:
        number = int.from_bytes(file.read_bytes(), "little")
        assert 5 == number.bit_count()
        assert sum(1 << bit for bit in flipped[file.parent.name]) == number


def test_without_the_library_a_mix_names_the_faults_that_it_omits(monkeypatch, capsys):
    options = chaos.ChaosOptions(seconds=600)
    if LIBRARY is not None:
        assert PRELOAD_FAULTS <= {fault.kind for fault in plan(chaos._scenario(options))}
    monkeypatch.setattr(disk_module, "LIBRARY", None)

    assert not PRELOAD_FAULTS & {fault.kind for fault in plan(chaos._scenario(options))}
    assert "omits failed-sync and power-cut" in capsys.readouterr().err
    with pytest.raises(CommandError, match="power-cut is not supported because"):
        chaos._scenario(chaos.ChaosOptions(scenario="nats-2025-power-loss"))


def test_records_survive_storage_faults_of_the_fixture(disk, ledger_cluster, nemesis):
    site = ledger_cluster.context.site
    with ledger_cluster.history.blocking_client(ledger_cluster.urls, timeout_s=90) as ledger:

        def record():
            return ledger.record_transaction(user_id="ada", kind="order", payload=1).id

        ids = [record()]
        with ExitStack() as faults:
            (flipped,) = faults.enter_context(nemesis.flip_bits("follower", times=2))
            assert site.nodes[flipped].disk.any_pid() is None
            (cut,) = faults.enter_context(nemesis.cut_power("leader"))
            assert site.nodes[cut].disk.any_pid() is None
        ids.append(record())
        with nemesis.fail_sync("leader") as (failed,):
            ids.append(record())

        assert sorted(ids) == sorted(row.id for row in ledger.transactions("ada"))
    assert "Input/output error" in site.path(f"{failed}.log").read_text()


def test_overlapping_faults_of_a_scenario_keep_their_effects(disk, tmp_path):
    """A complete check needs a write before the faults, because a restart can outlast the run."""
    faults = [
        FaultSpec(kind=kind, at_s=at_s, for_s=for_s)
        for kind, at_s in ((FaultKind.FAILED_SYNC, 1.0), (FaultKind.POWER_CUT, 2.0))
        for for_s in (0.1, 0.9)
    ]
    scenario = Scenario(
        name="overlap",
        story="Two syncs fail, and the power is cut twice.",
        nodes=1,
        duration_s=4,
        quiet_s=1,
        postgres=False,
        workload=[Workload(kind="registers", clients=1)],
        fault=faults,
    )
    run = Run(RunOptions(scenario=scenario, out=tmp_path / "out"))
    asyncio.run(run.execute())
    verdict, lines = judge(HistoryReader(run.history)), list(HistoryReader(run.history))

    assert (True, True) == (verdict.is_sound, verdict.is_complete), verdict.notes
    assert "Input/output error" in (tmp_path / "out/data/node1.log").read_text()
    recorded = [one for one in lines if isinstance(one, FaultRecord) and any(one.effect.values())]
    assert sorted(one.kind for one in recorded) == sorted(fault.kind for fault in faults)


def test_a_shorter_power_cut_does_not_restart_a_node(disk, ledger_cluster, nemesis):
    """A scenario cannot ensure this overlap, because each cut first waits for a write."""
    with nemesis.cut_power("follower") as (name,):
        process = ledger_cluster.context.site.nodes[name].process
        starts = process.starts
        with nemesis.cut_power(name):
            pass
        assert process.starts == starts
    assert process.starts == starts + 1
