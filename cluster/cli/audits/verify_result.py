"""The result of `bitnexus verify` for one subject, and the loop that computes it from an audit."""

from collections.abc import Iterator
from dataclasses import dataclass

from bitnexus.cluster.offline.audit import AuditFailure, MemberChange, Step
from bitnexus.cluster.output import progress_bar


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyResult:
    """The result of verifying one subject. Blocks 0 to `through` are valid."""

    subject: str
    """What was verified: `chain`, `index`, `repository`, `node` or `postgres`."""
    where: str
    through: int = -1
    transactions: int = 0
    note: str = ""
    finding: AuditFailure | None = None
    changes: tuple[MemberChange, ...] = ()
    """The membership changes in the valid blocks."""
    cluster_records: int = 0
    """The number of internal transactions: the genesis, membership and token records."""


def walk(subject: str, where: str, steps: Iterator[Step], *, total: int) -> VerifyResult:
    """Run an audit with a progress bar for `total` blocks, and return its result."""
    through, transactions, tokens, finding = -1, 0, 0, None
    changes: list[MemberChange] = []
    with progress_bar(f"verify {subject}", total=total) as move:
        for step in steps:
            finding = step.finding
            if finding is None:
                through = step.index
                transactions += step.transactions
                tokens += step.token_records
                changes += [] if step.change is None else [step.change]
                move(min(step.index + 1, total))
    return VerifyResult(
        subject=subject,
        where=where,
        through=through,
        transactions=transactions,
        finding=finding,
        changes=tuple(changes),
        cluster_records=1 + len(changes) + tokens if subject != "index" and through >= 0 else 0,
    )
