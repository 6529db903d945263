"""Private network namespaces on one bridge, each with its own hosts file and no route outside."""

import ctypes
import itertools
import select
import shutil
import socket
import socketserver
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

HUB = "10.77.0.1"
_HOLDER = "ip link set lo up && echo up && exec cat"
_WITH_HOSTS = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"')
_HOSTS_BYTES = 4096


class Host:
    """A network namespace that lasts until `close`, or until this process ends."""

    def __init__(self, hosts_file):
        self._hosts_file, self._text = hosts_file, None
        hosts_file.touch()
        command = ["unshare", "--net", "sh", "-c", _HOLDER]
        self._holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert b"up\n" == self._holder.stdout.readline()
        self.pid = self._holder.pid
        enter = (shutil.which("nsenter"), f"--target={self.pid}", "--net")
        self.prefix = [*enter, *_WITH_HOSTS, str(hosts_file)]
        self.resolve({})

    def resolve(self, addresses):
        """Replace the host names. The file is a mount point, so it is overwritten in one write."""
        names = {"localhost": "127.0.0.1"} | addresses
        text = "".join(f"{address} {name}\n" for name, address in names.items())
        if text != self._text:
            with self._hosts_file.open("r+") as file:
                file.write(text.ljust(_HOSTS_BYTES, "\n"))
            self._text = text

    def ip(self, *commands):
        command = [*self.prefix, "ip", "-batch", "-"]
        subprocess.run(command, input="\n".join(commands), text=True, check=True)

    def enter(self):
        """Move the calling thread into this namespace."""
        with Path(f"/proc/{self.pid}/ns/net").open() as file:
            assert 0 == ctypes.CDLL(None).setns(file.fileno(), 0)

    def call(self, function, *arguments):
        """Call a function in this namespace."""
        with ThreadPoolExecutor(1, initializer=self.enter) as pool:
            return pool.submit(function, *arguments).result()

    def close(self):
        self._holder.kill()
        self._holder.communicate()


class Hub(Host):
    """The namespace of the control plane and of the operator's commands."""

    def __init__(self, hosts_file):
        super().__init__(hosts_file)
        self._numbers = itertools.count(2)
        self.ip(
            "link add name hub address 02:00:00:00:00:01 type bridge",
            f"address add {HUB}/16 dev hub",
            "link set dev hub up",
        )

    def connect(self, host, *, ipv6):
        """Connect a host, and return its address, which no earlier host had."""
        number = next(self._numbers)
        address = f"10.77.{number // 256}.{number % 256}"
        self.ip(
            f"link add name pod{number} type veth peer name eth0 netns {host.pid}",
            f"link set dev pod{number} master hub up",
        )
        host.ip(f"address add {address}/16 dev eth0", "link set dev eth0 up")
        if not ipv6:
            return address
        self.ip("address replace fd00::1/64 dev hub nodad")
        host.ip(f"address add fd00::{number}/64 dev eth0 nodad")
        return f"fd00::{number}"

    @contextmanager
    def exposing(self, port):
        """Yield an address at which pods reach a server on the test's own loopback port."""
        with self.call(socketserver.ThreadingTCPServer, (HUB, 0), _Forwarder) as server:
            server.upstream, server.daemon_threads = port, True
            threading.Thread(target=server.serve_forever).start()
            try:
                yield f"{HUB}:{server.server_address[1]}"
            finally:
                server.shutdown()


class _Forwarder(socketserver.BaseRequestHandler):
    def handle(self):
        target = ("127.0.0.1", self.server.upstream)
        with suppress(ConnectionError), socket.create_connection(target) as upstream:
            other = {self.request: upstream, upstream: self.request}
            while data := (source := select.select(list(other), [], [])[0][0]).recv(1 << 16):
                other[source].sendall(data)
