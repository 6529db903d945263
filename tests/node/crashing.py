"""Runs a command with tiny batches, and kills it with SIGKILL after the Nth call of a function."""

from tests.storage.builders import start_python

_PROGRAM = """
import itertools, os, pkgutil, signal, sys
from bitnexus.cluster.cli.app import app

if sys.argv[3:5] == ["node", "run"]:
    from bitnexus.node.runtime.copies import bulk_copy
    from bitnexus.node.runtime.disk import deferred_audit
    bulk_copy.MIN_BLOCKS, bulk_copy.BATCH_BLOCKS, deferred_audit.RANGE_BLOCKS = 70, 70, 50
else:
    from bitnexus.cluster.offline import chain_builder, pipeline
    chain_builder._SAVE_BLOCKS, pipeline.RANGE_BYTES = 10, 2_000

place, _, name = sys.argv[1].rpartition(".")
owner, calls = pkgutil.resolve_name("bitnexus." + place), itertools.count(1)
original = getattr(owner, name)

def deadly(*arguments, **options):
    result = original(*arguments, **options)
    if next(calls) == int(sys.argv[2]):
        os.kill(os.getpid(), signal.SIGKILL)
    return result

setattr(owner, name, deadly)
app(args=sys.argv[3:])
"""


def crash(function, call, *arguments):
    """Return the standard error of the killed command. It ends only if no worker is left."""
    with start_python(_PROGRAM, function, str(call), *map(str, arguments)) as process:
        try:
            _, errors = process.communicate(timeout=240)
        finally:
            process.kill()
    assert process.returncode == -9, errors
    return errors
