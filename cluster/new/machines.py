"""Validates the names, addresses and ports of a new cluster before any file is written."""

import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.consensus.membership.members import MAX_MEMBERS, Member
from bitnexus.node.config import is_loopback, join_address, split_address

PEER_PORT: Final = 7001
HTTP_PORT: Final = 8001
_MAX_PORT: Final = 65_535
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
"""The pattern for names: the genesis rule, minus a leading `-`, which looks like an option."""
_LABEL: Final = r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_HOST: Final = re.compile(rf"(?=.{{1,253}}$)(?:{_LABEL}\.)*(?!\d+$){_LABEL}")


@dataclass(frozen=True, slots=True)
class Machine:
    name: str
    host: str
    peer_port: int
    http_port: int

    @property
    def is_named(self) -> bool:
        """True if the host is a DNS name rather than an IP address."""
        try:
            ipaddress.ip_address(self.host)
        except ValueError:
            return True
        return False

    @property
    def peer(self) -> str:
        return join_address(self.host, self.peer_port)

    @property
    def http(self) -> str:
        return join_address(self.host, self.http_port)


def plan_machines(
    hosts: Sequence[str],
    *,
    names: Sequence[str] = (),
    peer_ports: Sequence[int] = (PEER_PORT,),
    http_ports: Sequence[int] = (HTTP_PORT,),
) -> tuple[Machine, ...]:
    """Return a Machine for each host. A single port applies to all hosts.

    Raises:
        CommandError: a value is invalid, or two nodes would share a name or an address.
    """
    if not 1 <= len(hosts) <= MAX_MEMBERS:
        raise _usage_error(
            f"--nodes: a cluster must have 1 to {MAX_MEMBERS} nodes, not {len(hosts)}"
        )
    names = names or [f"node{number}" for number in range(1, len(hosts) + 1)]
    if len(names) != len(hosts):
        raise _usage_error(f"--names has {len(names)} names for {len(hosts)} nodes")
    for name in names:
        check_name(name, option="--names")
        if names.count(name) > 1:
            raise _usage_error(f"--names: {name} is given twice")
    machines = tuple(
        Machine(name, checked_host(host), peer_port, http_port)
        for name, host, peer_port, http_port in zip(
            names,
            hosts,
            _one_each(peer_ports, len(hosts), "--peer-port"),
            _one_each(http_ports, len(hosts), "--http-port"),
            strict=True,
        )
    )
    _refuse_mixed_loopback(machines)
    _refuse_shared_ports(machines)
    return machines


def default_ports(members: Sequence[Member], *, lost: Member | None, host: str) -> tuple[int, int]:
    """Return the peer port and the HTTP port for a node that joins these members.

    A node that replaces the member `lost` gets the ports of that member. Otherwise it gets the port
    that all members use, or the next unused higher port.
    """
    if lost is not None:
        return split_address(lost.peer)[1], split_address(lost.http)[1]
    on_host = [one for one in members if split_address(one.peer)[0] == host]
    peer_ports = {split_address(one.peer)[1] for one in members}
    http_ports = {split_address(one.http)[1] for one in members}
    used = peer_ports | http_ports

    def choose(ports: set[int]) -> int:
        port = max(ports)
        while (on_host or len(ports) > 1) and port in used:
            port += 1
        used.add(port)
        return port

    return choose(peer_ports), choose(http_ports)


def check_name(name: str, *, option: str) -> None:
    if not _NAME.fullmatch(name):
        detail = "must be 1 to 63 characters from a-z, 0-9 and -, and must not start with -"
        raise _usage_error(f"{option}: {name!r} {detail}")


def checked_host(text: str) -> str:
    """Return a normalized IP address or host name.

    Raises:
        CommandError: `text` is invalid, or is a wildcard or multicast address.
    """
    try:
        address = ipaddress.ip_address(text.removeprefix("[").removesuffix("]"))
    except ValueError:
        if not _HOST.fullmatch(text):
            detail = "is not an IP address or host name (set ports with --peer-port, --http-port)"
            raise _usage_error(f"{text!r} {detail}") from None
        return text.lower()
    if address.is_unspecified or address.is_multicast:
        raise _usage_error(f"{text} is a wildcard or multicast address: use the node's own address")
    return str(address)


def _one_each(ports: Sequence[int], count: int, option: str) -> Sequence[int]:
    for port in ports:
        if not 1 <= port <= _MAX_PORT:
            raise _usage_error(f"{option}: {port} is not between 1 and {_MAX_PORT}")
    if len(ports) == 1:
        return tuple(ports) * count
    if len(ports) != count:
        raise _usage_error(
            f"{option} has {len(ports)} ports for {count} nodes: pass one port, or one per node"
        )
    return ports


def _refuse_mixed_loopback(machines: Sequence[Machine]) -> None:
    local = [one.host for one in machines if is_loopback(one.host)]
    if local and len(local) < len(machines):
        raise _usage_error(
            f"--nodes: {local[0]} is a loopback address, which other hosts cannot reach"
        )


def _refuse_shared_ports(machines: Sequence[Machine]) -> None:
    uses: dict[tuple[str, int], str] = {}
    for one in machines:
        for port, what in ((one.peer_port, "peers"), (one.http_port, "HTTP")):
            use = f"{what} of {one.name}"
            first = uses.setdefault((one.host, port), use)
            if first != use:
                remedy = "nodes on the same host need different ports (--peer-port, --http-port)"
                where = join_address(one.host, port)
                raise _usage_error(f"{where} is used twice, for {first} and for {use}: {remedy}")


def _usage_error(detail: str) -> CommandError:
    return CommandError(detail, ExitCode.USAGE)
