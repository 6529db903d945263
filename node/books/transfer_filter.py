"""Decides whether a transfer matches the filters of a search.

Apply a filter only to transfers that the reader's scope may see. The cost of a check moves the
page's cursor, which would otherwise disclose something about other transfers.
"""

import unicodedata
from collections.abc import Mapping, Sequence
from typing import Final

from bitnexus.consensus.accounts.amounts import to_atoms
from bitnexus.consensus.accounts.operations import Capture, FollowUp, Posting, Reverse
from bitnexus.node.books.account_views import Recorded
from bitnexus.node.books.decision_reads import place_of
from bitnexus.node.books.decision_sets import DecisionSet, changeable_id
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
        is_forced: bool | None = None,
    ) -> None:
        """`memos` and the values of `metadata` are lists of alternatives."""
        self.is_forced = is_forced
        self._metadata = MetadataFilter(metadata) if metadata else None
        self._memos = [_folded(text) for text in memos]
        self._min_atoms, self._max_atoms, self._currency = min_atoms, max_atoms, currency
        self._selects_posting = (min_atoms, max_atoms, currency) != (None, None, None)
        self._days = (first_day or "0", last_day or "9999-12-31") if first_day or last_day else None

    async def matches(self, recorded: Recorded, related: DecisionSet) -> bool:
        """Return True if a transfer matches. Lookups count towards the page's budget."""
        if self.is_forced not in {None, recorded.decision.operation.terms.options.force}:
            return False
        if self._days and not self._days[0] <= recorded.date <= self._days[1]:
            return False
        if self._selects_posting and not any(
            map(self._is_wanted, await _searched_postings(recorded, related))
        ):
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


async def _searched_postings(recorded: Recorded, related: DecisionSet) -> Sequence[Posting]:
    """Return a transfer's postings. A decline without postings is searched by its request."""
    decision, terms = recorded.decision, recorded.decision.operation.terms
    if decision.reason is None or decision.postings:
        return decision.postings
    if (draw := terms.options.draw) is not None:
        bounds = filter(None, (draw.at_least, draw.up_to))
        return [Posting(draw.target, amount, draw.currency) for amount in bounds]
    assert isinstance(terms, FollowUp), "every other transfer has postings"
    if terms.options.postings or (original := await _original(recorded, related)) is None:
        return terms.options.postings
    postings = original.decision.postings
    if terms.amount is not None:
        return [Posting(posting.account, terms.amount, posting.currency) for posting in postings]
    return postings if isinstance(terms, Capture | Reverse) else ()


async def _with_originals(recorded: Recorded, related: DecisionSet) -> list[Recorded]:
    """Return a transfer, and the originals whose memo and metadata it also matches."""
    line = [recorded]
    while (original := await _original(line[-1], related)) is not None:
        line.append(original)
    return line


async def _original(recorded: Recorded, related: DecisionSet) -> Recorded | None:
    """Return a follow-up's original, if it was an accepted hold, transfer or capture by then.

    A decline can name any id, and must not disclose an operation that its reader may not see.
    """
    if not isinstance(recorded.decision.operation.terms, FollowUp):
        return None
    await charge(_LOOKUP_BYTES)
    original = await related.source(recorded.decision)
    if original is None or changeable_id(original.decision) is None:
        return None
    return original if place_of(original) < place_of(recorded) else None


def _folded(text: str) -> str:
    """Remove the differences of letter case and of Unicode normalization.

    The dotted and the dotless I are one letter, because Turkish pairs their cases differently.
    """
    folded = unicodedata.normalize("NFD", text).casefold()
    return unicodedata.normalize("NFC", folded.replace("\u0131", "i").replace("i\u0307", "i"))
