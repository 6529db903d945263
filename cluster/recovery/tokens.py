"""Lists the tokens that survive a recovery, and keeps the revocations that `--until` discards.

Otherwise rewinding the ledger to the time before a theft would make the thief's token valid again.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.offline.stored_tokens import read_tokens
from bitnexus.cluster.offline.tail import Tail
from bitnexus.cluster.output import warn
from bitnexus.node.config import ConfigError
from bitnexus.node.keys.access import block_tokens, revocations
from bitnexus.node.keys.chain_tokens import TokenRecord, entry_of
from bitnexus.node.protocol.token_types import DIGEST_PREFIX
from bitnexus.node.system.files.text import TextFileError, read_text
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError


@dataclass(frozen=True, slots=True)
class BlockedToken:
    """A token whose revocation `--until` discards. Its name may also belong to another token."""

    name: str | None
    digest: str
    revoked_by: str


@dataclass(frozen=True, slots=True)
class RecoveredTokens:
    """The names of the chain's valid tokens, and the discarded revocations."""

    valid: Sequence[str] | None
    """Unscoped tokens come first. None if a damaged block prevents the list."""
    blocked: Sequence[BlockedToken]


def plan_tokens(
    chain: ChainStore, tail: Tail, index_secret: bytes, discarded: Sequence[TokenRecord]
) -> RecoveredTokens:
    """Return the tokens after a recovery that appends `tail`, and drops the later records."""
    try:
        tokens = read_tokens(chain, tail, index_secret)
    except DamagedBlockError as error:  # --defer-audit accepts damage in the node's own chain
        if discarded:
            raise
        warn(f"the chain's tokens cannot be listed: {error}")
        return RecoveredTokens(None, ())
    live, known = dict(tokens.live), len(tokens.history)
    for record in discarded:
        tokens.apply(record)
    history, records = tokens.history, {record.place: record for record in discarded}
    later = map(history.at, range(known, len(history)))
    blocked = {}
    for places in (*map(history.find, live), *(one for one in later if one.issued is None)):
        assert places is not None
        entry, digest = entry_of(places, records), places.digest
        if entry.revoked is not None:
            name = live[digest].name if digest in live else entry.name
            blocked[digest] = BlockedToken(name, digest.hex(), entry.revoked.by)
    now_s = time.time()
    kept = [one for key, one in live.items() if key not in blocked and not one.is_expired(now_s)]
    kept.sort(key=lambda client: client.users is not None)
    return RecoveredTokens([client.name for client in kept], list(blocked.values()))


def keep_revocations(tokens: RecoveredTokens, file: Path | None) -> None:
    """Write the discarded revocations into the node's access file. Raises CommandError."""
    if file is None or not tokens.blocked:
        return
    missing = {bytes.fromhex(one.digest) for one in tokens.blocked}
    try:
        if missing := missing - revocations(read_text(file)):
            block_tokens(file, missing)
    except (OSError, TextFileError, ConfigError) as error:
        lines = "; ".join(f"# revoked {DIGEST_PREFIX}{one.hex()}" for one in sorted(missing))
        raise CommandError(
            f"--until discards revocations, which cannot be saved in {file}: {error}. Add each of "
            f"these lines to that file, remove their clients, and repeat the command: {lines}",
            ExitCode.CONFIG,
        ) from error
