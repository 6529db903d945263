"""Hosts with their own names and addresses, in mount and network namespaces."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

NAMESPACE = ("unshare", "--mount", "--propagation", "private")
NAMES = ("node1", "node2", "node3")
OF_HOSTS = Path("/etc/netns")
"""The per-namespace files that `ip netns exec` mounts over /etc."""


def may_mount():
    """Return whether the process is root and can create a mount namespace."""
    if os.geteuid() != 0 or shutil.which("unshare") is None:
        return False
    return subprocess.run([*NAMESPACE, "true"], capture_output=True, check=False).returncode == 0


NEEDS_NAMESPACES = [
    pytest.mark.skipif(
        not may_mount() or shutil.which("ip") is None, reason="needs root, namespaces and iproute2"
    ),
]


class Hosts:
    """A network namespace for each name, and one for clients that joins them."""

    def __init__(self, stack, base):
        self.file = base / "hosts"
        self.places = {name: f"bnx{os.getpid()}-{name[-1]}" for name in (*NAMES, "client0")}
        self.addresses = {name: f"10.77.0.{number}" for number, name in enumerate(NAMES, 1)}
        self.write()
        for place in self.places.values():
            self.ip("netns", "add", place)
            stack.callback(self.ip, "netns", "del", place)
            (OF_HOSTS / place).mkdir(parents=True)
            stack.callback(shutil.rmtree, OF_HOSTS / place)
            (OF_HOSTS / place / "hosts").symlink_to(self.file)
            self.ip("-n", place, "link", "set", "lo", "up")
        hub = ("-n", self.places["client0"])
        self.ip(*hub, "link", "add", "hub", "type", "bridge")
        self.ip(*hub, "addr", "add", "10.77.0.99/24", "dev", "hub")
        self.ip(*hub, "link", "set", "hub", "up")
        for name, address in self.addresses.items():
            ends = ("type", "veth", "peer", "name", "eth0", "netns", self.places[name])
            self.ip(*hub, "link", "add", name, *ends)
            self.ip(*hub, "link", "set", name, "master", "hub", "up")
            self.ip("-n", self.places[name], "addr", "add", f"{address}/24", "dev", "eth0")
            self.ip("-n", self.places[name], "link", "set", "eth0", "up")

    def ip(self, *arguments):
        subprocess.run(["ip", *arguments], check=True)

    def write(self):
        lines = (f"{address} {name}\n" for name, address in self.addresses.items())
        self.file.write_text("127.0.0.1 localhost\n" + "".join(lines))

    def move(self, name, address):
        own = ("-n", self.places[name], "addr")
        self.ip(*own, "del", f"{self.addresses[name]}/24", "dev", "eth0")
        self.ip(*own, "add", f"{address}/24", "dev", "eth0")
        self.addresses[name] = address
        self.write()

    def prefix(self, name):
        """Return the command prefix that runs a program on a host."""
        return "ip", "netns", "exec", self.places[name]
