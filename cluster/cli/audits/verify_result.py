"""The result of `bitnexus verify` for one subject, and the loop that computes it from an audit."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Self

from bitnexus.cluster.offline.chain_auditor import AuditFailure, MemberChange, Step, Tally
from bitnexus.cluster.output import progress_bar


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyResult:
    """The result of verifying one subject. Blocks 0 to `through` are valid."""

    subject: str
    """What was verified: `chain`, `index`, `repository`, `export`, `node` or `postgres`."""
    where: str
    through: int = -1
    transactions: int = 0
    note: str = ""
    finding: AuditFailure | None = None
    changes: tuple[MemberChange, ...] = ()
    """The membership changes in the valid blocks."""
    cluster_records: int = 0
    """The number of internal transactions: the genesis, membership and token records."""
    cluster_id: str = ""
    block_hash: str = ""
    """The hashes of block 0 and of block `through` in hex. Empty for an index and PostgreSQL."""

    @classmethod
    def of(cls, subject: str, where: str, tally: Tally, **more: Any) -> Self:  # noqa: ANN401 - other fields
        """Return the result of an audit."""
        own = 1 + len(tally.changes) + tally.token_records
        return cls(
            subject=subject,
            where=where,
            through=tally.through,
            transactions=tally.transactions,
            finding=tally.finding,
            changes=tally.changes,
            cluster_records=own if tally.cluster_id else 0,
            cluster_id=tally.cluster_id.hex(),
            block_hash=tally.block_hash.hex(),
            **more,
        )


def walk(subject: str, where: str, steps: Iterator[Step], *, total: int) -> VerifyResult:
    """Run an audit with a progress bar for `total` blocks, and return its result."""
    tally = Tally()
    with progress_bar(f"verify {subject}", total=total) as move:
        for step in steps:
            tally.add(step)
            move(min(tally.through + 1, total))
    return VerifyResult.of(subject, where, tally)
