"""Runs a command with a delay on every TCP round trip and on every sync.

Usage: `python -m tools.bench.zones [--delay-ms 1] COMMAND...`, as root, with `cc`, `ip` and `nft`.

The command gets its own network namespace, in which nftables redirects every connection to
`relay.c`. Unlike netem, the relay also works on kernels without traffic control. `slow_sync.c` is
preloaded into the command and its descendants.
"""

import argparse
import ctypes
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from bitnexus.cluster.local.child import launcher

_CLONE_NEWNET: Final = 0x4000_0000
_MAX_DELAY_MS: Final = 1_000
_RELAY_PRIORITY: Final = -15
"""A real network does not wait for a busy processor."""
_RULES: Final = """
add table ip zones
add chain ip zones out { type nat hook output priority -100; }
add rule ip zones out meta mark 0 meta l4proto tcp redirect to :%d
"""


def run(command: list[str], delay_us: int) -> int:
    """Move this process to a new network namespace, run the command, and return its exit code."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}")
    _call("ip", "link", "set", "lo", "up")
    with (
        TemporaryDirectory(dir="/tmp") as name,  # TMPDIR may be private or forbid execution
        socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN) as listener,
    ):
        Path(name).chmod(0o755)  # PostgreSQL runs as another user
        program = _compile(Path(name, "relay"), delay_us // 2)
        library = _compile(Path(name, "slow_sync"), delay_us, "-shared", "-fPIC")
        _call("nft", _RULES % listener.getsockname()[1])
        with subprocess.Popen([*launcher(), program], stdin=listener.fileno()) as relay:
            try:
                os.setpriority(os.PRIO_PROCESS, relay.pid, _RELAY_PRIORITY)
                return subprocess.call(command, env={**os.environ, "LD_PRELOAD": library})
            finally:
                relay.kill()


def _compile(output: Path, delay_us: int, *options: str) -> str:
    source = Path(__file__).with_name(f"{output.name}.c")
    _call("cc", "-O2", f"-DDELAY_US={delay_us}", *options, "-o", output, source)
    return str(output)


def _call(*command: str | Path) -> None:
    subprocess.run(command, check=True, umask=0o022)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tools.bench.zones", description="Run a command in emulated zones."
    )
    parser.add_argument(
        "--delay-ms",
        type=float,
        default=1,
        help="milliseconds to add to every TCP round trip and every sync (default: 1)",
    )
    parser.add_argument("command", nargs=argparse.REMAINDER, help="a program and its arguments")
    arguments = parser.parse_args()
    command = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    if not 0 <= arguments.delay_ms <= _MAX_DELAY_MS:
        parser.error(f"--delay-ms must be from 0 to {_MAX_DELAY_MS}, not {arguments.delay_ms:g}")
    if not command:
        parser.error("specify a command, such as: .venv/bin/python -m tools.bench --quick")
    if not shutil.which(command[0]):
        parser.error(f"the program {command[0]!r} was not found or is not executable")
    try:
        return run(command, round(1_000 * arguments.delay_ms))
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"tools.bench.zones: {error}. It needs root, cc, ip and nft.", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
