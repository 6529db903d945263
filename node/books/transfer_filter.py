"""Decides whether a transfer matches the filters of a search.

Apply a filter only to transfers that the reader's scope may see. The cost of a check moves the
page's cursor, which would otherwise disclose something about other transfers.
"""

import unicodedata
from collections.abc import Mapping, Sequence
from typing import Final

from bitnexus.consensus.accounts.amounts import to_atoms
from bitnexus.consensus.accounts.operations import FollowUp, Posting
from bitnexus.node.books.account_views import Recorded
from bitnexus.node.books.decision_sets import DecisionSet
from bitnexus.node.books.metadata_filter import MetadataFilter
from bitnexus.node.books.read_budget import charge

_LOOKUP_BYTES: Final = 4 << 10
"""The charge for the fixed cost of reading a follow-up's original."""


class TransferFilter:
    """The conditions of a search, which must all hold. All bounds are inclusive."""

    def __init__(
        self,
        *,
        metadata: Mapping[str, Sequence[str]] | None = None,
        memos: Sequence[str] = (),
        min_atoms: int | None = None,
        max_atoms: int | None = None,
        currency: str | None = None,
        first_day: str | None = None,
        last_day: str | None = None,
    ) -> None:
        """`memos` and the values of `metadata` are lists of alternatives."""
        self._metadata = MetadataFilter(metadata) if metadata else None
        self._memos = [_folded(text) for text in memos]
        self._min_atoms, self._max_atoms, self._currency = min_atoms, max_atoms, currency
        self._selects_posting = (min_atoms, max_atoms, currency) != (None, None, None)
        self._days = (first_day or "0", last_day or "9999-12-31") if first_day or last_day else None

    async def matches(self, recorded: Recorded, related: DecisionSet) -> bool:
        """Return True if a transfer matches. Lookups count towards the page's budget."""
        if self._days and not self._days[0] <= recorded.date <= self._days[1]:
            return False
        if self._selects_posting and not any(map(self._is_wanted, recorded.decision.postings)):
            return False
        if not self._memos and not self._metadata:
            return True
        line = await _with_originals(recorded, related)
        return self._has_memo(line) and self._has_metadata(line)

    def _is_wanted(self, posting: Posting) -> bool:
        if self._currency not in {None, posting.currency}:
            return False
        atoms = abs(to_atoms(posting.amount))
        return (self._min_atoms or 0) <= atoms and (
            self._max_atoms is None or atoms <= self._max_atoms
        )

    def _has_memo(self, line: Sequence[Recorded]) -> bool:
        if not self._memos:
            return True
        memo = _folded(next((one.memo for one in line if one.memo is not None), ""))
        return any(text in memo for text in self._memos)

    def _has_metadata(self, line: Sequence[Recorded]) -> bool:
        return not self._metadata or self._metadata.matches(*(one.decision for one in line))


async def _with_originals(recorded: Recorded, related: DecisionSet) -> list[Recorded]:
    """Return a transfer, and the originals that it inherits from. A decline inherits nothing."""
    line = [recorded]
    while isinstance(line[-1].decision.operation.terms, FollowUp):
        if line[-1].decision.reason is not None:
            break
        await charge(_LOOKUP_BYTES)
        line.append(await related.known_source(line[-1].decision))
    return line


def _folded(text: str) -> str:
    """Remove the differences of letter case and of Unicode normalization.

    The dotted and the dotless I are one letter, because Turkish pairs their cases differently.
    """
    folded = unicodedata.normalize("NFD", text).casefold()
    return unicodedata.normalize("NFC", folded.replace("\u0131", "i").replace("i\u0307", "i"))
