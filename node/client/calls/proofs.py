"""Fetches proofs and signed heads, and verifies them without trusting the node."""

from collections.abc import Callable, Collection
from contextlib import suppress
from io import BytesIO
from typing import BinaryIO

import msgspec

from bitnexus.node.client.calls import arguments
from bitnexus.node.client.calls.arguments import LEDGER_PATH, Moment, as_uuid, query_of
from bitnexus.node.client.errors import NotFoundError, NotProvedError, ProtocolError, UsageError
from bitnexus.node.client.policy.messages import Response
from bitnexus.node.proofs import decisions, shapes, verify
from bitnexus.node.proofs.errors import PolicyError
from bitnexus.node.proofs.policy import Policy
from bitnexus.node.proofs.signed_head import Head, HeadError, SignedHead, parse_head
from bitnexus.node.proofs.statements import ProvedEntry, ProvedStatement, StatementVerifier
from bitnexus.node.proofs.verify import ProofError
from bitnexus.node.protocol.input.identifiers import HashLike, IdLike
from bitnexus.node.protocol.input.times import By, basis_for, parse_moment
from bitnexus.node.protocol.public_keys import to_public_key
from bitnexus.node.protocol.shapes import BlockDetail, MemberList
lazy from bitnexus.node.client.calls.session import Session


class Prover:
    """Fetches proofs for `size` blocks that belong to a cluster and satisfy a policy."""

    def __init__(
        self, session: Session, cluster_id: HashLike | None, policy: Policy | None, size: int | None
    ) -> None:
        self._session = session
        self._given_id = None if cluster_id is None else arguments.as_hash("cluster_id", cluster_id)
        self._policy = policy
        self._size = size
        self._query = query_of(size=size) | policy_parameters(policy)

    @property
    def _cluster_id(self) -> bytes | str | None:
        return self._given_id or self._session.http.pin.cluster_id

    async def record(self, transaction_id: IdLike) -> verify.ProvedTransaction:
        """See `LedgerClient.proof`."""
        wanted = as_uuid(transaction_id)
        try:
            response = await self._session.fetch(f"{LEDGER_PATH}proofs/{wanted}", self._query)
        except NotFoundError:
            with suppress(NotFoundError, ProofError):  # a conditional record is a decision
                return verify.record_of(await self.decision(wanted, None, (), author=False))
            raise
        try:
            proved = verify.verify_proof(
                response.content, cluster_id=self._cluster_id, policy=self._policy
            )
        except ProofError as error:
            raise _not_proved(response, error) from error
        if proved.transaction.id != wanted.bytes:
            raise NotProvedError(f"{response.host} returned the proof of a different transaction")
        _check_size(response, proved.head, self._size)
        return proved

    async def decision(
        self,
        operation_id: IdLike,
        account: str | None,
        allow: Collection[decisions.Outcome],
        *,
        author: bool,
    ) -> decisions.ProvedDecision:
        """See `LedgerClient.decision_proof`."""
        wanted = as_uuid(operation_id)
        query = self._query | query_of(account=account, author="true" if author else None)
        response = await self._session.fetch(f"{LEDGER_PATH}proofs/{wanted}/decision", query)
        content = response.content
        try:
            content = decisions.without_balance(content) if account is None else content
            proved = decisions.verify_decision(
                content, cluster_id=self._cluster_id, allow=allow, policy=self._policy
            )
        except decisions.OutcomeError:
            raise
        except ProofError as error:
            raise _not_proved(response, error) from error
        if not (
            proved.id == wanted
            and account in {None, proved.discloses or account}
            and self._size in {None, proved.head.size}
            and (author or proved.author is None)
        ):
            raise NotProvedError(f"{response.host} returned another proof than the requested one")
        if account is not None:
            decisions.require_effect(proved, account)
        return proved

    async def account(
        self,
        account: str,
        period: tuple[Moment | None, Moment | None],
        by: By | None,
        *,
        short: bool | None,
        balance_only: bool = False,
        out: BinaryIO | None = None,
        on_entry: Callable[[ProvedEntry], object] | None = None,
    ) -> ProvedStatement:
        """See `LedgerClient.statement_proof`."""
        is_default_balance = balance_only and by is None and short is None
        by = basis_for(by, *period, default="date" if short else "time")
        if is_default_balance:
            by = "time"
        if short and by != "date":
            raise UsageError('a short proof selects by booking date. Pass days, without by="time"')
        short = by == "date" if short is None else bool(short)
        first, last = map(arguments.moment_text, period)
        wanted = (account, balance_only, short, by, *_period(first, last, by))
        path = f"{LEDGER_PATH}accounts/{arguments.path_segment(account)}/proof"
        query = query_of(**{"from": first}, to=last, balance_only=str(balance_only).lower())
        query |= query_of(by=None if is_default_balance else by)  # the node checks the default
        query |= query_of(short=str(short).lower() if by == "date" else None) | self._query
        response = await self._session.fetch(path, query)
        verifier = StatementVerifier(self._cluster_id, self._policy, on_entry)
        document, compute = BytesIO(), self._session.http.driver.compute
        try:
            while True:
                page = await compute(verifier.add, response.content)
                is_short = page.format in shapes.SHORT_FORMATS
                found = page.account, page.balance_only, is_short, *page.period
                if found != wanted or self._size not in {None, page.size}:
                    detail = "returned the proof of another account or period"
                    raise NotProvedError(f"{response.host} {detail}")
                await compute((out or document).write, response.content.replace(b"\n", b"") + b"\n")
                if page.next is None:
                    return await compute(verifier.finish, document.getvalue())
                for name in ("witnesses", "witness_ids"):  # only the first page needs cosignatures
                    query.pop(name, None)
                query |= query_of(after=page.next, size=page.size, consistency="local")
                response = await self._session.fetch(path, query)
        except ProofError as error:
            raise _not_proved(response, error) from error


async def head(
    session: Session, size: int | None, keys: Collection[HashLike] | None, policy: Policy | None
) -> SignedHead:
    """See `LedgerClient.head`."""
    if policy is not None:
        if keys is not None:
            raise UsageError("specify only one of `keys` and `policy`")
        block = await session.get(f"{LEDGER_PATH}blocks/0", BlockDetail, {}, is_timed=False)
        proved = await Prover(session, None, policy, size).record(genesis_id(block))
        return parse_head(proved.note)
    response = await session.fetch(LEDGER_PATH + "head", query_of(size=size))
    try:
        signed = parse_head(response.text)
        signed.verify(await _keys(session, keys))
    except HeadError as error:
        raise NotProvedError(f"{response.host} returned an invalid signed head: {error}") from error
    _check_size(response, signed.head, size)
    return signed


async def consistency(
    session: Session,
    old: Head | SignedHead | str,
    size: int | None,
    keys: Collection[HashLike] | None,
) -> SignedHead:
    """See `LedgerClient.consistency`."""
    try:
        old = parse_head(old) if isinstance(old, str) else old
    except HeadError as error:
        raise UsageError(f"`old` is not a signed head: {error}") from None
    known = old.head if isinstance(old, SignedHead) else old
    if not isinstance(known, Head):
        raise UsageError(f"`old` must be a Head, a SignedHead or a string, not {old!r}")
    query = {"from": str(known.size)} | query_of(to=size)
    response = await session.fetch(LEDGER_PATH + "consistency", query)
    try:
        answer = msgspec.json.decode(response.content, type=shapes.Consistency)
        signed = verify.check_consistency(answer, old=known)
        signed.verify(await _keys(session, keys))
    except (msgspec.DecodeError, UnicodeDecodeError, ProofError, HeadError) as error:
        detail = f"{response.host} returned an invalid consistency proof: {error}"
        raise NotProvedError(detail) from error
    _check_size(response, signed.head, size)
    return signed


def size_at(index: int | None) -> int | None:
    """Return the size of the chain that ends with block `index`."""
    return None if index is None else index + 1


def genesis_id(block: BlockDetail) -> IdLike:
    """Return the id of block 0's transaction, whose proof has a head and all membership changes."""
    if len(block.transactions) != 1:
        raise ProtocolError("the node's block 0 is not a genesis block")
    return block.transactions[0].id


def policy_parameters(policy: Policy | None) -> dict[str, str]:
    """Return the query parameters that request a policy's signatures. Raises UsageError."""
    if not isinstance(policy, Policy | None):
        raise UsageError(f"`policy` must be a Policy, not {policy!r:.80}")
    if policy is None:
        return {}
    ids = ",".join(one.id.hex() for one in policy.witnesses) or None
    return query_of(quorum="majority", witnesses=policy.witness_threshold, witness_ids=ids)


async def _keys(session: Session, keys: Collection[HashLike] | None) -> Collection[bytes]:
    if keys is None:
        listed = await session.get("/api/v1/cluster/members", MemberList, {}, is_timed=False)
        return [bytes.fromhex(member.public_key) for member in listed.members]
    with arguments.checking_arguments("each key "):
        return [to_public_key(key) for key in keys]


def _check_size(response: Response, signed: Head, size: int | None) -> None:
    if size not in {None, signed.size}:
        detail = f"returned a head for {signed.size} blocks instead of {size}"
        raise ProtocolError(f"{response.host} {detail}")


def _not_proved(response: Response, error: ValueError) -> NotProvedError:
    is_policy = isinstance(error, PolicyError)
    what = "a proof that does not satisfy the policy" if is_policy else "an invalid proof"
    return NotProvedError(f"{response.host} returned {what}: {error}")


def _period(first: str | None, last: str | None, by: str) -> tuple[int | str | None, ...]:
    with arguments.checking_arguments("the start or end of a period "):
        if by == "date":
            return tuple(text and parse_moment(text, needs_day=True).day for text in (first, last))
        first_us = None if first is None else parse_moment(first).first_us
        return shapes.period_of(first_us, None if last is None else parse_moment(last).end_us)
