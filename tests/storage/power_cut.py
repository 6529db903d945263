"""Records a program's writes and syncs with strace, and models the files after a power cut.

An unsynced page may or may not be on disk, regardless of later writes. A write through an O_DSYNC
descriptor is durable when the call returns. The parser depends on strace's output format, with
every byte in hexadecimal.
"""

import re
import sys
from dataclasses import dataclass, field

from tests.storage.builders import ROOT
from tests.support.subprocesses import run_captured

PAGE_BYTES = 4_096
CALLS = "openat,open,pwrite64,pwritev,writev,write,lseek,fdatasync,fsync,ftruncate,rename,msync"

_OPEN = re.compile(r'open(?:at\([^,]+, |\()"([^"]+)", ([A-Z_|]+).* = (\d+)<')
_PWRITE = re.compile(r'pwrite64\((\d+)<([^>]*)>, "([^"]*)", (\d+), (\d+)\)\s+= (\d+)')
_WRITEV = re.compile(r"p?writev\((\d+)<([^>]*)>, \[(.*)\], (\d+)(?:, (\d+))?\)\s+= (\d+)")
_WRITE = re.compile(r'write\((\d+)<([^>]*)>, "([^"]*)", (\d+)\)\s+= (\d+)')
_SEEK = re.compile(r"lseek\((\d+)<[^>]*>, (\d+), SEEK_SET\)")
_SYNC = re.compile(r"f(?:data)?sync\(\d+<([^>]*)>\)\s+= 0")
_RENAME = re.compile(r'rename\("([^"]+)", "([^"]+)"\)\s+= 0')
_PART = re.compile(r'iov_base="([^"]*)"')


@dataclass(frozen=True)
class Printed:
    """A line on standard output."""

    text: str


@dataclass(frozen=True)
class Written:
    """A write to a file at an offset, which is durable at once or after the next sync."""

    path: str
    offset: int
    data: bytes
    is_durable: bool


@dataclass(frozen=True)
class Synced:
    """A sync, which makes all earlier writes to the file durable."""

    path: str


@dataclass(frozen=True)
class Renamed:
    """The durable renaming of a directory."""

    source: str
    target: str


type Event = Printed | Written | Synced | Renamed


class TracingError(Exception):
    """strace does not work on this machine."""


def record(module, folder):
    """Run a module on a directory, and return its file events in order."""
    trace = folder.parent / "trace.txt"
    command = ["strace", "-f", "-y", "-xx", "-s", "4194304", "-e", f"trace={CALLS}"]
    program = [sys.executable, "-m", module, str(folder)]
    done = run_captured([*command, "-o", str(trace), *program], cwd=ROOT)
    if done.returncode:
        raise TracingError(done.stderr.strip().rpartition("\n")[2])
    return list(_events(trace.read_text(encoding="ascii")))


def _events(text):
    """Parse strace's output, ignoring other files and failed calls."""
    durable = set()
    places = {}
    for line in text.splitlines():
        call = line.split(" ", 1)[1].strip()
        if found := _OPEN.match(call):
            _path, flags, descriptor = found.groups()
            durable.discard(descriptor)
            if "O_DSYNC" in flags or "O_SYNC" in flags:
                durable.add(descriptor)
        elif found := _PWRITE.match(call):
            yield _written(found[1], found[2], int(found[5]), _bytes(found[3]), durable)
        elif found := _WRITEV.match(call):
            data = b"".join(map(_bytes, _PART.findall(found[3])))
            offset = places[found[1]] if found[5] is None else int(found[5])
            places[found[1]] = offset + len(data)
            yield _written(found[1], found[2], offset, data, durable)
        elif found := _SEEK.match(call):
            places[found[1]] = int(found[2])
        elif found := _SYNC.match(call):
            yield Synced(_name(found[1]))
        elif found := _RENAME.match(call):
            yield Renamed(_name(found[1]), _name(found[2]))
        elif (found := _WRITE.match(call)) and found[1] == "1":
            yield from (Printed(line) for line in _bytes(found[3]).decode().splitlines())
        elif "data.mdb" in _name(call) and not call.startswith(("lseek", "open", "read")):
            raise TracingError(f"what is not understood: {call[:200]}")


def _written(descriptor, path, offset, data, durable):
    return Written(_name(path), offset, data, descriptor in durable)


def _bytes(text):
    return bytes.fromhex(text.replace("\\x", ""))


def _name(text):
    """Decode a path, which may contain hexadecimal escapes."""
    if "\\x" not in text:
        return text
    return re.sub(r"(?:\\x[0-9a-f]{2})+", lambda run: _bytes(run[0]).decode("latin-1"), text)


@dataclass
class Disk:
    """Files with their durable content and their unsynced pages."""

    durable: dict[str, bytearray] = field(default_factory=dict)
    pending: list[tuple[str, int, bytes]] = field(default_factory=list)

    def take(self, event):
        """Apply one event."""
        match event:
            case Written():
                pages = list(_pages(event))
                if event.is_durable:
                    for path, offset, data in pages:
                        _put(self.durable, path, offset, data)
                else:
                    self.pending += pages
            case Synced():
                kept = []
                for page in self.pending:
                    if page[0] == event.path:
                        _put(self.durable, *page)
                    else:
                        kept.append(page)
                self.pending = kept
            case Renamed():
                for path in [one for one in self.durable if one.startswith(event.source + "/")]:
                    self.durable[event.target + path[len(event.source) :]] = self.durable.pop(path)
            case Printed():
                pass

    def files(self, kept):
        """Return the files after a power cut that preserves the pending pages marked in `kept`."""
        files = {path: bytearray(data) for path, data in self.durable.items()}
        for page, is_kept in zip(self.pending, kept, strict=True):
            if is_kept:
                _put(files, *page)
        return {path: bytes(data) for path, data in files.items()}


def _pages(event):
    """Split a write into pages, because a disk can keep only part of a write."""
    start = 0
    while start < len(event.data):
        end = min(len(event.data), start + PAGE_BYTES - (event.offset + start) % PAGE_BYTES)
        yield event.path, event.offset + start, event.data[start:end]
        start = end


def _put(files, path, offset, data):
    file = files.setdefault(path, bytearray())
    if len(file) < offset + len(data):
        file.extend(bytes(offset + len(data) - len(file)))
    file[offset : offset + len(data)] = data
