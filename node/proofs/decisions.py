"""Verifies the proof of a decision offline: its verdict, its operation and one account's state.

Anyone who holds a proof can remove disclosed parts from it, and it stays valid. The outcome is
therefore derived only from the parts that are present, never from the absence of a part. The
clients' signatures on a disclosed operation are verified too, so they do not depend on any node.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from dataclasses import field as dataclass_field
from decimal import Decimal
from typing import Any, Final, Literal, get_args
from uuid import UUID

import msgspec

from bitnexus.consensus.accounts.amounts import MAX_DECIMALS, format_units, to_units
from bitnexus.consensus.accounts.operations import (
    MAX_SIGNATURES,
    Condition,
    Expire,
    Frozen,
    Increase,
    LockPeriod,
    Open,
    Operation,
    Posting,
    Record,
    TransferTerms,
    Update,
    Void,
    check_keys,
)
from bitnexus.consensus.accounts.results import (
    AccountState,
    Amounts,
    Decision,
    DeclineFacts,
    DeclineReason,
    Result,
    StatusChange,
)
from bitnexus.consensus.accounts.signatures import verify_signatures
from bitnexus.consensus.block import Block
from bitnexus.consensus.decisions import EFFECTIVE, ITEMIZED, SALT_BYTES, decode_stored
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.merkle import leaf_hash
from bitnexus.consensus.payload import ENCODER, InvalidTransactionError
from bitnexus.node.proofs.anchor import (
    ProofError,
    Recovery,
    check_anchor,
    check_leaf,
    decode_proof,
    from_hex,
    signers_of,
)
from bitnexus.node.proofs.cosignatures import Cosignature
from bitnexus.node.proofs.date_warnings import decision_warnings
from bitnexus.node.proofs.disclosure import owner_of
from bitnexus.node.proofs.errors import PaymentError, PolicyError
from bitnexus.node.proofs.parts import describe_operation, read_operation, read_result
from bitnexus.node.proofs.policy import Policy
from bitnexus.node.proofs.shapes import AUTHOR_FORMAT, DecisionProof, Disclosure
from bitnexus.node.proofs.signed_head import Head
from bitnexus.node.protocol.input.identifiers import HashLike
from bitnexus.node.protocol.public_keys import to_public_key

Outcome = Literal[
    "posted", "recorded", "applied", "declined", "held", "voided", "expired", "undisclosed", "empty"
]
OUTCOMES: Final[tuple[Outcome, ...]] = get_args(Outcome)
FINAL_OUTCOMES: Final = ("posted", "recorded", "applied")
"""The outcomes that need no opt-in. Each other outcome could be mistaken for a payment."""
_VERDICTS: Final = frozenset({*EFFECTIVE, *DeclineReason})
_OUTCOME_OF: Final[dict[type, Outcome]] = {
    Open: "applied",
    Update: "applied",
    LockPeriod: "applied",
    Condition: "recorded",
    Record: "recorded",
    Increase: "held",
    Void: "voided",
    Expire: "expired",
}


class OutcomeError(ProofError):
    """A proof is authentic, but it proves a decline, a hold or another outcome not in `allow`."""

    def __init__(self, outcome: str) -> None:
        advice = f"Pass allow=[{outcome!r}] to accept it"
        super().__init__("outcome", f"is {outcome!r}, which does not prove a payment. {advice}")
        self.outcome = outcome


@dataclass(frozen=True, slots=True)
class NetAmount:
    """The sum of one account's postings in a transfer. It is negative for a debit."""

    account: str
    amount: Decimal
    currency: str


@dataclass(frozen=True, slots=True)
class ProvedBalance:
    """An account's state after one entry. `amount` is the change that the entry made."""

    account: str
    currency: str
    version: int
    amount: Decimal
    balance: Decimal
    held: Decimal
    available: Decimal
    floor: Decimal | None
    closed: bool
    keys: tuple[str, ...]
    """The public keys in hex, of which `threshold` must sign a debit."""
    threshold: int
    ceiling: Decimal | None = None
    frozen: Frozen | None = None

    @classmethod
    def of(cls, state: AccountState) -> ProvedBalance:
        """Convert a result from units to decimals."""

        def exact(units: int) -> Decimal:
            return Decimal(format_units(units, state.decimals))

        return cls(
            account=state.name,
            currency=state.currency,
            version=state.version,
            amount=exact(state.amount),
            balance=exact(state.balance),
            held=exact(state.held),
            available=exact(state.available),
            floor=None if state.floor is None else exact(state.floor),
            closed=state.closed,
            keys=tuple(key.hex() for key in state.signers.keys) if state.signers else (),
            threshold=state.signers.threshold if state.signers else 0,
            ceiling=None if state.controls.ceiling is None else exact(state.controls.ceiling),
            frozen=state.controls.frozen,
        )


@dataclass(frozen=True, slots=True)
class Disclosed:
    """The verified parts of a decision. `operation` is None if it is withheld."""

    id: bytes
    verdict: str
    operation: Operation | None
    results: list[Result]
    withheld_results: int

    @property
    def state(self) -> AccountState | None:
        """The disclosed state of an account, if there is one."""
        return next((one for one in self.results if isinstance(one, AccountState)), None)

    @property
    def signed_by(self) -> tuple[str, ...]:
        """The public keys in hex that signed the operation. Empty if the operation is withheld."""
        return tuple(one.key.hex() for one in self.operation.signatures) if self.operation else ()

    @property
    def itemized(self) -> tuple[Posting, ...] | None:
        """The postings of the `Amounts` result, or None if no such result is disclosed."""
        return next((one.postings for one in self.results if isinstance(one, Amounts)), None)

    @property
    def status_change(self) -> StatusChange | None:
        """The state of this hold or of this follow-up's original, if it is disclosed."""
        return next((one for one in self.results if isinstance(one, StatusChange)), None)

    @property
    def remaining(self) -> tuple[Posting, ...]:
        """The remainder that a follow-up leaves of its original, if it is disclosed."""
        change = self.status_change
        return change.remainder.postings if change and change.remainder else ()

    @property
    def outcome(self) -> Outcome:
        """What the disclosed parts prove. Only a posted transfer changes a balance."""
        if self.verdict not in EFFECTIVE:
            return "declined"
        if self.operation is None:
            outcome: Outcome = "posted" if self.state and self.state.amount else "undisclosed"
        else:
            terms = self.operation.terms
            is_hold = isinstance(terms, TransferTerms) and terms.hold_s is not None
            outcome = "held" if is_hold else _OUTCOME_OF.get(type(terms), "posted")
        if outcome == "posted" and self.verdict == ITEMIZED and not self.itemized:
            return "undisclosed" if self.itemized is None else "empty"
        return outcome

    @property
    def postings(self) -> tuple[Posting, ...]:
        """The itemized or requested postings, or else the change of the disclosed account."""
        if self.verdict == ITEMIZED:
            return self.itemized or ()
        if self.operation is not None and isinstance(self.operation.terms, TransferTerms):
            return self.operation.terms.postings
        if (state := self.state) is None or not state.amount:
            return ()
        return (Posting(state.name, format_units(state.amount, state.decimals), state.currency),)

    def describe_operation(self) -> dict[str, Any] | None:
        """See `parts.describe_operation`. Returns None if the operation is withheld."""
        if self.operation is None:
            return None
        return describe_operation(self.operation, is_declined=self.verdict not in EFFECTIVE)


@dataclass(frozen=True, slots=True)
class ProvedDecision:
    """A decision whose proof has been verified. Only `net_amounts` shows that money moved."""

    document: bytes
    """The proof as JSON, for saving to a file."""
    cluster_id: bytes
    id: UUID
    outcome: Outcome
    reason: str | None
    """The reason for a decline."""
    facts: dict[str, str]
    """The disclosed facts behind a decline: `account`, `available` and `last`."""
    operation: dict[str, Any] | None
    """The operation's `type` and terms, such as the requested `postings`, or None if withheld."""
    signed_by: tuple[str, ...]
    """The public keys in hex whose signatures on the disclosed operation were verified."""
    state: ProvedBalance | None
    withheld_results: int
    """The number of withheld parts other than the operation. A withheld author counts too."""
    record: bytes | None
    """An accepted conditional or signed record, encoded as a plain record."""
    index: int
    position: int
    block_hash: bytes
    timestamp_us: int
    head: Head
    signer: Member
    note: str
    members: Mapping[bytes, Member]
    recoveries: tuple[Recovery, ...]
    cosigners: tuple[Member, ...]
    """The members whose signatures satisfy the policy. Empty without a policy."""
    witnesses: tuple[Cosignature, ...]
    """The cosignatures of the policy's witnesses."""
    net_amounts: tuple[NetAmount, ...] = ()
    """The change of each balance. Empty unless the outcome is "posted". Only the account in `state`
    is listed for a capture, a reversal or a withheld operation, unless the decision is itemized."""
    held_amounts: tuple[NetAmount, ...] = ()
    """What a hold or an increase reserved, or what an itemized void or expiry released."""
    remaining: tuple[NetAmount, ...] = ()
    """What a follow-up left of its original. Empty if nothing remains or the result is withheld."""
    requested_up_to: str | None = None
    """The bound of a transfer "up to" an amount, or "all". It is not the amount that moved."""
    warnings: dict[str, str] = dataclass_field(default_factory=dict)
    """Messages by code: `future_transfer` and `recorded_late`."""
    verdict: str | None = None
    """`accepted`, `itemized`, or the reason for a decline."""
    deadline_us: int | None = None
    """The deadline of this hold or of this follow-up's hold, if that result is disclosed."""
    author: str | None = None
    """The token name that a node recorded, if disclosed. Only `signed_by` proves who acted."""

    @property
    def discloses(self) -> str | None:
        """The account whose state or decline facts are in `document`, if there is one."""
        return self.state.account if self.state else self.facts.get("account")

    @property
    def forced(self) -> bool | None:
        """Whether the request had `force`, or None if the proof withholds the operation."""
        return None if self.operation is None else "force" in self.operation


def verify_decision(
    raw: bytes | str,
    *,
    cluster_id: HashLike | None = None,
    allow: Collection[Outcome] = (),
    policy: Policy | None = None,
    signed_by: Collection[HashLike] = (),
) -> ProvedDecision:
    """Verify the proof of a transfer, an account operation or a conditional or signed record.

    `cluster_id`, `policy` and `signed_by` work as in `verify_proof`.

    Raises:
        ProofError: the proof is invalid.
        OutcomeError: the outcome is "declined", "held", "voided", "expired", "undisclosed" or
            "empty", and `allow` does not contain it.
    """
    proof = decode_proof(raw, DecisionProof)
    anchor = check_anchor(proof, cluster_id, policy)
    signer = anchor.signer_of("head", anchor.signed)
    block = anchor.check_block("block", proof.block)
    disclosed = check_disclosure("decision", proof.decision, block)
    _check_labels(proof, disclosed)
    outcome, operation, author = disclosed.outcome, disclosed.operation, _check_author(proof)
    require_signers(signed_by, disclosed.signed_by, is_withheld=operation is None)
    if outcome not in FINAL_OUTCOMES and outcome not in allow:
        raise OutcomeError(outcome)
    amounts, is_record = net_amounts_of(disclosed.postings), outcome == "recorded"
    return ProvedDecision(
        document=raw.encode() if isinstance(raw, str) else raw,
        cluster_id=anchor.cluster_id,
        id=UUID(bytes=disclosed.id),
        outcome=outcome,
        reason=disclosed.verdict if outcome == "declined" else None,
        facts=_facts_of(disclosed),
        operation=(terms := disclosed.describe_operation()),
        signed_by=disclosed.signed_by,
        state=None if disclosed.state is None else ProvedBalance.of(disclosed.state),
        withheld_results=disclosed.withheld_results - (author is not None),
        record=Decision(operation, None, []).record if operation and is_record else None,
        index=block.index,
        position=proof.decision.position,
        block_hash=block.hash,
        timestamp_us=block.timestamp_us,
        head=anchor.signed.head,
        signer=signer,
        note=anchor.signed.note,
        members=signers_of(anchor.roster),
        recoveries=anchor.recoveries,
        cosigners=anchor.cosigners,
        witnesses=anchor.witnesses,
        net_amounts=amounts if outcome == "posted" else (),
        held_amounts=amounts if outcome in {"held", "voided", "expired"} else (),
        remaining=net_amounts_of(disclosed.remaining),
        requested_up_to=_bound_of(disclosed),
        warnings=decision_warnings((terms or {}).get("date"), block.timestamp_us),
        verdict=disclosed.verdict,
        deadline_us=change.deadline_us if (change := disclosed.status_change) else None,
        author=author,
    )


def without_balance(raw: bytes) -> bytes:
    """Remove every result that describes an account from a decision's proof. Raises ProofError."""
    proof, field = decode_proof(raw, DecisionProof), "decision.results"
    try:
        proof.decision.results[:] = [
            text
            for text in proof.decision.results
            if owner_of(read_result(from_hex(field, text))) is None
        ]
    except InvalidTransactionError as error:
        raise ProofError(field, str(error)) from None
    return msgspec.json.encode(proof)


def _check_labels(proof: DecisionProof, disclosed: Disclosed) -> None:
    if proof.id != str(UUID(bytes=disclosed.id)):
        raise ProofError("id", "does not match the decision's id")
    if proof.verdict != disclosed.verdict:
        raise ProofError("verdict", f"does not match the decision's verdict, {disclosed.verdict}")


def _check_author(proof: DecisionProof) -> str | None:
    """Return the disclosed author, which must be the last part of the verified leaf."""
    if (proof.format == AUTHOR_FORMAT) != (proof.author is not msgspec.UNSET):
        raise ProofError("format", f"must be {AUTHOR_FORMAT} if and only if there is an `author`")
    if proof.author is msgspec.UNSET:
        return None
    leaf = decode_stored(bytes.fromhex(proof.decision.leaf))
    part = _part("author", proof.author, leaf.parts[1:][-1:])
    with suppress(InvalidTransactionError):
        if author := msgspec.structs.replace(leaf, parts=[*leaf.parts[:-1], part]).author:
            return author
    raise ProofError("author", "is not the name of a token")


def _bound_of(disclosed: Disclosed) -> str | None:
    """Return the bound of a transfer from sources, but only alongside the amounts that moved."""
    draw = disclosed.operation.terms.options.draw if disclosed.operation else None
    if draw is None or disclosed.itemized is None:
        return None
    if draw.up_to is None:
        return "all"
    return None if draw.up_to == draw.at_least else draw.up_to


def net_amounts_of(postings: Iterable[Posting]) -> tuple[NetAmount, ...]:
    """Sum the postings of each account, in the order in which the accounts first occur."""
    sums: Counter[tuple[str, str]] = Counter()
    for one in postings:
        sums[one.account, one.currency] += to_units(one.amount, MAX_DECIMALS) or 0
    texts = (format_units(units, MAX_DECIMALS).rstrip("0").rstrip(".") for units in sums.values())
    return tuple(
        NetAmount(account, Decimal(text), currency)
        for (account, currency), text in zip(sums, texts, strict=True)
    )


def requested_amounts(proved: ProvedDecision) -> tuple[NetAmount, ...]:
    """Return the net amounts that a disclosed transfer requested, whatever its outcome."""
    return net_amounts_of(Posting(**one) for one in (proved.operation or {}).get("postings", ()))


def require_effect(proved: ProvedDecision, account: str) -> None:
    """Raise PaymentError if a posted transfer or a hold has no net amount for `account`.

    `proved` must be a proof that was requested for `account`.
    """
    amounts = proved.net_amounts or proved.held_amounts
    is_affected = any(one.account == account and one.amount for one in amounts)
    if not is_affected and proved.outcome in {"posted", "held"}:
        raise PaymentError("account", f"the transfer does not affect {account!r}")


def require_signers(
    required: Collection[HashLike], found: Collection[str], *, is_withheld: bool = False
) -> None:
    """Raise PolicyError unless each required key signed, and ValueError for a malformed key."""
    try:
        keys = list(
            map(to_public_key, [required] if isinstance(required, str | bytes) else required)
        )
    except ValueError as error:
        raise ValueError(f"a key in signed_by {error}") from None
    for key in keys:
        if key.hex() not in found:
            cause = "the proof withholds the operation" if is_withheld else "the key did not sign"
            raise PolicyError("signed_by", f"a signature of {key.hex()} is required, but {cause}")


def check_disclosure(field: str, given: Disclosure, block: Block) -> Disclosed:
    """Check that a leaf is in a verified block and commits to each disclosed part.

    Raises ProofError, also for an invalid signature on the operation.
    """
    leaf = from_hex(f"{field}.leaf", given.leaf)
    check_leaf(f"{field}.path", leaf, given.position, given.path, block)
    where = f"{field}.leaf"
    try:
        stored = decode_stored(leaf)
        if ENCODER.encode(stored) != leaf or stored.verdict not in _VERDICTS:
            raise ProofError(where, "is not the leaf of a decision")
        where, operation = f"{field}.operation", None
        if given.operation is not None:
            raw = _part(where, given.operation, stored.parts[:1])[SALT_BYTES:]
            operation = read_operation(raw)
            if operation.id != stored.id:
                raise ProofError(where, "has another id than the decision")
            if operation.signatures:
                check_keys("signatures", [one.key for one in operation.signatures], MAX_SIGNATURES)
                verify_signatures(block.header.cluster_id, raw)
        where, hashes = f"{field}.results", stored.parts[1:]
        results = [read_result(_part(where, text, hashes)) for text in given.results]
    except InvalidTransactionError as error:
        raise ProofError(where, str(error)) from None
    if len(set(map(type, results))) < len(results):
        raise ProofError(where, "has two results of the same type")
    if stored.verdict != ITEMIZED and Amounts in map(type, results):
        raise ProofError(where, f"has itemized amounts, but the verdict is {stored.verdict}")
    return Disclosed(stored.id, stored.verdict, operation, results, len(hashes) - len(results))


def _part(field: str, text: str, hashes: Collection[bytes]) -> bytes:
    part = from_hex(field, text)
    if leaf_hash(part) not in hashes:
        raise ProofError(field, "does not match its hash in the decision's leaf")
    return part


def _facts_of(disclosed: Disclosed) -> dict[str, str]:
    return {
        name: str(UUID(bytes=value)) if isinstance(value, bytes) else value
        for result in disclosed.results
        if isinstance(result, DeclineFacts)
        for name, value in msgspec.structs.asdict(result).items()
        if value is not None
    }
