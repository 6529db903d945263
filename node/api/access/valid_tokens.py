"""Combines the access file and the chain into the tokens that a server accepts.

A token is valid if the chain has not revoked it, and if it is in the access file, or in the chain
without a `# revoked` line in the file.
"""

import hashlib
import math
from collections.abc import Iterator, Mapping
from collections.abc import Set as AbstractSet
from typing import Final, Protocol

from bitnexus.node.keys.access import ApiClient
from bitnexus.node.runtime.token_registry import TokenState
from bitnexus.node.system.log import get_logger

_BRIEF_S: Final = 15 * 24 * 3600
"""A scoped token that is issued for so short a time would raise the expiry alert from its start."""
_log: Final = get_logger("node")


class FileTokens(Protocol):
    """The contents of a node's access file, by token digest."""

    @property
    def listed(self) -> Mapping[bytes, ApiClient]:
        """All clients, including the clients whose tokens have expired."""

    @property
    def revoked(self) -> AbstractSet[bytes]:
        """The tokens that the file marks as revoked."""

    def now_s(self) -> float:
        """Return the Unix time by which tokens expire."""


class ValidTokens(Mapping[bytes, ApiClient]):
    """The clients that may send requests now, by token digest. A lookup takes constant time."""

    def __init__(self, file: FileTokens, state: TokenState) -> None:
        self.file, self.state, self.now_s = file, state, file.now_s
        self._checked_s = self.now_s()
        self._next_expiry_s = 0.0

    def __getitem__(self, digest: bytes) -> ApiClient:
        """Return a valid token's client. Raises KeyError for any other token."""
        state = self.state
        client = self.file.listed.get(digest)
        if client is None and digest not in self.file.revoked and state.damage is None:
            client = state.chain.live.get(digest)
        if client is None or digest in state.doubted or state.chain.is_revoked(digest):
            raise KeyError(digest)
        if client.is_expired(self.now_s()):
            raise KeyError(digest)
        return client

    def __iter__(self) -> Iterator[bytes]:
        """Yield the digests of the valid tokens."""
        return (one for one in {*self.file.listed, *self.state.chain.live} if one in self)

    def __len__(self) -> int:
        """Return the number of valid tokens."""
        return sum(1 for _ in self)

    def is_uncertain(self, digest: bytes) -> bool:
        """Return True if this node may lack a record that changes whether a token is valid."""
        state = self.state
        if state.damage is not None:
            return True
        if (state.is_current and not state.is_behind) or state.chain.is_revoked(digest):
            return False
        is_known = digest in self.file.listed or state.chain.history.find(digest) is not None
        return not is_known or digest in state.doubted or digest in self

    def with_blocked(self, file_digest: bytes) -> bytes:
        """Extend the digest of the access file by the valid issued tokens that the file blocks."""
        blocked = sorted(one for one in self.file.revoked if one in self.state.chain.live)
        return (
            hashlib.sha256(b"".join([file_digest, *blocked])).digest() if blocked else file_digest
        )

    def next_expiry_s(self) -> int:
        """Return the Unix time at which the next token expires that needs a rotation, or 0."""
        entries, ends = self.state.chain.live_entries, []
        for digest, client in self.items():
            if client.expires is None:
                continue
            end_s = client.expires.timestamp()
            issued = entries[digest].issued if digest in entries else None
            is_brief = issued is not None and end_s - issued.timestamp_us / 1e6 <= _BRIEF_S
            if client.users is None or not is_brief:
                ends.append(int(end_s))
        return min(ends, default=0)

    def note_change(self) -> None:
        """Make the next call of `check_expiries` search all tokens."""
        self._next_expiry_s = 0.0

    def check_expiries(self) -> bool:
        """Return True if a token of the chain has expired since the last call."""
        now_s = self.now_s()
        before_s, self._checked_s = self._checked_s, now_s
        if before_s <= now_s < self._next_expiry_s:
            return False
        ends = [
            (client.expires.timestamp(), client.name)
            for client in self.state.chain.live.values()
            if client.expires is not None
        ]
        self._next_expiry_s = min((end for end, _ in ends if end > now_s), default=math.inf)
        expired = [name for end, name in ends if before_s < end <= now_s]
        if expired:
            _log.warning("tokens_expired", names=",".join(expired))
        return bool(expired)
