"""Decides what each node's access file becomes, given that the local file may be outdated.

A revocation on any target takes precedence over an entry in the local file. The local file records
that revocation but keeps the entry, which may be the only copy from which to reinstate the client.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from bitnexus.cluster.new.access_copy import TargetError, read_target, replace_target
from bitnexus.cluster.output import warn
from bitnexus.node.config import ConfigError
from bitnexus.node.keys.access import (
    ApiClient,
    NoClientError,
    format_time,
    parse_clients,
    revocations,
    revoke,
    save_revocations,
    with_revocations,
)
from bitnexus.node.protocol.rights import Right
from bitnexus.node.system.files.text import read_text

_TOKEN_LINE: Final = re.compile(r"^[^#\n]*sha256:([0-9a-f]{64})", re.MULTILINE)


class Distribution:
    """One update of the nodes' access files. A failed target does not stop the other targets."""

    def __init__(self, file: Path, targets: Sequence[str]) -> None:
        """Read the valid local `file` and all targets. Raises OSError."""
        self.changes: dict[str, list[str]] = {}
        """The changes of the clients, for each target that was updated."""
        self.errors: dict[str, str] = {}
        self.lacks_tokens = False
        """True if a target was refused because it has a token that the local file lacks."""
        self._file, self._local = file, read_text(file)
        self._contents: dict[str, bytes] = {}
        for target in targets:
            with self._recording_error(target):
                self._contents[target] = read_target(target)
        self._texts = {
            target: content.decode("utf-8-sig", "surrogateescape")
            for target, content in self._contents.items()
        }

    def copy(self, *, may_drop: bool, reinstate: Sequence[str] = ()) -> None:
        """Give each target the local clients, except for revoked clients not in `reinstate`.

        A token that the local file lacks is dropped if `may_drop` is true. It is not revoked,
        because the local file may be outdated. Otherwise its target is refused, unless another
        target has revoked that token.

        Raises:
            NoClientError: the local file lacks a client to reinstate. Nothing was changed.
        """
        local = {one.name: key for key, one in parse_clients(self._local, self._file).items()}
        for name in reinstate:
            if name not in local:
                detail = "no such client. To reinstate it, first copy its entry from an older file"
                raise NoClientError(file=self._file, key=name, detail=detail)
        reinstated = {local[name] for name in reinstate}
        on_targets = {key for text in self._texts.values() for key in revocations(text)}
        revoked = (on_targets | revocations(self._local)) - reinstated
        kept = set(local.values()) - revoked
        for target, text in self._texts.items():
            if not may_drop and (unknown := _tokens(text).keys() - kept - on_targets):
                names = ", ".join(name for key, name in _tokens(text).items() if key in unknown)
                self.errors[target] = f"it has tokens that the local file lacks: {names}"
                self.lacks_tokens = True
        for target in self._texts:
            if target not in self.errors:
                with self._recording_error(target):
                    text = with_revocations(self._local, revoked)
                    self._replace(target, revoke(text, revoked, self._file))
        for name in (name for name, key in local.items() if key in revoked):
            warn(
                f"{self._file} still lists the revoked token of {name}, which was not copied. Run "
                f"`bitnexus token remove {name}` without --copy-to, or make the token valid again "
                f"with `bitnexus token copy --reinstate {name}`"
            )
        self._record(revoked, reinstated)

    def remove(self, name: str, digest: bytes | None) -> None:
        """Revoke `digest` and each token of the client `name` on every target, and nothing else."""
        found = {}
        for target, text in self._texts.items():
            with self._recording_error(target):
                found[target] = parse_clients(text, Path(target))
        revoked = {key for one in found.values() for key in one if one[key].name == name}
        revoked |= set() if digest is None else {digest}
        earlier = revocations(self._local) - revoked
        for target, clients in found.items():
            with self._recording_error(target):
                self._replace(target, revoke(self._texts[target], revoked, Path(target)))
            for other in (one.name for key, one in clients.items() if key in earlier):
                warn(
                    f"{target} still accepts {other}, which {self._file} has revoked. Run "
                    f"`bitnexus token remove {other} --if-needed` with the same --copy-to"
                )
        self._record(revoked, set())

    def _replace(self, target: str, text: str) -> None:
        replace_target(target, self._contents[target], text.encode(errors="surrogateescape"))
        self.changes[target] = describe_changes(self._texts[target], text)

    def _record(self, revoked: set[bytes], reinstated: set[bytes]) -> None:
        """Save the revocations locally, for a restore. The file may be a read-only checkout."""
        known = revocations(self._local)
        if revoked - known or reinstated & known:
            try:
                save_revocations(self._file, revoked, reinstated)
            except (OSError, ConfigError) as error:
                warn(f"the revocations of the nodes were not saved in {self._file}: {error}")

    @contextmanager
    def _recording_error(self, target: str) -> Iterator[None]:
        try:
            yield
        except (TargetError, ConfigError) as error:
            self.errors[target] = str(error)


def describe_changes(before: str, after: str) -> list[str]:
    """Describe each difference between the clients of two access files. `after` must be valid."""
    new = parse_clients(after, Path())
    try:
        old = parse_clients(before, Path())
    except ConfigError:
        return ["replaced an invalid file", *describe_changes("", after)]
    lines = [f"removed {client.name}" for key, client in old.items() if key not in new]
    for key, client in new.items():
        if key not in old:
            lines.append(f"added {client.name}")
            continue
        previous = client_document(old[key])
        lines += [
            f"changed {client.name}: {field} from {json.dumps(previous[field])} to {json.dumps(to)}"
            for field, to in client_document(client).items()
            if to != previous[field]
        ]
    return lines


def client_document(client: ApiClient) -> dict[str, object]:
    """Return a client's name, rights and limits as a JSON object."""
    return {
        "client": client.name,
        "may": [right for right in Right if right in client.may],
        "users": None if client.users is None else client.users.patterns,
        "strict_ids": client.strict_ids,
        "expires": None if client.expires is None else format_time(client.expires),
        "booking_days": client.booking_days,
    }


def _tokens(text: str) -> dict[bytes, str]:
    """Map each token digest of an access file to its client, or to itself in an invalid file."""
    with suppress(ConfigError):
        return {key: client.name for key, client in parse_clients(text, Path()).items()}
    return {bytes.fromhex(digest): digest for digest in _TOKEN_LINE.findall(text)}
