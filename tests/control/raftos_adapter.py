"""raftos 0.2.6 on current Python: the known-bad control that the ledger is compared with.

`patched_raftos()` returns the library with the patches below. They change how it calls asyncio and
msgpack, never the behaviour of its leader, candidate or follower.

As a program, this module is one node of a UDP cluster: `python -m tests.control.raftos_adapter NODE
--cluster NODE NODE NODE --log-path DIRECTORY`. It reads commands as JSON lines on stdin, responds
on stdout, and exits at EOF. It needs the `control` requirements, which `./tools/dev test` installs.
Datagrams are not encrypted, because raftos needs an optional library for that.
"""

import argparse
import asyncio
import functools
import importlib
import json
import logging
import sys
from types import ModuleType, SimpleNamespace

HEARTBEAT_S = 0.15
"""Half of the default, so that an election takes one or two seconds instead of three."""
POLL_S = 0.01


class ControlNotInstalledError(Exception):
    """raftos is not in this environment."""


def patched_raftos():
    """Return the patched library. Raises ControlNotInstalledError if it is missing."""
    # Silence the warning at import that datagrams will not be encrypted.
    logging.getLogger("raftos").setLevel(logging.ERROR)
    try:
        raftos = importlib.import_module("raftos")
        msgpack = importlib.import_module("msgpack")
    except ImportError as error:
        raise ControlNotInstalledError(
            "raftos 0.2.6 is not installed: `./tools/dev test` installs it from "
            "tools/requirements-control.lock, without its dependencies"
        ) from error
    if not isinstance(raftos.server.asyncio, AsyncioWithLoopArgument):
        raftos.server.asyncio = AsyncioWithLoopArgument("asyncio")
        raftos.state.asyncio = AsyncioWithErrorInFutures("asyncio")
        patch_serializer(raftos, msgpack)
        patch_locks(raftos)
        patch_log(raftos)
    return raftos


class AsyncioWithLoopArgument(ModuleType):
    """asyncio as `raftos.server` expects it: Python 3.10 removed the `loop` argument of Queue."""

    def __getattr__(self, name):
        return getattr(asyncio, name)

    @staticmethod
    def Queue(*, loop):  # noqa: N802 - asyncio's name
        """Return a queue for the running loop, which must be `loop`."""
        assert loop is asyncio.get_running_loop(), "a node lives in one loop"
        return asyncio.Queue()


class AsyncioWithErrorInFutures(ModuleType):
    """asyncio as `raftos.state` expects it: Python 3.8 moved the exception that it catches.

    Without this patch, a follower aborts the current message whenever it applies an entry.
    """

    futures = SimpleNamespace(InvalidStateError=asyncio.InvalidStateError)

    def __getattr__(self, name):
        return getattr(asyncio, name)


def patch_serializer(raftos, msgpack):
    """Restore the old decoding: msgpack 1.0 removed `encoding` and restricts map keys."""

    def unpack(data):
        return msgpack.unpackb(data, use_list=True, raw=False, strict_map_key=False)

    raftos.serializers.MessagePackSerializer.unpack = staticmethod(unpack)


def patch_locks(raftos):
    """Lock with `async with`, because Python 3.9 removed `with await lock`."""

    def locking(method):
        @functools.wraps(method)
        async def locked(self, *args, **kwargs):
            async with self.lock:
                return await method(self, *args, **kwargs)

        return locked

    replicator = raftos.replicator
    for container, names in (
        (replicator.ReplicatedDict, ("update", "pop", "delete")),
        (replicator.ReplicatedList, ("append", "extend")),
    ):
        for name in names:
            setattr(container, name, locking(getattr(container, name).__wrapped__))


def patch_log(raftos):
    """Read a log's lines without their trailing newlines.

    The published code passes the newline to msgpack, which rejects it as extra data, as the msgpack
    of that time did. No log can be read back, and every fifth write of a running node fails. The
    patch does not fix newline bytes within an entry.
    """

    def read(self):
        with open(self.filename, "rb") as file:  # noqa: PTH123 - raftos stores a string
            return [self.serializer.unpack(line.removesuffix(b"\n")) for line in file]

    log = raftos.state.Log
    log.read_as_published = log.read
    log.read = read


def configure(raftos, *, log_path):
    """Configure the library. Its configuration is global to the process."""
    raftos.configure(
        {
            "log_path": log_path,
            "heartbeat_interval": HEARTBEAT_S,
            "cryptor": importlib.import_module("raftos.cryptors").DummyCryptor,
        }
    )


async def answer(raftos, command):
    """Run one command: `leader`, `update` (of a replicated dict, on the leader) or `applied`."""
    match command["do"]:
        case "leader":
            await raftos.state.State.wait_for_election_success()
            return {"leader": raftos.get_leader()}
        case "update":
            try:
                await raftos.ReplicatedDict(name=command["name"]).update(command["values"])
            except raftos.exceptions.NotALeaderException as error:
                return {"error": str(error)}
            return {"updated": command["name"]}
        case "applied":
            return {"applied": await applied(raftos, command["name"], command["values"])}
    raise ValueError(f"unknown command {command}")


async def applied(raftos, name, values):
    """Wait until this node's own state machine holds these values under that name."""
    (node,) = raftos.server.Node.nodes
    machine = node.state.state_machine
    while not machine.exists(name) or machine[name] != values:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(POLL_S)
    return values


async def serve(address, *, cluster, log_path):
    """Run one node until stdin ends."""
    raftos = patched_raftos()
    configure(raftos, log_path=log_path)
    await raftos.register(address, cluster=cluster)
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    while line := await reader.readline():
        print(json.dumps(await answer(raftos, json.loads(line))), flush=True)  # noqa: T201 - the test reads stdout
    raftos.stop()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("address")
    parser.add_argument("--cluster", nargs="+", required=True)
    parser.add_argument("--log-path", required=True)
    arguments = parser.parse_args()
    node = serve(arguments.address, cluster=arguments.cluster, log_path=arguments.log_path)
    asyncio.run(node)


if __name__ == "__main__":
    main()
