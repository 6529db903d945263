"""Verifies offline that a statement lists every entry of an account in a period.

Each change gives an account its next version, so consecutive versions leave no room for a missing
entry. The start is closed by version 1 or by the last entry before the period. The end is closed by
the first entry after the period, or by a member's signed note that no later entry exists. A balance
proof is a statement whose period contains no entries.

Nothing signs the period, so the holder of a proof can move it. The result therefore contains only
the part of the period that the entries and the note reach.

A proof by booking date is the statement of the whole history, from which the verifier computes the
period (`booking_dates.py`). A short proof has only the period, and relies on the members' signed
notes instead of consecutive versions (`short_period.py`).
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from dataclasses import field as dataclass_field
from decimal import Decimal
from io import BytesIO
from typing import Any, BinaryIO, Final, Literal
from uuid import UUID

from msgspec import UNSET

from bitnexus.consensus.accounts.amounts import format_units
from bitnexus.consensus.accounts.results import AccountState
from bitnexus.consensus.block import MAX_TIMESTAMP_US, Block
from bitnexus.consensus.decisions import EFFECTIVE
from bitnexus.consensus.membership.members import Member
from bitnexus.node.proofs.anchor import (
    MAX_PROOF_BYTES,
    Anchor,
    ProofError,
    Recovery,
    check_anchor,
    decode_proof,
    proof_bytes,
    read_note,
)
from bitnexus.node.proofs.booking_dates import (
    BookingOrder,
    ProvedLock,
    booking_date,
    check_lock,
    lock_warning,
)
from bitnexus.node.proofs.cosignatures import Cosignature
from bitnexus.node.proofs.date_warnings import (
    LateEntries,
    balance_warning,
    funds_warning,
    held_warning,
    period_warning,
    transfer_warning,
)
from bitnexus.node.proofs.decisions import Disclosed, Outcome, ProvedBalance, check_disclosure
from bitnexus.node.proofs.policy import Policy
from bitnexus.node.proofs.shapes import SHORT_FORMATS, StatementPage, statement_format
from bitnexus.node.proofs.short_period import ShortPeriod
from bitnexus.node.proofs.signed_head import Head, newest_text
from bitnexus.node.protocol.input.identifiers import HashLike

_NOTE_TIME: Final = re.compile(r"\n([0-9]{1,18})\n\Z")
_SHARED_FIELDS: Final = ("account", "balance_only", "from_us", "to_us", "booking", "format")


@dataclass(frozen=True, slots=True)
class ProvedEntry:
    """One entry of a verified statement. `operation` is None if it is withheld."""

    id: UUID
    outcome: Outcome
    operation: dict[str, Any] | None
    signed_by: tuple[str, ...]
    """The public keys in hex whose signatures on the disclosed operation were verified."""
    state: ProvedBalance
    index: int
    position: int
    timestamp_us: int
    date: str | None = None
    """The booking date. None if the operation opens or changes the account, or is withheld. In a
    short proof, members attest the date of a withheld operation."""

    @property
    def forced(self) -> bool | None:
        """Whether the request had `force`, or None if the proof withholds the operation."""
        return None if self.operation is None else "force" in self.operation


@dataclass(frozen=True, slots=True)
class ProvedStatement:
    """A statement that is verified to be complete from `from_us` to `through_us`.

    By booking date, the period is `from_date` to `to_date`, as recorded through `through_us`. The
    entries are then the transfers in booking order, with the balances and held amounts of that
    order. The other fields of `closing` are those of the account's newest version.
    """

    document: bytes
    """The proof as JSON Lines, for saving to a file. Empty if it was streamed."""
    cluster_id: bytes
    account: str
    currency: str
    balance_only: bool
    from_us: int | None
    to_us: int | None
    """None if the period is open, or if the head's last block is not later than its end."""
    through_us: int
    """`to_us`, or else the time of the head's last block."""
    opening_balance: Decimal
    closing_balance: Decimal
    closing: ProvedBalance | None
    """The account at the end of the period, or None if it was opened later or if `short`."""
    entries: list[ProvedEntry]
    """The entries in the period, oldest first. Empty if they were passed to `on_entry`."""
    head: Head
    signer: Member
    """The member that signed the head of the last page."""
    attested_by: Member | None
    """The member that signed that no later entry exists, or None if a later entry is shown."""
    recoveries: tuple[Recovery, ...]
    cosigners: tuple[Member, ...] = ()
    """The members whose signatures satisfy the policy. The closing note must satisfy it too."""
    witnesses: tuple[Cosignature, ...] = ()
    """The cosignatures of the policy's witnesses."""
    starts_after_head: bool = False
    """True if the proof states a period that starts after `through_us`. Nothing is proved about
    that period, so the result is that of a balance proof as of `through_us`."""
    opening_held: Decimal = Decimal(0)
    closing_held: Decimal = Decimal(0)
    """The totals that holds reserve at the start and at the end of the period."""
    by: Literal["date", "time"] = "time"
    from_date: str | None = None
    to_date: str | None = None
    lock: ProvedLock | None = None
    """A lock that the proof contains. Unless `short`, the holder can omit or replace it."""
    locked: bool = False
    """True if members attest that `lock` is in force and covers `to_date`, which needs a short
    proof. The warning `changed_after_lock` reports a change after an earlier lock."""
    recorded_balance: Decimal | None = None
    """By booking date, the account's actual balance at the head, which counts all dates."""
    warnings: dict[str, str] = dataclass_field(default_factory=dict)
    """Messages by code: `changed_after_lock`, `balance_never_held`, `amount_never_reserved`,
    `future_period`, `funds_not_proved`, `future_transfer` and `recorded_late`. Show them with the
    balances, because senders choose the booking dates."""
    short: bool = False
    """True if only the entries are proved. `attesters` then vouch for the balances, the held
    amounts, the lock in force, and that no entry is missing."""
    attesters: tuple[Member, ...] = ()
    """The members that signed a short proof's note. Of several notes, the weakest counts."""
    member_count: int | None = None
    """In a short proof, the number of members at the head, plus any former member that attests."""
    recorded_closing_balance: Decimal | None = None
    """In a whole-history proof, the account's actual balance at the end of `to_date` in UTC. None
    in other proofs, and if the head's last block is not later than that day."""


def verify_statement(
    raw: bytes | str | BinaryIO,
    *,
    cluster_id: HashLike | None = None,
    policy: Policy | None = None,
    on_entry: Callable[[ProvedEntry], object] | None = None,
) -> ProvedStatement:
    """Verify a statement proof or a balance proof. Raises ProofError for the first invalid part.

    A binary file is read one page at a time. `cluster_id` and `policy` work as in `verify_proof`.
    `on_entry` receives the entries instead of the result. Trust them only after this call returns.
    """
    raw = raw.encode(errors="surrogatepass") if isinstance(raw, str) else raw
    stream = raw if hasattr(raw, "readline") else BytesIO(proof_bytes(raw))
    verifier = StatementVerifier(cluster_id, policy, on_entry)
    while line := stream.readline(MAX_PROOF_BYTES + 1):
        if line.strip(b"\r\n"):
            verifier.add(line)
    return verifier.finish(raw if isinstance(raw, bytes) else b"")


class StatementVerifier:
    """Verifies the pages of one statement proof in order. Discard it after a ProofError."""

    def __init__(
        self,
        cluster_id: HashLike | None,
        policy: Policy | None = None,
        on_entry: Callable[[ProvedEntry], object] | None = None,
    ) -> None:
        self._policy = policy
        self._witnesses: tuple[Cosignature, ...] = ()
        self._cluster_id = cluster_id
        self._last: tuple[StatementPage, Anchor, Member] | None = None
        self._previous: tuple[AccountState, ProvedEntry] | None = None
        self._opening: ProvedEntry | None = None
        self._closing: ProvedEntry | None = None
        self._entries: list[ProvedEntry] = []
        self._on_entry = on_entry or self._entries.append
        self._unsorted: dict[int, ProvedEntry] = {}
        """The period's entries by version, until the whole history is known."""
        self._short: ShortPeriod | None = None
        self._through_us: int | None = None
        """Set when the end of the statement is closed."""
        self._attested_by: Member | None = None
        self._ends_at_head = False
        self._last_us, self._last_date = 0, ""
        """The latest block time and the latest booking date in the proof."""
        self._order: BookingOrder | None = None
        self._late: LateEntries | None = None
        self._lock: ProvedLock | None = None
        self._first_lock: ProvedLock | None = None

    def add(self, raw: bytes) -> StatementPage:
        """Verify the next page, and return it. Raises ProofError."""
        page = decode_proof(raw, StatementPage)
        if not page.blocks and page.format not in SHORT_FORMATS:
            raise ProofError("$", "malformed proof: `blocks` is empty")
        # All pages have the same head, but only the first page's node may have its cosignatures.
        anchor = check_anchor(
            page, self._cluster_id, self._policy, needs_witnesses=self._last is None
        )
        self._witnesses = self._witnesses or anchor.witnesses
        signer = anchor.signer_of("head", anchor.signed)
        if self._last is not None:
            for name in _SHARED_FIELDS:
                if getattr(page, name) != getattr(self._last[0], name):
                    raise ProofError(name, "differs from the previous page")
            if anchor.signed.head != self._last[1].signed.head:
                raise ProofError("head", "differs from the previous page")
        _check_fields(page)
        if self._last is None and page.booking is not UNSET:
            self._start_booking(page, anchor)
        self._last = page, anchor, signer
        if self._short is not None:
            self._short.start_page(page, anchor)
        checked: dict[tuple[object, ...], Block] = {}
        for number, each in enumerate(page.blocks):
            sealed = each.index, each.header, each.signature, *each.history_path
            if sealed not in checked:  # entries in date order can return to a block
                checked[sealed] = anchor.check_block(f"blocks[{number}]", each)
            block = checked[sealed]
            for place, given in enumerate(each.entries):
                field = f"blocks[{number}].entries[{place}]"
                disclosed = check_disclosure(field, given, block)
                self._add_entry(field, disclosed, block, given.position, page)
        if page.newest is not None:
            self._close(page.newest, page, anchor)
        return page

    def finish(self, document: bytes) -> ProvedStatement:
        """Return the statement. Raises ProofError if its end is missing."""
        if self._short is not None:
            return self._finish_short(self._short, document)
        if self._last is None or self._previous is None:
            raise ProofError("$", "the file is empty")
        if self._through_us is None:
            version = self._previous[0].version
            detail = f"the statement stops at version {version}, and later entries may be missing"
            detail += ". The proof is incomplete, so copy or fetch it again"
            raise ProofError("newest", detail)
        (page, anchor, signer), state = self._last, self._previous[0]
        zero = Decimal(format_units(0, state.decimals))
        closing = self._closing or self._opening
        starts_after_head = (page.from_us or 0) > self._through_us
        proved = ProvedStatement(
            document=document,
            cluster_id=anchor.cluster_id,
            account=page.account,
            currency=state.currency,
            balance_only=page.balance_only or starts_after_head,
            from_us=None if starts_after_head else page.from_us,
            to_us=None if self._ends_at_head else page.to_us,
            starts_after_head=starts_after_head,
            through_us=self._through_us,
            opening_balance=zero if self._opening is None else self._opening.state.balance,
            closing_balance=zero if closing is None else closing.state.balance,
            opening_held=zero if self._opening is None else self._opening.state.held,
            closing_held=zero if closing is None else closing.state.held,
            closing=None if closing is None else closing.state,
            entries=self._entries,
            head=anchor.signed.head,
            signer=signer,
            recoveries=anchor.recoveries,
            cosigners=anchor.cosigners,
            witnesses=self._witnesses,
            attested_by=self._attested_by,
            warnings=transfer_warning(self._last_date, self._last_us),
        )
        return proved if self._order is None else self._in_booking_order(proved, page, state)

    def _finish_short(self, short: ShortPeriod, document: bytes) -> ProvedStatement:
        short.finish()
        assert self._last is not None
        assert self._late is not None
        (page, anchor, signer), summary = self._last, short.summary
        assert page.booking is not UNSET
        first, last, last_us = page.booking.from_date, page.booking.to_date, summary.timestamp_us
        unit = summary.currency, summary.decimals
        warnings = lock_warning(self._first_lock, last, is_attested=True)
        warnings |= balance_warning(short.dated_range, short.recorded_range, *unit)
        warnings |= held_warning(short.highest_dated_held, short.highest_held, *unit)
        warnings |= period_warning(last or first, last_us)
        if not short.has_entries and int(summary.closing_balance):
            warnings |= funds_warning(last, last_us)
        members = (*anchor.roster.latest.members, *short.attesters)

        def exact(units: str) -> Decimal:
            return Decimal(format_units(int(units), summary.decimals))

        return ProvedStatement(
            document=document,
            cluster_id=anchor.cluster_id,
            account=page.account,
            currency=summary.currency,
            balance_only=page.balance_only,
            by="date",
            from_date=first,
            to_date=last,
            from_us=None,
            to_us=None,
            through_us=last_us,
            opening_balance=exact(summary.opening_balance),
            opening_held=exact(summary.opening_held),
            closing_balance=exact(summary.closing_balance),
            closing_held=exact(summary.closing_held),
            recorded_balance=exact(summary.recorded_balance),
            closing=None,
            entries=self._entries,
            head=anchor.signed.head,
            signer=signer,
            recoveries=anchor.recoveries,
            cosigners=anchor.cosigners,
            witnesses=self._witnesses,
            lock=self._lock,
            locked=bool(self._lock and last and last <= self._lock.through),
            warnings=warnings | transfer_warning(self._last_date, last_us) | self._late.warning(),
            short=True,
            attested_by=short.attesters[0],
            attesters=short.attesters,
            member_count=len({member.name for member in members}),
        )

    def _start_booking(self, page: StatementPage, anchor: Anchor) -> None:
        assert page.booking is not UNSET
        first, last, lock = page.booking.from_date, page.booking.to_date, page.booking.lock
        has_times = page.from_us is not None or page.to_us is not None
        if has_times or (first is not None and (page.balance_only or first > (last or first))):
            raise ProofError("booking", "the period is invalid")
        self._lock = None if lock is None else check_lock("booking.lock", lock, anchor)
        if page.booking.first_lock is not UNSET:
            self._first_lock = check_lock("booking.first_lock", page.booking.first_lock, anchor)
        self._late = LateEntries(first, last, balance_only=page.balance_only)
        if page.summary is UNSET:
            self._order = BookingOrder(
                page.booking, self._first_lock, balance_only=page.balance_only
            )
        else:
            self._short = ShortPeriod(page.booking, page.summary, self._lock, self._first_lock)

    def _in_booking_order(
        self, proved: ProvedStatement, page: StatementPage, newest: AccountState
    ) -> ProvedStatement:
        assert self._order is not None
        assert self._late is not None
        assert page.booking is not UNSET
        dated, recorded = self._order.states(newest), (self._order.lowest, self._order.highest)
        unit = newest.currency, newest.decimals
        overridden = self._order.overridden_lock
        warnings = lock_warning(overridden, page.booking.to_date, is_attested=False)
        warnings |= balance_warning([state.balance for state in dated], recorded, *unit)
        warnings |= held_warning(max(one.held for one in dated), self._order.highest_held, *unit)
        warnings |= period_warning(page.booking.to_date or page.booking.from_date, self._last_us)
        opening, *states, closing = map(ProvedBalance.of, dated)
        at_end = self._order.recorded_closing_balance(self._last_us)
        for state in states:
            self._on_entry(replace(self._unsorted.pop(state.version), state=state))
        return replace(
            proved,
            by="date",
            from_date=page.booking.from_date,
            to_date=page.booking.to_date,
            opening_balance=opening.balance,
            opening_held=opening.held,
            closing_balance=closing.balance,
            closing_held=closing.held,
            closing=closing,
            lock=self._lock,
            recorded_balance=ProvedBalance.of(newest).balance,
            recorded_closing_balance=None
            if at_end is None
            else Decimal(format_units(at_end, newest.decimals)),
            warnings=warnings | proved.warnings | self._late.warning(),
        )

    def _add_entry(
        self, field: str, disclosed: Disclosed, block: Block, position: int, page: StatementPage
    ) -> None:
        state, date = disclosed.state, booking_date(disclosed, block.timestamp_us)
        if disclosed.verdict not in EFFECTIVE or state is None or state.name != page.account:
            raise ProofError(field, f"is not an entry of the account {page.account!r}")
        if self._short is not None:
            state, date = self._short.add(field, disclosed, block, position)
        entry = ProvedEntry(
            id=UUID(bytes=disclosed.id),
            outcome=disclosed.outcome,
            operation=disclosed.describe_operation(),
            signed_by=disclosed.signed_by,
            state=ProvedBalance.of(state),
            index=block.index,
            position=position,
            timestamp_us=block.timestamp_us,
            date=date,
        )
        self._last_us, self._last_date = block.timestamp_us, max(self._last_date, date or "")
        if self._late is not None:
            self._late.add(date, block.timestamp_us)
        if self._short is not None:
            self._on_entry(entry)
            return
        is_first = self._previous is None
        self._follow(field, state, entry)
        if self._through_us is not None:
            raise ProofError(field, "follows the end of the statement")
        if self._order is None:
            self._place(field, entry, page)
        elif is_first and entry.state.version != 1:
            raise ProofError(field, "a proof by booking date must start at version 1")
        elif self._order.add(field, disclosed, entry.date, block, position):
            self._unsorted[state.version] = entry

    def _follow(self, field: str, state: AccountState, entry: ProvedEntry) -> None:
        """Check that an entry directly follows the previous entry."""
        if self._previous is not None:
            before, earlier = self._previous
            if state.version != before.version + 1:
                detail = f"version {state.version} follows version {before.version}"
                raise ProofError(field, f"{detail}: an entry is missing or out of order")
            if (
                (entry.index, entry.position) <= (earlier.index, earlier.position)
                or entry.timestamp_us < earlier.timestamp_us
                or (state.currency, state.decimals) != (before.currency, before.decimals)
                or state.balance != before.balance + state.amount
            ):
                raise ProofError(field, f"version {state.version} contradicts the previous entry")
        elif state.version == 1 and (state.amount or state.balance):
            raise ProofError(field, "the account does not open with a balance of zero")
        self._previous = state, entry

    def _place(self, field: str, entry: ProvedEntry, page: StatementPage) -> None:
        """Assign an entry to the opening, the period or the end."""
        is_first = self._opening is None and self._closing is None
        start_us = _end_us(page) + 1 if page.balance_only else page.from_us or 0
        if entry.timestamp_us < start_us:
            if not is_first:
                raise ProofError(field, "is a second entry before the period")
            self._opening = entry
        elif is_first and entry.state.version != 1:
            detail = f"the statement starts at version {entry.state.version}"
            raise ProofError(field, f"{detail}, and earlier entries of the period may be missing")
        elif entry.timestamp_us > _end_us(page):
            self._through_us = _end_us(page)
        else:
            self._closing = entry
            self._on_entry(entry)

    def _close(self, note: str, page: StatementPage, anchor: Anchor) -> None:
        """Check a member's note that the last entry is the account's newest entry."""
        assert self._previous is not None, "every page has an entry"
        state, entry = self._previous
        signed = read_note("newest", note)
        found = _NOTE_TIME.search(signed.text)
        time_us = int(found[1]) if found else -1
        expected = newest_text(
            anchor.cluster_id,
            anchor.signed.head,
            account=state.name,
            version=state.version,
            timestamp_us=time_us,
        )
        is_in_time = entry.timestamp_us <= time_us <= MAX_TIMESTAMP_US
        if self._through_us is not None or signed.text != expected or not is_in_time:
            detail = f"does not state that version {state.version} is the newest at this head"
            raise ProofError("newest", detail)
        self._attested_by = anchor.signer_of("newest", signed)
        self._last_us, self._through_us = time_us, min(time_us, _end_us(page))
        self._ends_at_head = time_us <= _end_us(page)


def _check_fields(page: StatementPage) -> None:
    if page.from_us is not None and (page.balance_only or page.from_us > _end_us(page)):
        raise ProofError("from_us", "is after the end of the period, or in a balance proof")
    is_short = page.format in SHORT_FORMATS
    if (
        page.format != statement_format(page.booking, is_short=is_short)
        or is_short == (page.summary is UNSET)
        or (is_short and page.newest is not None)
    ):
        raise ProofError("format", "does not match the fields `booking`, `summary` and `newest`")


def _end_us(page: StatementPage) -> int:
    return MAX_TIMESTAMP_US if page.to_us is None else page.to_us
