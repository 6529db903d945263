"""Counts the work of each event-loop iteration and the memory in use, without a clock.

A unit of work is a function call, a return, or a decoded byte that can become an object. It takes
about 0.2 µs. The meter finds the decoders by their type, so it also counts the work of new code.
"""

import asyncio
import ctypes
import gc
import sys
import threading
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

import msgspec

from bitnexus.consensus.accounts import results
from bitnexus.node.system.limits.fair_scheduling import FairScheduler

MIB = 1 << 20
READ_LIMITS = {
    "step_units": 200_000,
    "memory_bytes": 24 * MIB,
    "read_bytes": 20 * MIB,
    "size": 6 * MIB,
}
_UNIT_S = 2e-7
_TYPED_BYTES_PER_UNIT = 32
_OBJECT_BYTES = 64
_SAMPLE_UNITS = 20_000
SECONDS_PER_BYTE = 1e-7
STEP_BYTES = 200_000
"""The limit for one iteration: a time slice, and one more step that decodes a few transfers."""


class _MallocInfo(ctypes.Structure):
    _fields_ = (("counts", ctypes.c_size_t * 10),)


def _memory_bytes():
    """Return the bytes that malloc has handed out, and an estimate for Python's small objects."""
    counts = _MALLINFO().counts
    return counts[4] + counts[7] + sys.getallocatedblocks() * _OBJECT_BYTES  # hblkhd, uordblks


_MALLINFO = ctypes.CDLL(None).mallinfo2
_MALLINFO.restype = _MallocInfo


@dataclass
class Cost:
    step_units: int = 0
    """The work of the longest event-loop iteration."""
    memory_bytes: int = 0
    """The largest growth of the memory in use."""
    read_bytes: int = 0
    """The size of all decisions that were decoded."""


def watch_decisions(patch, count):
    """Pass the size of the decisions to `count` whenever some are decoded."""
    decode_stored, decode_all_stored = results.decode_stored, results.decode_all_stored

    def single(raw):
        count(len(raw))
        return decode_stored(raw)

    def several(raws):
        count(sum(map(len, raws)))
        return decode_all_stored(raws)

    patch.setattr(results, "decode_stored", single)
    patch.setattr(results, "decode_all_stored", several)


class WorkMeter:
    """Create the meter before the server, whose scheduler then uses the meter as its clock."""

    def __init__(self, patch):
        self._cost, self._thread = Cost(), threading.get_ident()
        self._decoded_units = self._began_units = self._sampled_units = self._base_bytes = 0
        # This accepts a profile function's arguments and counts its calls in C, at half the cost.
        self._count = lru_cache(maxsize=0)(slice)
        loop = asyncio.get_running_loop()
        patch.setattr(loop, "_run_once", partial(self._run_iteration, loop._run_once))
        patch.setitem(FairScheduler.__init__.__kwdefaults__, "clock", lambda: self._units * _UNIT_S)
        patch.setattr("bitnexus.node.books.read_budget.monotonic", lambda: 0)
        for module in [one for name, one in sys.modules.items() if name.startswith("bitnexus.")]:
            for name, value in list(vars(module).items()):
                if isinstance(value, msgspec.json.Decoder | msgspec.msgpack.Decoder):
                    counted = staticmethod(self._counted(value.decode, value.type))
                    patch.setattr(module, name, type("Decoder", (), {"decode": counted}))
        for codec in (msgspec.json, msgspec.msgpack):
            patch.setattr(codec, "decode", self._counted(codec.decode, Any))
        watch_decisions(patch, self._count_read)

    def _count_read(self, size_bytes):
        self._cost.read_bytes += size_bytes

    @property
    def _units(self):
        return self._count.cache_info().misses + self._decoded_units

    def _run_iteration(self, run_once):
        run_once()
        units = self._units
        self._cost.step_units = max(self._cost.step_units, units - self._began_units)
        self._began_units = units
        if units - self._sampled_units > _SAMPLE_UNITS:
            self._sampled_units = units
            self._sample_memory()

    def _counted(self, decode, shape):
        def counted(raw, **options):
            value = decode(raw, **options)
            units = len(raw) // (1 if options.get("type", shape) is Any else _TYPED_BYTES_PER_UNIT)
            if threading.get_ident() == self._thread:
                self._decoded_units += units
            if units > _SAMPLE_UNITS:
                self._sample_memory()
            return value

        return counted

    def _sample_memory(self):
        cost, used_bytes = self._cost, _memory_bytes()
        self._base_bytes = min(self._base_bytes, used_bytes)  # a release must not hide a growth
        cost.memory_bytes = max(cost.memory_bytes, used_bytes - self._base_bytes)

    @contextmanager
    def measure(self):
        """Yield the `Cost` of the `with` block."""
        gc.collect()
        self._began_units = self._sampled_units = self._units
        cost = self._cost = Cost()
        self._base_bytes = _memory_bytes()
        sys.setprofile(self._count)
        try:
            yield cost
        finally:
            sys.setprofile(None)
            self._cost = Cost()


class DecodeMeter:
    """Counts the bytes of the decisions that are decoded."""

    def __init__(self):
        self.total = 0

    def add(self, size_bytes):
        self.total += size_bytes

    def clock(self):
        return self.total * SECONDS_PER_BYTE

    @contextmanager
    def iterations(self):
        """Yield a list that receives the bytes of each event-loop iteration."""
        loop, sizes = asyncio.get_running_loop(), []

        def note(before):
            nonlocal handle
            sizes.append(self.total - before)
            handle = loop.call_soon(note, self.total)

        handle = loop.call_soon(note, self.total)
        yield sizes
        handle.cancel()
