"""The first use of a type from several threads."""

import subprocess
import sys

DECODE_CONCURRENTLY = """
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec

from bitnexus.node.json_types import resolved

sys.setswitchinterval(1e-6)
barrier = threading.Barrier(3)


def decode(shape):
    barrier.wait()
    return msgspec.json.decode(b'{"inner": {"a": [7], "b": {}}}', type=resolved(shape)).inner.a


with ThreadPoolExecutor(3) as pool:
    for _ in range(300):
        inner = msgspec.defstruct("Inner", [("a", "list[int] | None"), ("b", "dict[str, int]")])
        outer = msgspec.defstruct("Outer", [("inner", inner)])
        assert [[7]] * 3 == list(pool.map(decode, [outer] * 3))
"""


def test_threads_decode_a_new_type_concurrently():
    """This runs in a subprocess, because the failure is a segmentation fault."""
    done = subprocess.run(
        [sys.executable, "-c", DECODE_CONCURRENTLY], capture_output=True, text=True, check=False
    )
    assert 0 == done.returncode, done.stderr
