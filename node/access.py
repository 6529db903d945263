"""Authorization over HTTP: the clients of the access file, their tokens and their rights.

A token is 32 random bytes, so that its SHA-256, which is all that the file has of it, tells nothing
and needs no salt. Every node has the same file, and reads it again when it changes. The commands
that change it replace it in one step, and leave alone what people wrote into it. Knows no HTTP;
relies on the configuration's way to read TOML, and on flock.

Tokens in the chain would stay there for ever, and none could be added or taken away while there is
no majority, when an administrator is needed most. Signed tokens would need a list of those that
were taken back.

    [billing]
    token = "sha256:<64 hex digits>"
    may = ["record", "read"]
    users = ["shop-*", "alice"]     # may be left out: then for all users
    expires = 2027-03-01T00:00:00Z  # optional
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import re
import secrets
import time
import tomllib
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import msgspec
from msgspec import UNSET, UnsetType

from bitnexus.consensus.block import InvalidTransactionError, encode_transaction
from bitnexus.node.config import ConfigError, dump_toml, error_in, read_toml
from bitnexus.node.files.staged import sync_directory, write_atomically
from bitnexus.node.files.text import utf8_chunks
from bitnexus.node.rights import ALL_RIGHTS, Right

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from pathlib import Path

_PREFIX: Final = "bnx_"
"""By it, who finds a token where none should be knows what it opens."""
_TOKEN_BYTES: Final = 32
_DIGEST: Final = re.compile("sha256:([0-9a-f]{64})")
_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,63}")
_ANY_REST: Final = "*"
STRICT_IDS: Final = " strict-ids"
"""The entry of `users` that sets `Client.strict_ids`.

It is not a key of its own because version 0.2 refuses a file with unknown keys, which would prevent
a downgrade. No version records a new transaction for this user: the name begins with a space.
"""
_LOCK_TIMEOUT_S: Final = 10.0
"""How long to wait for other commands; each takes some milliseconds."""
_LOCK_POLL_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class Users:
    """Some users: those with one of `ids`, and those whose id begins with one of `prefixes`."""

    ids: frozenset[str]
    prefixes: tuple[str, ...]

    def __contains__(self, user_id: str) -> bool:
        return user_id in self.ids or user_id.startswith(self.prefixes)

    @property
    def patterns(self) -> list[str]:
        """As the access file has them."""
        return sorted([*self.ids, *(prefix + _ANY_REST for prefix in self.prefixes)])


class Client(NamedTuple):
    """Somebody who is let in."""

    name: str
    rights: frozenset[Right]
    """What it may do with the data of all users: nothing where it is held to some.

    So a call that does not look at the users it tells of refuses such a client.
    """
    users: Users | None = None
    """The users that it is held to; None: it is held to none."""
    rights_for_users: frozenset[Right] = frozenset()
    """What it may do with the data of these alone."""
    strict_ids: bool = False
    """Whether the client must send the key of each derived id. See `require_own_ids`."""
    expires: datetime | None = None

    def is_expired(self, now_s: float) -> bool:
        """Return whether the token has expired at the given Unix time."""
        return self.expires is not None and self.expires.timestamp() <= now_s

    @property
    def may(self) -> frozenset[Right]:
        """Its rights as the access file has them."""
        return self.rights | self.rights_for_users


ANYBODY: Final = Client("anybody", ALL_RIGHTS)
"""Who asks a node that lets everybody in."""


class NoClientError(ConfigError):
    """An access file has no client of that name."""


class _Entry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    token: str
    may: frozenset[Right]
    users: tuple[str, ...] | UnsetType = UNSET
    expires: Annotated[datetime, msgspec.Meta(tz=True)] | None = None


def load_clients(file: Path) -> Mapping[bytes, Client]:
    """The clients in an access file, by the digests of their tokens; it may let nobody in.

    Raises:
        ConfigError: it cannot be read, or breaks a rule.
    """
    return _read_clients(read_toml(file), file)


def add_client(
    file: Path,
    name: str,
    rights: frozenset[Right],
    users: Iterable[str] = (),
    *,
    strict_ids: bool = True,
    expires: datetime | None = None,
) -> str:
    """Add a client to an access file, made where there is none; return its new token.

    With `users` it is held to those that these patterns name. `strict_ids` applies only to a
    client that has `users` and may record.

    Raises:
        ConfigError: the name will not do, or a pattern, or the file; nothing was changed.
        OSError: it cannot be written.
    """
    _check_name(name, file)
    token = _PREFIX + secrets.token_urlsafe(_TOKEN_BYTES)
    patterns = list(users)
    if patterns and strict_ids and Right.RECORD in rights:
        patterns.append(STRICT_IDS)
    entry = access_entry(name, token, rights, patterns)
    if expires is not None:
        entry += f"expires = {format_time(expires)}\n"
    _read_clients(tomllib.loads(entry), file)  # a pattern may be at fault
    file = file.resolve()  # a link stays one
    with _locked(file):
        before = ""
        if file.exists():
            if any(client.name == name for client in load_clients(file).values()):
                raise ConfigError(file=file, key=name, detail="is there already")
            before = _text_of(file).rstrip("\r\n")
        _replace(file, f"{before}\n\n{entry}" if before else entry)
    return token


def remove_client(file: Path, name: str) -> None:
    """Take a client off an access file; comments and the order of the others stay.

    Raises:
        NoClientError: it is not there.
        ConfigError: the file will not do; nothing was changed.
        OSError: it cannot be written.
    """
    file = file.resolve()  # a link stays one
    load_clients(file)  # or a name mistyped would leave a lock behind
    with _locked(file):
        if all(client.name != name for client in load_clients(file).values()):
            raise NoClientError(file=file, key=name, detail="is not there")
        after = _without(_text_of(file), name)
        if after is None:
            detail = "is written in a way that only a person can take off"
            raise ConfigError(file=file, key=name, detail=detail)
        _replace(file, after)


def digest_of(token: bytes) -> bytes:
    """What the access file has of a token, and a node looks it up by.

    How long the look-up takes tells of the digest at most, and nobody can choose digests.
    """
    return hashlib.sha256(token).digest()


def access_entry(name: str, token: str, rights: frozenset[Right], users: Iterable[str] = ()) -> str:
    """A client as it stands in the access file; without `users` it is held to none."""
    values: dict[str, object] = {
        "token": f"sha256:{digest_of(token.encode()).hex()}",
        "may": [str(right) for right in Right if right in rights],
    }
    if patterns := list(users):
        values["users"] = patterns
    return f"[{name}]\n{dump_toml(values)}"


def format_time(moment: datetime) -> str:
    """Format a time as RFC 3339 in UTC, which is also a TOML date-time."""
    return moment.astimezone(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


def clients_digest(clients: Mapping[bytes, Client]) -> bytes:
    """Hash the content of an access file. Comments, layout and order do not affect the result."""
    entries = [
        (
            token,
            client.name,
            sorted(client.may),
            client.users and client.users.patterns,
            client.strict_ids,
            client.expires and client.expires.timestamp(),
        )
        for token, client in sorted(clients.items())
    ]
    return hashlib.sha256(msgspec.msgpack.encode(entries)).digest()


def changes_between(
    before: Mapping[bytes, Client] | None, after: Mapping[bytes, Client] | None
) -> dict[str, str]:
    """Return which clients came, went, and changed in what, as the names for a line of log."""
    old, new = (
        {one.name: (token, one) for token, one in (m or {}).items()} for m in (before, after)
    )
    both = [name for name in new if name in old]
    found = {
        "added": [name for name in new if name not in old],
        "removed": [name for name in old if name not in new],
        "other_token": [name for name in both if old[name][0] != new[name][0]],
        "other_rights": [name for name in both if old[name][1].may != new[name][1].may],
        "other_users": [name for name in both if old[name][1].users != new[name][1].users],
        "other_ids": [name for name in both if old[name][1].strict_ids != new[name][1].strict_ids],
        "other_expiry": [name for name in both if old[name][1].expires != new[name][1].expires],
    }
    return {what: ",".join(names) for what, names in found.items() if names}


def _read_clients(document: Mapping[str, object], file: Path) -> Mapping[bytes, Client]:
    """The clients in what an access file says; raises ConfigError as `load_clients`."""
    clients: dict[bytes, Client] = {}
    for name, table in document.items():
        _check_name(name, file)
        try:
            entry = msgspec.convert(table, _Entry, strict=True)
        except msgspec.ValidationError as error:
            raise error_in(error, file, table=name) from error
        digest = _DIGEST.fullmatch(entry.token)
        if digest is None:
            detail = "is no digest of a token, as `bitnexus token new` writes it"
            raise ConfigError(file=file, key=f"{name}.token", detail=detail)
        if not entry.may:
            detail = f"must have one of {', '.join(Right)}"
            raise ConfigError(file=file, key=f"{name}.may", detail=detail)
        other = clients.setdefault(bytes.fromhex(digest[1]), _client(name, entry, file))
        if other.name != name:
            raise ConfigError(file=file, key=f"{name}.token", detail=f"is that of {other.name}")
    return clients


def _check_name(name: str, file: Path) -> None:
    """Raise ConfigError for what no client can be called."""
    if not _NAME.fullmatch(name):
        raise ConfigError(file=file, key=name, detail="must be 1 to 63 letters, digits, _ and -")


def _client(name: str, entry: _Entry, file: Path) -> Client:
    if entry.users is UNSET:
        return Client(name, entry.may, expires=entry.expires)
    if Right.ADMINISTER in entry.may:
        detail = "cannot go with the right to administer: who adds a member sees all users"
        raise ConfigError(file=file, key=f"{name}.users", detail=detail)
    patterns = set(entry.users) - {STRICT_IDS}
    if not patterns:
        detail = "names nobody: leave it out to let the client have all users"
        raise ConfigError(file=file, key=f"{name}.users", detail=detail)
    for position, pattern in enumerate(entry.users):
        if (fault := _pattern_fault(pattern)) is not None:
            detail = f"{pattern!r} {fault}"
            raise ConfigError(file=file, key=f"{name}.users[{position}]", detail=detail)
    ids = frozenset(one for one in patterns if not one.endswith(_ANY_REST))
    prefixes = {one.removesuffix(_ANY_REST) for one in patterns if one.endswith(_ANY_REST)}
    users = Users(ids, tuple(sorted(prefixes)))
    return Client(name, frozenset(), users, entry.may, STRICT_IDS in entry.users, entry.expires)


def _pattern_fault(pattern: str) -> str | None:
    """Say why a pattern will not do: it is the id of a user, or how one begins and then a `*`."""
    user_id = pattern.removesuffix(_ANY_REST)
    if _ANY_REST in user_id:
        return "has a * that is not its end"
    if pattern == _ANY_REST:
        return "is everybody: leave it out to let the client have all users"
    try:
        encode_transaction(transaction_id=bytes(16), user_id=user_id, kind="-", payload=None)
    except InvalidTransactionError as error:
        return f"is no user's id: {error.detail}"
    return None


@contextmanager
def _locked(file: Path) -> Iterator[None]:
    """Keep other commands from an access file while the block runs.

    The lock is on a file beside it, which stays: each change, and many an editor, puts another file
    in the place of the access file itself.
    """
    lock = file.with_name(f"{file.name}.lock")
    flags = os.O_CLOEXEC | os.O_NOFOLLOW
    try:
        descriptor = os.open(lock, flags | os.O_CREAT | os.O_RDWR, 0o644)
    except PermissionError:
        # Another user's command made it. A descriptor to read is enough, but for a network mount.
        descriptor = os.open(lock, flags | os.O_RDONLY)
    try:
        ends_s = time.monotonic() + _LOCK_TIMEOUT_S
        while not _lock(descriptor):
            if time.monotonic() > ends_s:
                detail = f"another command has held {lock.name} for {_LOCK_TIMEOUT_S:g} s"
                raise ConfigError(file=file, key="", detail=detail)
            time.sleep(_LOCK_POLL_S)
        yield
    finally:
        os.close(descriptor)


def _lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _text_of(file: Path) -> str:
    """Return a file's text with the line ends that it has."""
    with file.open("rb") as stream:
        return b"".join(utf8_chunks(stream)).decode()


def _replace(file: Path, text: str) -> None:
    """Put a text in the place of a file's; after a crash it is the old one or the new one."""
    try:
        write_atomically(file, text)
    except OSError as error:
        with suppress(OSError):
            file.with_name(f"{file.name}.new").unlink()
        if error.errno == errno.EBUSY:
            detail = "is mounted by itself and cannot be replaced: change it where it comes from"
            raise ConfigError(file=file, key="", detail=detail) from error
        raise
    sync_directory(file.parent)  # or a power cut could let in again who was taken off


def _without(text: str, name: str) -> str | None:
    """Return an access file without one client; None where its lines cannot be told.

    They are the fewest whose absence changes nothing else, so that comments after them stay too.
    """
    wanted = tomllib.loads(text)
    del wanted[name]
    lines = text.split("\n")
    begins = re.compile(rf"\s*\[?\s*([\"']?){re.escape(name)}\1\s*[\].=]")
    for start, line in enumerate(lines):
        if not begins.match(line):
            continue
        for end in range(start + 1, len(lines) + 1):
            if end > start + 1 and lines[end - 1].lstrip().startswith("["):
                break  # another client's
            if _says(lines[:start] + lines[end:], wanted):
                return _joined(lines[:start], lines[end:])
    return None


def _says(lines: list[str], wanted: dict[str, object]) -> bool:
    try:
        return tomllib.loads("\n".join(lines)) == wanted
    except tomllib.TOMLDecodeError:
        return False


def _joined(above: list[str], below: list[str]) -> str:
    """Return both as one text with an empty line between, or a comment would change its client."""
    parts = ["\n".join(part).strip("\r\n") for part in (above, below)]
    text = "\n\n".join(part for part in parts if part)
    return f"{text}\n" if text else ""
