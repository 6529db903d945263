"""Trials on the other files of a data directory: each loads unchanged, or has a safe result."""

from contextlib import closing

from bitnexus.consensus.accounts.table import AccountTable
from bitnexus.consensus.membership.members import GenesisError, dump_genesis, genesis_block
from bitnexus.node.config import ConfigError
from bitnexus.node.keys.identity import IdentityError
from bitnexus.node.peers import disk_ids
from bitnexus.node.protocol.outcomes import LostChainError
from bitnexus.node.recovery.bootstrap import load_bootstrap, open_chain
from bitnexus.node.system.files import pending_audit, recovery_marker
from bitnexus.storage.errors import WrongClusterError
from bitnexus.storage.index import account_snapshot
from tests.node.recovery.disk_faults.faults import RecordedFile

RECOVERY_INDEX = 1_234
COMMIT_INDEX = 5_000


class FileTrial:
    """`load` must return its former result, return `fallback`, or raise one of `refusals`."""

    def __init__(self, path, load, *fallback, refusals=()):
        self._refusals = refusals
        self.name, self.data_dir, self.file = path.name, path.parent, RecordedFile(path)
        self.file.record()
        self.file.structure = range(len(self.file.content))
        self._load, self._right, self._fallback = load, load(), fallback
        assert self._right not in fallback

    def damage(self, fault):
        self.file.path.write_bytes(fault.applied_to(self.file.content))

    def run(self, _fault, _progress):
        """Return the outcome, or raise an error."""
        try:
            found = self._load()
        except self._refusals:
            return "refused"
        finally:
            self.file.path.write_bytes(self.file.content)
        if found in self._fallback:
            return "safe fallback"
        assert found == self._right
        return "unchanged"


def file_trials(saved, books):
    """Write the files into the directory of the intact chain `saved`, and yield their trials."""
    config, directory = saved.config, saved.config.data_dir
    config.genesis_file.write_text(dump_genesis(saved.bootstrap.genesis))

    def identities():
        bootstrap = load_bootstrap(config)
        with closing(open_chain(config, genesis_block(bootstrap.genesis))) as chain:
            return bootstrap.identity.public_key, chain.cluster_id

    yield FileTrial(config.identity_file, identities, refusals=(IdentityError, LostChainError))
    refusals = (ConfigError, GenesisError, WrongClusterError)
    yield FileTrial(config.genesis_file, identities, refusals=refusals)

    disk_ids._save(directory, disk_ids._DiskIds("a" * 32, {"b" * 64: "c" * 32}))
    yield FileTrial(directory / disk_ids.DISK_IDS_FILE, lambda: disk_ids._load(directory), None)

    pending_audit.save_pending(directory, range(1_000, 2_000))
    yield FileTrial(
        directory / pending_audit.PENDING_AUDIT_FILE,
        lambda: pending_audit.load_pending(directory, COMMIT_INDEX),
        range(1, COMMIT_INDEX + 1),
    )

    marker = recovery_marker.Marker(RECOVERY_INDEX, ("postgres_dsn",), checks_members=True)
    recovery_marker.save_marker(directory, marker)
    yield FileTrial(
        directory / recovery_marker.MARKER_FILE,
        lambda: recovery_marker.load_marker(directory, RECOVERY_INDEX),
        recovery_marker.Marker(RECOVERY_INDEX, recovery_marker.COPY_SETTINGS, checks_members=True),
    )
    yield _snapshot_trial(directory / "accounts.snapshot", books)


def _snapshot_trial(path, books):
    keys = {"secret": b"s" * 32, "cluster_id": books.blocks[0].hash}
    table = AccountTable()
    for block in books.blocks[:10]:
        table.put_results(block.transactions)
    with closing(account_snapshot.SnapshotWriter(path, **keys)) as writer:
        for chunk in table.chunks():
            writer.write(0, chunk)
        writer.finish(account_snapshot.Coverage(7, 9, books.blocks[9].hash, 0, 0))

    def load():
        tables, coverage = account_snapshot.read_snapshot(path, **keys)
        return [list(table.chunks()) for table in tables], coverage

    return FileTrial(path, load, refusals=account_snapshot.InvalidSnapshotError)
