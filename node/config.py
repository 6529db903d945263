"""The configuration of one node: `node.toml` in its data folder, read strictly.

A key that is unknown, missing, of another type or at odds with another key is refused with an error
that names the file and the key; nothing is guessed. Relies on tomllib and msgspec, and on the
core's limits; opens no socket and makes no folder.

    name = "node1"
    http_port = 8001
    postgres_dsn = "host=/run/postgresql dbname=ledger"
"""

from __future__ import annotations

import ipaddress
import json
import re
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.consensus.errors import PicklableError
from bitnexus.consensus.transaction import MAX_TRANSACTION_BYTES
from bitnexus.node.client_keys import parse_key
from bitnexus.node.files.text import TextFileError, read_text

if TYPE_CHECKING:
    from collections.abc import Mapping

NODE_FILE: Final = "node.toml"
GENESIS_FILE: Final = "genesis.json"
IDENTITY_FILE: Final = "identity.key"
LOCK_FILE: Final = "lock"
CHAIN_FOLDER: Final = "chain"
INDEX_FOLDER: Final = "index"

HEARTBEATS_PER_ELECTION: Final = 3
"""A follower must miss at least this many heartbeats before it doubts its leader."""

_MIB: Final = 1 << 20
_MAX_PORT: Final = 65_535
_MIN_HEARTBEAT_MS: Final = 5
_MAX_ELECTION_MS: Final = 600_000
_NAME: Final = re.compile(r"[a-z0-9-]{1,63}")
_ORIGIN: Final = re.compile(
    r"(?!http://.*:80$|https://.*:443$)[a-z][a-z0-9+.-]*://([a-z0-9._-]+|\[[0-9a-f:]+\])(:[0-9]+)?"
)
_HOST_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,253}")
_WRONG_TYPE: Final = re.compile(r"^(?P<detail>.*) - at `\$\.(?P<key>[^`]+)`$", re.DOTALL)
_WRONG_FIELD: Final = re.compile(r"^Object (contains unknown|missing required) field `(.*)`$")


class ConfigError(PicklableError, ValueError):
    """A configuration that cannot be used. `file` is None where it did not come from a file."""

    def __init__(self, *, file: Path | None, key: str, detail: str) -> None:
        """Word the error as `file: key: detail`, without the parts that are not known."""
        super().__init__(": ".join(part for part in (str(file or ""), key, detail) if part))
        self.file = file
        self.key = key
        self.detail = detail


class NodeConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Everything one node must be told. Checked when made: raises ConfigError.

    `data_dir` is the folder that holds `node.toml`, never a key in it: the folder can be moved.
    """

    data_dir: Path
    name: str
    """This node's name in the genesis file."""
    genesis_file: Path = Path(GENESIS_FILE)
    """The cluster's genesis; a relative path starts at the data folder."""
    identity_file: Path = Path(IDENTITY_FILE)
    """This node's secret key; a relative path starts at the data folder."""
    http_host: str = "127.0.0.1"
    """The address HTTP listens on; another than loopback needs an access file and a certificate."""
    http_port: int
    """The port HTTP listens on; 0 lets the system choose."""
    access_file: Path | None = None
    """The clients that HTTP lets in, see `node.access`; None: everybody."""
    tls_certificate: Path | None = None
    """The certificate chain by which HTTP is HTTPS, in PEM; None: it is plain."""
    tls_key: Path | None = None
    """Its secret key, in PEM; None: it stands in the file of the certificate."""
    insecure_http: bool = False
    """Allows HTTP that is plain, or lets everybody in, on an address that others can reach."""
    trusted_proxies: tuple[str, ...] = ()
    """Addresses and networks of the reverse proxies whose `X-Forwarded-For` names the client."""
    allowed_hosts: tuple[str, ...] = ()
    """Public names that a reverse proxy passes on; none is needed where tokens guard the node."""
    cors_origins: tuple[str, ...] = ()
    """Origins, such as `https://app.example`, whose web pages may call the HTTP API."""
    peer_bind: str | None = None
    """`host:port` where peers are received; None is the node's own peer address in the genesis."""
    client_bind: str | None = None
    """`host:port` where clients are received over ZeroMQ; None opens no such port."""
    client_keys: tuple[str, ...] = ()
    """The CURVE public keys of the clients that are let in there, in Z85 or hex; none: everybody,
    which on another address than loopback needs `insecure_clients`."""
    insecure_clients: bool = False
    """Lets every client in on an address that others can reach."""
    heartbeat_ms: int = 50
    election_timeout_min_ms: int = 300
    election_timeout_max_ms: int = 600
    postgres_dsn: str | None = None
    """Where checkpoints go, as libpq connection string; None keeps none."""
    queue_transactions: int = 100_000
    """Transactions that may wait to be sealed, before new ones are refused."""
    queue_bytes: int = 64 * _MIB
    """Their bytes."""
    queue_wait_ms: int = 500
    """How long a transaction may have to wait for its commit; beyond that new ones are refused."""
    event_streams: int = 1_000
    """Clients that may follow the chain by server-sent events at a time."""
    map_bytes: int = 64 * _MIB
    """The chain's first LMDB map; it grows by itself."""
    scrub_mb_per_s: int = 2
    """How fast the chain is read in search of damage, at most; 0 does not search."""
    scrub_pause_s: int = 3_600
    """How long to rest after the whole chain has been read."""
    max_map_bytes: int = 0
    """The size at which the chain's file counts as full, as on a disk of that size; 0 for none.
    A node that is full takes it from `node.toml` anew, where there is one, whatever it was here."""
    reserve_bytes: int = 128 * _MIB
    """What blocks leave free on the disk, for votes; the index leaves a quarter of it."""

    def __repr__(self) -> str:
        """Return the settings but for the connection string, which may hold a password."""
        fields = {name: getattr(self, name) for name in self.__struct_fields__}
        if self.postgres_dsn is not None:
            fields["postgres_dsn"] = "..."
        shown = ", ".join(f"{name}={value!r}" for name, value in fields.items())
        return f"{type(self).__name__}({shown})"

    @property
    def index_reserve_bytes(self) -> int:
        """What the index leaves free: less than the chain, so that what is committed is indexed."""
        return self.reserve_bytes // 4

    def __post_init__(self) -> None:
        """Make paths absolute and check the keys against each other."""
        folder = Path(self.data_dir).absolute()
        msgspec.structs.force_setattr(self, "data_dir", folder)
        msgspec.structs.force_setattr(self, "genesis_file", folder / self.genesis_file)
        msgspec.structs.force_setattr(self, "identity_file", folder / self.identity_file)
        for key in ("access_file", "tls_certificate", "tls_key"):
            if (path := getattr(self, key)) is not None:
                msgspec.structs.force_setattr(self, key, folder / path)
        _check(self)

    @property
    def chain_dir(self) -> Path:
        """Where the chain is."""
        return self.data_dir / CHAIN_FOLDER

    @property
    def index_dir(self) -> Path:
        """Where the look-ups derived from the chain are."""
        return self.data_dir / INDEX_FOLDER


def load_config(path: Path) -> NodeConfig:
    """The configuration in `path`: a `.toml` file, or the data folder that holds `node.toml`.

    Raises:
        ConfigError: the file is absent or unreadable, or a key is not what it must be.
    """
    file = path if path.suffix == ".toml" else path / NODE_FILE
    document = read_toml(file)
    if "data_dir" in document:
        raise ConfigError(
            file=file, key="data_dir", detail="is no key: it is the folder that holds this file"
        )
    document["data_dir"] = str(file.absolute().parent)
    try:
        return msgspec.convert(document, NodeConfig, strict=True, dec_hook=_decode_path)
    except msgspec.ValidationError as error:
        raise error_in(error, file) from error


def dump_toml(document: Mapping[str, object]) -> str:
    """A flat TOML document of text, lists of it, whole numbers and booleans: all as in JSON."""
    text = "".join(
        f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in document.items()
    )
    # JSON lets this one control character stand unescaped, TOML does not.
    return text.replace("\x7f", "\\u007f")


def split_address(address: str, *, least_port: int = 1) -> tuple[str, int]:
    """The host and port of `host:port`; an IPv6 host stands in brackets.

    Raises:
        ValueError: it is not of that form, or the port is not `least_port` to 65535.
    """
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"{address!r} is not host:port: an IPv6 host stands in brackets")
    if not colon or not host or not port.isascii() or not port.isdigit():
        raise ValueError(f"{address!r} is not host:port")
    if not least_port <= int(port) <= _MAX_PORT:
        raise ValueError(f"{address!r}: the port is not {least_port} to {_MAX_PORT}")
    return host, int(port)


def join_address(host: str, port: int) -> str:
    """`host:port`, the inverse of `split_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def url_of(address: str, *, beside: str = "http://") -> str:
    """`host:port` as a URL that works from this machine: a wildcard is every address.

    `beside` is the URL of another node: those of one cluster are all served by TLS, or none.
    """
    scheme = beside.partition("://")[0]
    host, port = split_address(address)
    try:
        known = ipaddress.ip_address(host)
    except ValueError:
        return f"{scheme}://{join_address(host, port)}"
    if known.is_unspecified:
        host = "::1" if isinstance(known, ipaddress.IPv6Address) else "127.0.0.1"
    return f"{scheme}://{join_address(host, port)}"


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach `host`, judged without asking a name server."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def read_toml(file: Path) -> dict[str, object]:
    """The document in a file; raises ConfigError."""
    try:
        return tomllib.loads(read_text(file))
    except FileNotFoundError as error:
        raise ConfigError(file=file, key="", detail="there is no such file") from error
    except OSError as error:
        raise ConfigError(file=file, key="", detail=f"{error.strerror}") from error
    except TextFileError as error:
        raise ConfigError(file=file, key="", detail=str(error)) from error
    except (ValueError, RecursionError) as error:  # also of numbers too long, and lists too deep
        raise ConfigError(file=file, key="", detail=f"is not TOML: {error}") from error


def _decode_path(kind: type, value: object) -> Path:
    assert kind is Path
    if not isinstance(value, str) or not value or "\0" in value:
        raise TypeError("Expected a path as non-empty text")
    return Path(value)


def error_in(error: msgspec.ValidationError, file: Path, *, table: str = "") -> ConfigError:
    """The error of msgspec or of `_check`, with the file's name and the key in front.

    `table` is the one of the document that was converted, if not all of it was.
    """
    prefix = f"{table}." if table else ""
    if isinstance(error.__cause__, ConfigError):
        return ConfigError(file=file, key=error.__cause__.key, detail=error.__cause__.detail)
    text = str(error)
    if located := _WRONG_TYPE.match(text):
        detail = located["detail"]
        return ConfigError(
            file=file,
            key=prefix + located["key"],
            detail=detail[:1].lower() + detail[1:].replace("`", ""),
        )
    field = _WRONG_FIELD.match(text)
    if field is None:  # it is about the whole of it
        return ConfigError(
            file=file, key=table, detail=text[:1].lower() + text[1:].replace("`", "")
        )
    unknown = f"is no key of a {'client' if table else 'node'}"
    detail = unknown if field[1] == "contains unknown" else "is missing"
    return ConfigError(file=file, key=prefix + field[2], detail=detail)


def _check(config: NodeConfig) -> None:
    """Check each value's range, then the keys against each other. Raises ConfigError."""
    if not _NAME.fullmatch(config.name):
        raise _refusal("name", "must be 1 to 63 of a-z, 0-9 and -")
    if not 0 <= config.http_port <= _MAX_PORT:
        raise _refusal("http_port", f"must be 0 to {_MAX_PORT}")
    _check_addresses(config)
    _check_timing(config)
    if config.postgres_dsn is not None and not config.postgres_dsn.strip():
        raise _refusal("postgres_dsn", "is empty: leave the key out to keep no checkpoints")
    _check_limits(config)
    if config.map_bytes < _MIB:
        raise _refusal("map_bytes", f"must be at least {_MIB}")
    if config.reserve_bytes < _MIB:
        raise _refusal("reserve_bytes", f"must be at least {_MIB}")
    if config.max_map_bytes and config.max_map_bytes < 2 * config.reserve_bytes:
        detail = "must be 0, or at least twice reserve_bytes"
        raise _refusal("max_map_bytes", detail)
    if config.scrub_mb_per_s < 0:
        raise _refusal("scrub_mb_per_s", "must not be negative: 0 does not search for damage")
    if config.scrub_pause_s < 0:
        raise _refusal("scrub_pause_s", "must not be negative")


def _check_limits(config: NodeConfig) -> None:
    if config.queue_transactions < 1:
        raise _refusal("queue_transactions", "must be at least 1")
    if config.queue_bytes < MAX_TRANSACTION_BYTES:
        raise _refusal("queue_bytes", f"must hold one transaction: {MAX_TRANSACTION_BYTES}")
    if config.queue_wait_ms < 1:
        raise _refusal("queue_wait_ms", "must be at least 1")
    if config.event_streams < 0:
        raise _refusal("event_streams", "must not be negative: 0 allows none")


def _check_addresses(config: NodeConfig) -> None:
    if not config.http_host:
        raise _refusal("http_host", "is empty")
    if config.tls_key is not None and config.tls_certificate is None:
        raise _refusal("tls_key", "is of no use without tls_certificate")
    is_secure = config.access_file is not None and config.tls_certificate is not None
    if not (is_secure or config.insecure_http or is_loopback(config.http_host)):
        needs = "access_file and tls_certificate, or insecure_http = true"
        detail = f"{config.http_host} is not loopback: HTTP there needs {needs}"
        raise _refusal("http_host", detail)
    for name in config.allowed_hosts:
        if not _HOST_NAME.fullmatch(name):
            raise _refusal("allowed_hosts", f"{name!r} is no name of a host, which has no port")
    for origin in config.cors_origins:
        if not _ORIGIN.fullmatch(origin):
            detail = (
                f"{origin!r} is not an origin. Write scheme://host[:port] in lower case, without a "
                "path, a wildcard or the default port"
            )
            raise _refusal("cors_origins", detail)
    if config.peer_bind is not None:
        try:
            split_address(config.peer_bind)
        except ValueError as error:
            raise _refusal("peer_bind", str(error)) from error
    for text in config.trusted_proxies:
        try:
            ipaddress.ip_network(text)
        except ValueError as error:
            raise _refusal("trusted_proxies", str(error)) from error
    _check_clients(config)


def _check_clients(config: NodeConfig) -> None:
    for text in config.client_keys:
        try:
            parse_key(text)
        except ValueError as error:
            raise _refusal("client_keys", f"{text!r} {error}") from error
    if config.client_bind is None:
        return
    try:
        host, _ = split_address(config.client_bind)
    except ValueError as error:
        raise _refusal("client_bind", str(error)) from error
    if not (config.client_keys or config.insecure_clients or is_loopback(host)):
        detail = f"{host} is not loopback: there it needs client_keys, or insecure_clients = true"
        raise _refusal("client_bind", detail)


def _check_timing(config: NodeConfig) -> None:
    low, high = config.election_timeout_min_ms, config.election_timeout_max_ms
    if config.heartbeat_ms < _MIN_HEARTBEAT_MS:
        raise _refusal("heartbeat_ms", f"must be at least {_MIN_HEARTBEAT_MS}")
    if low < HEARTBEATS_PER_ELECTION * config.heartbeat_ms:
        raise _refusal(
            "election_timeout_min_ms",
            f"must be at least {HEARTBEATS_PER_ELECTION} heartbeats of {config.heartbeat_ms} ms",
        )
    if not low < high <= _MAX_ELECTION_MS:
        raise _refusal(
            "election_timeout_max_ms",
            f"must be above election_timeout_min_ms ({low}) and at most {_MAX_ELECTION_MS}",
        )


def _refusal(key: str, detail: str) -> ConfigError:
    return ConfigError(file=None, key=key, detail=detail)
