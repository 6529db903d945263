"""Exchanges the evidence of recoveries through a backup repository, and saves it on the node.

    recoveries/HASH.json     the evidence of the recovery block with that hash

A data directory has the same layout. The node stops while it contains valid evidence of a recovery
that supersedes its chain (`node.runtime.monitors.history_watch`).
"""

import re
from itertools import islice
from pathlib import Path
from typing import Final

from bitnexus.consensus.block import InvalidBlockError
from bitnexus.node.proofs.recoveries import (
    OtherRecovery,
    OwnHistory,
    decode_evidence,
    encode_evidence,
)
from bitnexus.node.recovery.repository.errors import RepositoryUnavailableError
from bitnexus.node.recovery.repository.repository import REWRITE_ADVICE, Repository
from bitnexus.node.system.files.directory_sync import sync_directory
from bitnexus.node.system.files.recovery_marker import load_marker
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.storage.chain.contract import Chain
from bitnexus.storage.chain.store import ChainStore

RECOVERIES: Final = "recoveries"
_NAME: Final = re.compile(rf"{RECOVERIES}/[0-9a-f]{{64}}\.json")
_MAX_OBJECTS: Final = 100
"""The number of objects that one run reads, which bounds its cost."""


def evidence_name(incarnation: bytes) -> str:
    """Return the name of a recovery's evidence, relative to a repository or a data directory."""
    return f"{RECOVERIES}/{incarnation.hex()}.json"


def save_evidence(data_dir: Path, recovery: OtherRecovery) -> None:
    """Save the evidence of a recovery durably in a data directory. Raises OSError."""
    (data_dir / RECOVERIES).mkdir(exist_ok=True)
    sync_directory(data_dir)
    file = data_dir / evidence_name(recovery.block.hash)
    write_atomically(file, encode_evidence(recovery.evidence))


def collect_recoveries(repository: Repository, chain: Chain, data_dir: Path) -> str | None:
    """Save each recovery in the repository that supersedes `chain`. Ignore invalid objects.

    Returns a defect that can hide a recovery from a node, with its remedy. Raises RepositoryError
    or StorageError.
    """
    names = list(
        islice(filter(_NAME.fullmatch, repository.objects.names(RECOVERIES)), _MAX_OBJECTS + 1)
    )
    if not names:
        return None
    own = OwnHistory(chain)
    for name in sorted(
        set(names[:_MAX_OBJECTS]).difference(map(evidence_name, own.roster.incarnations))
    ):
        try:
            recovery = own.superseded_by(decode_evidence(repository.objects.read(name) or b""))
        except InvalidBlockError:
            continue
        if recovery is not None:
            try:
                save_evidence(data_dir, recovery)
            except OSError as error:
                raise RepositoryUnavailableError(
                    f"{repository.location} contains the later recovery {name}, which cannot be "
                    f"saved: {error}. Stop this node"
                ) from error
    if len(names) > _MAX_OBJECTS:
        return (
            f"{RECOVERIES}/ has more than {_MAX_OBJECTS} objects, so a node may miss a recovery. "
            "Move the invalid objects out of the repository, or back up to a new repository"
        )
    name = evidence_name(own.roster.incarnation)
    if name in names and own.recovery_index and repository.objects.read(name) != _content(own):
        return f"{name} is damaged, so it cannot stop the old nodes. {REWRITE_ADVICE}"
    return None


def publish_recovery(repository: Repository, chain: Chain, through: int) -> None:
    """Add the evidence of the chain's latest recovery, if it is at or before block `through`.

    The repository must contain the chain up to `through`, unless `overrides_branch` is true. A
    restored copy that lacks the repository's transactions therefore never stops the cluster that
    has them. Raises RepositoryError or StorageError.
    """
    own = OwnHistory(chain)
    name = evidence_name(own.roster.incarnation)
    if 0 < own.recovery_index <= through and repository.objects.read(name) is None:
        repository.objects.create(name, _content(own))


def overrides_branch(repository: Repository, chain: ChainStore, first: int) -> bool:
    """Return True if a recovery must be published despite a harmless branch from block `first`.

    An old site that has returned before this node's start adds elections and expiries, which must
    not hide the recovery. Of two rival recoveries, only the first is published, or each would stop
    the other.
    """
    own = OwnHistory(chain)
    earlier = set(map(evidence_name, own.roster.incarnations[:-1]))
    published = set(filter(_NAME.fullmatch, repository.objects.names(RECOVERIES)))
    is_required = "backup_repository" in load_marker(chain.path.parent, own.recovery_index).copies
    return first <= own.recovery_index and is_required and published <= earlier


def _content(own: OwnHistory) -> bytes:
    return encode_evidence(own.evidence()).encode()
