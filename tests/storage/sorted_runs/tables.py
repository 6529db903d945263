"""A table of sorted runs on disk, and seeded records for it."""

from bitnexus.storage.lmdb.environment import Environment, Layout, create_environment
from bitnexus.storage.sorted_runs.columns import columns_of
from bitnexus.storage.sorted_runs.merging import RunWriter
from bitnexus.storage.sorted_runs.runs import RunReader, databases_of

TABLE = "ids"
LAYOUT = Layout("test", 1, databases_of(TABLE))
PLACE_BYTES = 8


class Table:
    """A table on disk whose writer can be discarded, as if its process were killed."""

    def __init__(self, path, *, filtered=True):
        create_environment(path, LAYOUT, map_bytes=1 << 20, fill=lambda _txn, _databases: None)
        self.environment = Environment(path, LAYOUT, readonly=False, reserve_bytes=0)
        self.filtered = filtered
        self.restart()
        self.write(self.writer.begin)

    def restart(self, **options):
        """Discard the in-memory state."""
        databases = self.environment.databases
        self.writer = RunWriter(TABLE, databases, filtered=self.filtered, **options)
        self.reader = RunReader(TABLE, databases, **options)

    def add(self, records):
        """Commit records, and return the number of bytes written."""
        columns = columns_of(b"".join(records))
        plan = self.environment.read(lambda txn: self.writer.plan(txn, columns))
        self.write(lambda txn: self.writer.write(txn, plan))
        return plan.size_bytes

    def write(self, work):
        self.environment.write(work, needed_bytes=0, may_use_reserve=True)

    def find(self, keys):
        return self.environment.read_buffers(lambda txn: self.reader.find(txn, keys))

    def scan(self, key, *, after, newest_first):
        """Return the places of a key as numbers."""
        border = None if after is None else place(after)
        return self.environment.read(
            lambda txn: [
                int.from_bytes(raw, "big")
                for raw in self.reader.scan(txn, key, after=border, newest_first=newest_first)
            ]
        )

    @property
    def manifest(self):
        return self.environment.read(self.reader.manifest)


def place(number):
    return number.to_bytes(PLACE_BYTES, "big")


def new_records(random, first, count):
    """Return sorted records with random keys and the places that follow `first`."""
    return sorted(random.randbytes(16) + place(first + number) for number in range(count))


def chunks_of(table):
    """The keys of all chunks."""

    def work(txn):
        with txn.cursor(table.reader.chunks) as cursor:
            return [bytes(key) for key in cursor.iternext(values=False)]

    return table.environment.read(work)
