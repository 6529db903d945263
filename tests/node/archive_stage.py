"""Data directories for backup, restore and export tests, and commands paused halfway."""

import json
from contextlib import closing, contextmanager
from hashlib import sha256
from types import SimpleNamespace

from bitnexus.cluster.offline.export import export
from bitnexus.cluster.offline.export_proof import proof_path
from bitnexus.consensus.membership.members import dump_genesis, genesis_of
from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.store import ChainStore
from tests.node.cli_stage import run
from tests.storage.builders import make_key, start_python

BLOCKS = 60
"""Enough blocks for their JSON to overflow a file's write buffer."""
HALF_WAY = 50
NEW_NODE = ("--name", "n7", "--peer", "127.0.0.1:7107", "--http", "127.0.0.1:8107")

_STOP_HALF_WAY = """
import signal, sys
from contextlib import contextmanager
import bitnexus.cluster.output, bitnexus.cluster.offline.chain_builder
from bitnexus.cluster.cli.app import app

bitnexus.cluster.offline.chain_builder._SAVE_BLOCKS = 7
ENDING = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}

@contextmanager
def progress_bar(what, *, total):
    def move(done):
        if done == int(sys.argv[1]):
            # Held back, so that it cannot come between the word and the wait.
            signal.pthread_sigmask(signal.SIG_BLOCK, ENDING)
            print("half-way", flush=True)
            # Another thread may have been given it: then Python's handler runs in this loop.
            while (heard := signal.sigtimedwait(ENDING, 0.01)) is None:
                pass
            signal.pthread_sigmask(signal.SIG_UNBLOCK, ENDING)
            signal.raise_signal(heard.si_signo)
    yield move

bitnexus.cluster.output.progress_bar = progress_bar
app(args=sys.argv[2:])
"""


def make_folder(folder, blocks, *, committed, number=2, term=9):
    """Create the data directory of member `number` with these blocks."""
    folder.mkdir()
    (folder / "node.toml").write_text(f'name = "n{number}"\nhttp_port = {8000 + number}\n')
    key = folder / "identity.key"
    key.write_text(bytes(make_key(number)).hex() + "\n")
    key.chmod(0o600)
    (folder / "genesis.json").write_text(dump_genesis(genesis_of(blocks[0])))
    with closing(ChainStore.open(folder / "chain", genesis=blocks[0], reserve_bytes=0)) as chain:
        state = HardState(term, bytes(make_key(number).verify_key), committed)
        chain.save(hard_state=state, truncate_from=None, blocks=blocks[1:])
    return folder


def chain_of(folder):
    """Return the encoded blocks in a data directory."""
    with closing(ChainStore.open(folder / "chain", readonly=True)) as chain:
        return [chain.block(index).encode() for index in range(chain.last_index + 1)]


def bytes_of(blocks):
    """Return the encoding of each block."""
    return [block.encode() for block in blocks]


def back_up(folder, output, *options):
    return run("backup", "--data-dir", folder, "--output", output, *options)


def edit_manifest(backup, change):
    """Update the manifest's sizes and checksums from the files, then apply `change` to it."""
    manifest = json.loads((backup / "manifest.json").read_text())
    for file in manifest["files"]:
        content = (backup / file["name"]).read_bytes()
        file |= {"bytes": len(content), "sha256": sha256(content).hexdigest()}
    change(manifest)
    (backup / "manifest.json").write_text(json.dumps(manifest))


@contextmanager
def stopped_half_way(*arguments, at=HALF_WAY):
    """Run a command and pause it when its progress reaches `at`."""
    with start_python(_STOP_HALF_WAY, str(at), *map(str, arguments)) as process:
        try:
            assert "half-way\n" == process.stdout.readline()
            yield process
        finally:
            process.kill()


def interrupt(number, *arguments):
    """Signal a paused command and return its exit code, which is negative if it was killed."""
    with stopped_half_way(*arguments) as process:
        process.send_signal(number)
        process.communicate()
        return process.returncode


def export_blocks(blocks, file, what, **options):
    source = SimpleNamespace(
        through=blocks[-1].index, block=blocks.__getitem__, blocks_from=lambda at: blocks[at:]
    )
    return export(source, file, what=what, may_resume=True, on_block=lambda _: None, **options)


def proof_format(file):
    return json.loads(proof_path(file).read_text().partition("\n")[0])["format"]


def json_lines(file):
    return [json.loads(line) for line in file.read_text().splitlines()]
