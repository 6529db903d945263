"""The methods of `LedgerClient` that fetch and verify proofs of decisions and statements."""

from __future__ import annotations

from io import BytesIO
from typing import TYPE_CHECKING, BinaryIO

from bitnexus.node.client.errors import NotProvedError, ProtocolError, UsageError
from bitnexus.node.client.http_calls import (
    LEDGER_PATH,
    HttpCalls,
    as_uuid,
    moment_text,
    path_segment,
    query_of,
)
from bitnexus.node.client.threads import to_thread
from bitnexus.node.protocol.input.identifiers import to_hash
from bitnexus.node.protocol.input.times import basis_for

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from bitnexus.node.client.cluster_pin import ClusterPin
    from bitnexus.node.client.http_calls import Moment
    from bitnexus.node.proofs.decisions import Outcome, ProvedDecision
    from bitnexus.node.proofs.policy import Policy
    from bitnexus.node.proofs.statements import ProvedEntry, ProvedStatement
    from bitnexus.node.protocol.input.identifiers import HashLike, IdLike
    from bitnexus.node.protocol.input.times import By
    from bitnexus.node.protocol.shapes import BlockDetail


def not_proved(host: str, error: ValueError) -> NotProvedError:
    """Return the error for a proof from `host` that is invalid or fails the policy."""
    from bitnexus.node.proofs.errors import PolicyError

    is_policy = isinstance(error, PolicyError)
    what = "a proof that does not satisfy the policy" if is_policy else "an invalid proof"
    return NotProvedError(f"{host} returned {what}: {error}")


class ProofCalls(HttpCalls):
    """Each proof must belong to `cluster_id`, which defaults to the client's cluster.

    With a `policy`, the node collects the other voters' signatures, and the proof must satisfy it.
    """

    _pin: ClusterPin

    async def decision_proof(
        self,
        operation_id: IdLike,
        *,
        account: str | None = None,
        balance: None = None,
        author: bool = False,
        allow: Collection[Outcome] = (),
        size: int | None = None,
        cluster_id: HashLike | None = None,
        policy: Policy | None = None,
    ) -> ProvedDecision:
        """Fetch and verify the proof of a transfer or of another operation.

        The proof discloses no balance, except the resulting state of `account` if you pass it.
        Passing `balance` raises UsageError.

        With `author=True`, it also discloses the name of the token that sent the request, if the
        chain has that name. This needs a token without a scope.

        Raises:
            OutcomeError: the outcome is a decline or a hold, and `allow` does not contain it.
            PaymentError: the transfer does not affect `account`, because its postings cancel out.
            NotFoundError: no operation with this id is committed.
            NotProvedError: the node returned an invalid proof.
        """
        from bitnexus.node.proofs.anchor import ProofError
        from bitnexus.node.proofs.decisions import (
            OutcomeError,
            require_effect,
            verify_decision,
            without_balance,
        )

        if balance is not None:
            raise UsageError("omit `balance`: a proof discloses a balance only with `account`")
        wanted, expected = as_uuid(operation_id), _cluster(cluster_id)
        path = f"{LEDGER_PATH}proofs/{wanted}/decision"
        parameters = query_of(account=account, size=size) | policy_parameters(policy)
        parameters |= query_of(author="true" if author else None)
        response = await self._fetch(path, parameters, is_timed=True)
        try:
            proved = verify_decision(
                without_balance(response.content) if account is None else response.content,
                cluster_id=expected or self._pin.cluster_id,
                allow=allow,
                policy=policy,
            )
        except OutcomeError:
            raise
        except ProofError as error:
            raise not_proved(response.host, error) from error
        if proved.id != wanted or not _has_requested_parts(proved, account, size, author=author):
            raise NotProvedError(f"{response.host} returned another proof than the requested one")
        if account is not None:
            require_effect(proved, account)
        return proved

    async def statement_proof(  # noqa: PLR0913 - keyword options
        self,
        account: str,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        at_index: int | None = None,
        by: By | None = None,
        cluster_id: HashLike | None = None,
        policy: Policy | None = None,
        short: bool | None = None,
        out: BinaryIO | None = None,
        on_entry: Callable[[ProvedEntry], object] | None = None,
    ) -> ProvedStatement:
        """Fetch and verify the proof of all entries in an inclusive period.

        Days are booking dates and times are recording times, unless `by` is set. A proof by booking
        date contains only the period, and members attest the rest. With `short=False`, it discloses
        the account's whole history instead. With `at_index`, the proof ignores all later blocks.

        To save memory, `out` receives the proof instead of `document`, and `on_entry` receives the
        entries instead of `entries`, on another thread. Trust them only after this call returns.

        Raises NotFoundError for an unknown account, and NotProvedError for an invalid proof.
        """
        return await self._prove_account(
            account,
            (since, until),
            by,
            cluster_id,
            policy,
            at_index=at_index,
            balance_only=False,
            short=short,
            out=out,
            on_entry=on_entry,
        )

    async def balance_proof(
        self,
        account: str,
        *,
        at: Moment | None = None,
        at_index: int | None = None,
        by: By | None = None,
        cluster_id: HashLike | None = None,
        policy: Policy | None = None,
        short: bool | None = None,
    ) -> ProvedStatement:
        """Fetch and verify the proof of `closing_balance`. See `statement_proof`."""
        return await self._prove_account(
            account,
            (None, at),
            by,
            cluster_id,
            policy,
            at_index=at_index,
            balance_only=True,
            short=short,
        )

    async def _prove_account(  # noqa: PLR0913 - the options of `statement_proof`
        self,
        account: str,
        period: tuple[Moment | None, Moment | None],
        by: By | None,
        cluster_id: HashLike | None,
        policy: Policy | None,
        *,
        at_index: int | None,
        balance_only: bool,
        short: bool | None,
        out: BinaryIO | None = None,
        on_entry: Callable[[ProvedEntry], object] | None = None,
    ) -> ProvedStatement:
        from bitnexus.node.proofs.anchor import ProofError
        from bitnexus.node.proofs.shapes import SHORT_FORMATS
        from bitnexus.node.proofs.statements import StatementVerifier

        by = basis_for(by, *period, default="date" if short else "time")
        if short and by != "date":
            raise UsageError('a short proof selects by booking date. Pass days, without by="time"')
        short = by == "date" if short is None else bool(short)
        (first, last), expected = map(moment_text, period), _cluster(cluster_id)
        wanted = (account, balance_only, short, by, *_period(first, last, by))
        path = f"{LEDGER_PATH}accounts/{path_segment(account)}/proof"
        parameters = query_of(**{"from": first}, to=last, balance_only=str(balance_only).lower())
        parameters |= query_of(by=by)
        parameters |= query_of(short=str(short).lower() if by == "date" else None)
        size = None if at_index is None else at_index + 1
        parameters |= query_of(size=size) | policy_parameters(policy)
        response = await self._fetch(path, parameters, is_timed=True)
        verifier = StatementVerifier(expected or self._pin.cluster_id, policy, on_entry)
        document = BytesIO()
        try:
            while True:
                page = await to_thread(verifier.add, response.content)
                found = page.account, page.balance_only, page.format in SHORT_FORMATS, *page.period
                if found != wanted or size not in {None, page.size}:
                    detail = "returned the proof of another account or period"
                    raise NotProvedError(f"{response.host} {detail}")
                line = response.content.replace(b"\n", b"") + b"\n"
                await to_thread((out or document).write, line)
                if page.next is None:
                    return await to_thread(verifier.finish, document.getvalue())
                for name in ("witnesses", "witness_ids"):  # only the first page needs cosignatures
                    parameters.pop(name, None)
                parameters |= query_of(after=page.next, size=page.size, consistency="local")
                response = await self._fetch(path, parameters, is_timed=True)
        except ProofError as error:
            raise not_proved(response.host, error) from error


def genesis_id(block: BlockDetail) -> IdLike:
    """Return the id of block 0's transaction, whose proof has a head and all membership changes."""
    if len(block.transactions) != 1:
        raise ProtocolError("the node's block 0 is not a genesis block")
    return block.transactions[0].id


def policy_parameters(policy: Policy | None) -> dict[str, str]:
    """Return the query parameters that request a policy's signatures. Raises UsageError."""
    from bitnexus.node.proofs.policy import Policy

    if not isinstance(policy, Policy | None):
        raise UsageError(f"`policy` must be a Policy, not {policy!r:.80}")
    if policy is None:
        return {}
    ids = ",".join(one.id.hex() for one in policy.witnesses) or None
    return query_of(quorum="majority", witnesses=policy.witness_threshold, witness_ids=ids)


def _cluster(cluster_id: HashLike | None) -> bytes | None:
    try:
        return None if cluster_id is None else to_hash(cluster_id)
    except ValueError as error:
        raise UsageError(f"cluster_id {error}") from None


def _period(first: str | None, last: str | None, by: str) -> tuple[int | str | None, ...]:
    from bitnexus.node.proofs.shapes import period_of
    from bitnexus.node.protocol.input.times import parse_moment

    try:
        if by == "date":
            return tuple(text and parse_moment(text, needs_day=True).day for text in (first, last))
        first_us = None if first is None else parse_moment(first).first_us
        return period_of(first_us, None if last is None else parse_moment(last).end_us)
    except ValueError as error:
        raise UsageError(f"the start or end of a period {error}") from None


def _has_requested_parts(
    proved: ProvedDecision, account: str | None, size: int | None, *, author: bool
) -> bool:
    return (
        account in {None, proved.discloses or account}
        and size in {None, proved.head.size}
        and (author or proved.author is None)
    )
