"""The Python client: one ledger out of several nodes.

    async with LedgerClient(["http://127.0.0.1:8001", "http://127.0.0.1:8002"]) as ledger:
        receipt = await ledger.record_transaction(user_id="alice", kind="deposit", payload={...})

`Ledger` in `node.client.blocking` has the same calls for programs without an event loop.

Every transaction has its id before it is first sent, and every retry keeps it, so nothing is ever
recorded twice. A call goes on to the next node when one does not answer or cannot, and ends with an
answer or with a typed error by its deadline. `tcp://host:port?key=...` is a node's client port, for
high rates: where there are such URLs transactions go over these alone, and reads and changes of the
cluster over the http ones. Relies on the shapes of the HTTP API.
"""

from __future__ import annotations

from contextlib import aclosing
from datetime import UTC, date, datetime
from typing import TYPE_CHECKING, Final, Literal, Self, TypeAlias, TypeVar, cast
from uuid import UUID

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node.api.shapes import (
    BatchAnswer,
    BlockDetail,
    BlockPage,
    BlockSummary,
    Cluster,
    FilteredBlock,
    Handover,
    HistoryItem,
    HistoryPage,
    MemberList,
    MembersChanged,
    NewAddresses,
    NewBatch,
    NewLeader,
    NewMember,
    NewTransaction,
    Problem,
    Receipt,
    ReceiptLookup,
    TotalsPage,
    UserPage,
    read_outcome,
)
from bitnexus.node.client.cluster_pin import ClusterPin
from bitnexus.node.client.coalescing import Coalescer
from bitnexus.node.client.environment import (
    CLUSTER_ID_VARIABLE,
    NODES_VARIABLE,
    TOKEN_VARIABLE,
    environment_cluster_id,
    environment_token,
    environment_urls,
    split_urls,
)
from bitnexus.node.client.errors import (
    AccessError,
    BatchError,
    ChangeRefusedError,
    ConflictError,
    InvalidContentError,
    LedgerClientError,
    LedgerFullError,
    NoHttpError,
    NotFoundError,
    NotProvedError,
    ProtocolError,
    RejectedError,
    UnavailableError,
    UnknownChangeFateError,
    UnknownOutcomeError,
    UsageError,
)
from bitnexus.node.client.http import origin_of
from bitnexus.node.client.lazy_imports import urllib_parse
from bitnexus.node.client.outcomes import (
    FINAL_ERRORS,
    Batch,
    as_recorded,
    canonical_bytes,
    check_known,
    checked,
    has_outcomes,
    lost,
    refusal,
    with_id,
    without_key,
)
from bitnexus.node.client.retrying import (
    RETRIED,
    Attempts,
    NodePicker,
    Nodes,
    OutOfTimeError,
    Request,
    check_token,
    problem_of,
)
from bitnexus.node.client_keys import parse_key
from bitnexus.node.input.identifiers import HashLike, IdLike, to_hash, to_uuid

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping, Sequence

    from bitnexus.node.client.event_stream import EventShape
    from bitnexus.node.client.http import Response
    from bitnexus.node.client.retrying import Failure
    from bitnexus.node.client.zmq import Ports
    from bitnexus.node.proofs.signed_head import Head, SignedHead
    from bitnexus.node.proofs.verify import ProvedTransaction

__all__ = [
    "AccessError",
    "BatchError",
    "ChangeRefusedError",
    "ConflictError",
    "InvalidContentError",
    "LedgerClient",
    "LedgerClientError",
    "LedgerFullError",
    "NewTransaction",
    "NoHttpError",
    "NotFoundError",
    "ProtocolError",
    "Receipt",
    "RejectedError",
    "UnavailableError",
    "UnknownChangeFateError",
    "UnknownOutcomeError",
    "UsageError",
]

PORT_SCHEME: Final = "tcp://"
DEFAULT_TIMEOUT_S: Final = 30.0
DEFAULT_ATTEMPT_TIMEOUT_S: Final = 5.0
_COALESCING_GRACE_S: Final = 0.1
"""A request ends by itself at its deadline and says more than a caller that gives it up."""

_LEDGER: Final = "/api/v1/ledger/"
_TRANSACTIONS: Final = _LEDGER + "transactions"
_CLUSTER: Final = "/api/v1/cluster"
_MEMBERS: Final = _CLUSTER + "/members"
_OK: Final = range(200, 300)
_NO_TIMEOUT: Final = "a timeout must be above 0 s"

_ADDED_AT_ONCE: Final = 10_000
"""Transactions that a node adds up for one answer, within the time that it is given."""

Order = Literal["desc", "asc"]
Moment: TypeAlias = date | str
"""A day or, as a datetime is a date too, a time; or the text of either, as over HTTP."""
Consistency = Literal["linearizable", "local"]
_Shape = TypeVar("_Shape", bound=msgspec.Struct)


class LedgerClient:
    """A ledger, reached through any of its nodes. For one event loop; use with `async with`.

    Times are in seconds: `timeout_s` bounds a whole call, `attempt_timeout_s` what one node is
    given before the next is tried. Proxy settings in the environment are ignored.
    Where nodes let only some in, `token` is the client's for HTTP, and `client_key` its secret
    CURVE key for client ports. A certificate is checked by those in `ca_file`, else in the
    file that SSL_CERT_FILE names, else by the authorities of the system.
    `urls` defaults to BITNEXUS_NODES, and `token` to BITNEXUS_TOKEN.
    The client uses only nodes of the cluster `cluster_id`. Its default is BITNEXUS_CLUSTER_ID for
    URLs in BITNEXUS_NODES, and otherwise the cluster of the first node that responds.
    With tcp URLs alone it records and looks receipts up; all else raises NoHttpError.
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        attempt_timeout_s: float = DEFAULT_ATTEMPT_TIMEOUT_S,
        client_key: bytes | str | None = None,
        token: str | None = None,
        ca_file: str | None = None,
        cluster_id: HashLike | None = None,
    ) -> None:
        """Take a list of node URLs, or a comma-separated string. Raises UsageError."""
        if urls is None:
            urls = environment_urls()
        elif isinstance(urls, str):
            urls = split_urls(urls)
        if not urls:
            detail = f"pass its URL or set {NODES_VARIABLE}"
            raise UsageError(f"a ledger client needs at least one node: {detail}")
        if not (timeout_s > 0 and attempt_timeout_s > 0):  # nor is NaN
            raise UsageError(_NO_TIMEOUT)
        self._timeout_s = timeout_s
        self._coalescer = Coalescer(self._attempts, self._record_one, self._try_many)
        self._sends_keys = False
        self._ports: Ports | None = None
        self._http: Nodes | None = None
        self._pin = ClusterPin(
            None if cluster_id is None else as_hash("cluster_id", cluster_id).hex()
        )
        try:
            self._prepare(urls, attempt_timeout_s, client_key, token, ca_file)
        except (ValueError, TypeError) as error:
            raise UsageError(str(error)) from error

    def _prepare(
        self,
        urls: Sequence[str],
        attempt_timeout_s: float,
        client_key: bytes | str | None,
        token: str | None,
        ca_file: str | None,
    ) -> None:
        """Tell the URLs of client ports from those of HTTP; raises ValueError or TypeError."""
        for url in urls:
            if not isinstance(url, str):
                raise TypeError(f"a URL must be a str, not {type(url).__name__}")
        if self._pin.cluster_id is None and (named := environment_cluster_id(urls)):
            self._pin.cluster_id = as_hash(CLUSTER_ID_VARIABLE, named).hex()
        port_urls = [url for url in urls if url.startswith(PORT_SCHEME)]
        http_urls = [url for url in urls if not url.startswith(PORT_SCHEME)]
        origins = [origin_of(url) for url in http_urls]
        if token is not None:
            check_token(token)
        # A password in a URL already occupies the Authorization header.
        elif not any(origin.user for origin in origins) and (token := environment_token()):
            check_token(token, source=TOKEN_VARIABLE)
        if isinstance(client_key, str):
            try:
                client_key = parse_key(client_key)
            except ValueError as error:
                raise ValueError(f"client_key {error}") from None
        if port_urls:
            from bitnexus.node.client.zmq import Ports

            self._ports = Ports(
                port_urls, attempt_timeout_s=attempt_timeout_s, client_key=client_key, pin=self._pin
            )
        if http_urls:
            self._http = Nodes(
                http_urls,
                attempt_timeout_s=attempt_timeout_s,
                token=token,
                ca_file=ca_file,
                pin=self._pin,
            )

    async def __aenter__(self) -> Self:
        """Return the client; connections are made when they are needed."""
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close every connection."""
        self._coalescer.close()
        if self._ports is not None:
            self._ports.close()
        if self._http is not None:
            await self._http.close()

    async def record_transaction(
        self,
        *,
        user_id: str,
        kind: str,
        payload: object,
        transaction_id: IdLike | None = None,
        key: str | None = None,
        timeout_s: float | None = None,
    ) -> Receipt:
        """Record one transaction and return its receipt once it is committed.

        `key` is an idempotency key, as `Idempotency-Key` is over HTTP. The id is derived from
        `user_id` and `key`, so a repeated call returns the first receipt.

        Calls without a `timeout_s` of their own that are under way at once share requests.

        Raises:
            InvalidContentError: it breaks a rule; nothing was sent.
            ConflictError, RejectedError: the ledger refused; nothing was recorded.
            UnavailableError: no node could record it in time; nothing was recorded. It is a
                LedgerFullError where disks are full.
            UnknownOutcomeError: it may be recorded; it carries the id to call again with.
        """
        given = cast("UUID | None", transaction_id)  # `with_id` converts the other forms
        new = with_id(
            NewTransaction(id=given, key=key, user_id=user_id, kind=kind, payload=payload)
        )
        raw = canonical_bytes(new)
        if self._ports is not None:
            assert isinstance(new.id, UUID)
            return await self._ports.record(raw, new.id, self._attempts(timeout_s, self._ports))
        new = as_recorded(new, raw)
        if timeout_s is None:
            self._nodes.check_use()
            longest_s = self._timeout_s + _COALESCING_GRACE_S
            return await self._coalescer.record(new, len(raw), timeout_s=longest_s)
        return await self._record_one(new, self._attempts(timeout_s))

    async def _record_one(self, new: NewTransaction, attempts: Attempts) -> Receipt:
        assert isinstance(new.id, UUID)
        try:
            await attempts.resume()
            response = await self._submit([new], attempts, is_batch=False)
            return checked(_decode(response, Receipt), new.id)
        except OutOfTimeError as error:
            raise lost(new.id, error) from error
        except FINAL_ERRORS as error:
            check_known(new.id, error, attempts)
            raise

    async def _try_many(
        self, news: Sequence[NewTransaction], attempts: Attempts
    ) -> Sequence[Receipt | LedgerClientError | None]:
        """One request for all of them; None for each that another one may still decide."""
        batch = Batch(news)
        try:
            await attempts.resume()
            if (failure := await self._send_open(batch, attempts)) is not None:
                attempts.note(failure)
        except OutOfTimeError as error:
            batch.give_up(error)
        except ProtocolError as error:
            batch.refuse(error, attempts)
        return batch.outcomes

    async def record_transactions(
        self, transactions: Sequence[NewTransaction], *, timeout_s: float | None = None
    ) -> list[Receipt]:
        """Record a batch, at most 10,000 or 8 MiB, and return the receipts in its order.

        Transactions are recorded each for itself: where some are refused the others are recorded
        all the same. Each transaction can have an `id` or a `key`; otherwise it gets a new id.

        Raises:
            InvalidContentError: one breaks a rule; nothing was sent.
            RejectedError: the ledger refused the batch as a whole; nothing was recorded.
            BatchError: some have no receipt; it has the outcome of each.
        """
        batch = Batch(transactions)
        attempts = self._attempts(timeout_s, self._ports)
        send = self._send_open if self._ports is None else self._ports.send_open
        while batch.open:
            try:
                if (failure := await send(batch, attempts)) is not None:
                    await attempts.go_on(failure)
            except OutOfTimeError as error:
                batch.give_up(error)
            except FINAL_ERRORS as error:
                batch.refuse(error, attempts)
        return batch.receipts()

    async def _send_open(self, batch: Batch, attempts: Attempts) -> Failure | None:
        """Send what is open of a batch; return why some of it still is, if any."""
        response = await self._submit(list(batch.open.values()), attempts, is_batch=True)
        told = _decode_as(response, BatchAnswer).receipts
        return batch.settle([_read_outcome(one) for one in told])

    async def _submit(
        self, news: list[NewTransaction], attempts: Attempts, *, is_batch: bool
    ) -> Response:
        """Post transactions with or without their keys, whichever form the node accepts.

        A token with strict ids needs the keys, and a node of version 0.2 rejects them. If the node
        refuses one form, send the other form and keep it for later calls.
        """

        async def post(*, with_keys: bool) -> Response:
            sent = news if with_keys else list(map(without_key, news))
            body = msgspec.json.encode(NewBatch(transactions=sent) if is_batch else sent[0])
            request = Request("POST", _TRANSACTIONS, body, is_timed=True)
            is_final = has_outcomes if is_batch else _is_final_for_one
            return await self._nodes.exchange(request, attempts, is_final)

        with_keys = self._sends_keys
        try:
            return await post(with_keys=with_keys)
        except RejectedError as error:
            field = ".key" if with_keys else ".id"
            is_wrong_form = any(fault.path.endswith(field) for fault in error.problem.errors)
            if not is_wrong_form or not any(new.key for new in news):
                raise
        self._sends_keys = not with_keys
        return await post(with_keys=not with_keys)

    async def transactions(
        self,
        user_id: str,
        *,
        order: Order = "desc",
        consistency: Consistency = "linearizable",
        page_size: int = 100,
        since: Moment | None = None,
        until: Moment | None = None,
        kind: str | None = None,
    ) -> AsyncIterator[HistoryItem]:
        """Yield a user's transactions, newest first unless `order` is asc, page by page.

        Only those from `since` until `until`, and of this kind. Both ends are included: each is a
        date, which is a whole day in UTC, or a datetime with a time zone.
        """
        after = None
        while True:
            page = await self.history_page(
                user_id,
                limit=page_size,
                after=after,
                order=order,
                consistency=consistency,
                since=since,
                until=until,
                kind=kind,
            )
            for item in page.transactions:
                yield item
            after = page.next
            if after is None:
                return

    async def history_page(
        self,
        user_id: str,
        *,
        limit: int = 100,
        after: str | None = None,
        order: Order = "desc",
        consistency: Consistency = "linearizable",
        min_index: int | None = None,
        since: Moment | None = None,
        until: Moment | None = None,
        kind: str | None = None,
    ) -> HistoryPage:
        """Return one page of a user's transactions; `after` is the `next` of the page before.

        It is at least as new as block `min_index`, of a receipt or of an earlier `read_index`. With
        `since`, `until` and `kind`, which are those of `transactions`, a page may have few rows, or
        none, though there is a `next`.
        """
        parameters = {"limit": str(limit), "order": order, "consistency": consistency}
        parameters |= _selected(since, until, kind)
        if min_index is not None:
            parameters["min_index"] = str(min_index)
        if after is not None:
            parameters["after"] = after
        path = f"{_TRANSACTIONS}/{_segment(user_id)}"
        return await self._get(path, HistoryPage, parameters, is_timed=True)

    async def totals(
        self,
        user_id: str,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        kind: str | None = None,
        consistency: Consistency = "linearizable",
    ) -> TotalsPage:
        """Return the sums of a user's amounts by kind and currency, exact, however many there are.

        They hold for all that is recorded through block `read_index`. `since`, `until` and `kind`
        are those of `transactions`.
        """
        from bitnexus.node.api.totals import Totals

        parameters = {"limit": str(_ADDED_AT_ONCE), "consistency": consistency}
        parameters |= _selected(since, until, kind)
        totals = Totals()
        while True:
            path = f"{_LEDGER}totals/{_segment(user_id)}"
            page = await self._get(path, TotalsPage, parameters, is_timed=True)
            totals.merge(page.totals, page.without_amount)
            if page.next is None:
                return replace(page, totals=totals.listed(), without_amount=totals.without_amount)
            parameters |= {"after": page.next, "min_index": str(page.read_index)}

    async def users(
        self,
        prefix: str = "",
        *,
        consistency: Consistency = "linearizable",
        page_size: int = 100,
    ) -> AsyncIterator[str]:
        """Yield the users there are whose names begin so, in order, page by page.

        Raises UnavailableError where no node has made its list yet, as after an upgrade.
        """
        if not isinstance(prefix, str):
            raise UsageError(f"{prefix!r} is no beginning of a name, which is text")
        parameters = {"prefix": prefix, "limit": str(page_size), "consistency": consistency}
        while True:
            page = await self._get(f"{_LEDGER}users", UserPage, parameters, is_timed=True)
            for user in page.users:
                yield user.user_id
            if page.next is None:
                return
            parameters |= {"after": page.next, "min_index": str(page.read_index)}

    async def transaction(
        self,
        transaction_id: IdLike | None = None,
        *,
        user_id: str | None = None,
        key: str | None = None,
        consistency: Consistency = "linearizable",
    ) -> HistoryItem:
        """Return one committed transaction, by its id or by its `user_id` and `key`.

        Raises NotFoundError if it is not committed.
        """
        parameters: dict[str, str] = {"consistency": consistency}
        if transaction_id is not None and user_id is None and key is None:
            path = f"{_TRANSACTIONS}-by-id/{as_uuid(transaction_id)}"
        elif transaction_id is None and user_id and isinstance(key, str) and key:
            path, parameters["key"] = f"{_TRANSACTIONS}-by-key/{_segment(user_id)}", key
        else:
            raise UsageError("pass either a transaction id, or a non-empty user_id and key")
        try:
            return await self._get(path, HistoryItem, parameters, is_timed=True)
        except NotFoundError as error:
            if error.problem.id is None:  # the route is missing, and the transaction may exist
                detail = f"reading one transaction needs nodes of version 0.3 or later: {error}"
                raise ProtocolError(detail) from error
            raise

    async def receipt(
        self, transaction_id: IdLike, *, consistency: Consistency = "linearizable"
    ) -> ReceiptLookup:
        """Return whether a transaction is committed, and its receipt if it is."""
        if self._http is None and self._ports is not None:
            return await self._ports.receipt(
                as_uuid(transaction_id),
                self._attempts(None, self._ports),
                is_linearizable=consistency == "linearizable",
            )
        path = f"{_LEDGER}receipts/{as_uuid(transaction_id)}"
        return await self._get(path, ReceiptLookup, {"consistency": consistency}, is_timed=True)

    async def block(self, index: int | HashLike) -> BlockDetail:
        """Return a committed block by its index, its hash, or `latest`.

        Raises NotFoundError where the node asked has none yet.
        """
        name = as_hash("a block hash", index).hex() if isinstance(index, bytes) else str(index)
        return await self._get(f"{_LEDGER}blocks/{_segment(name)}", BlockDetail, {})

    async def blocks(self, first: int | None = None, limit: int = 20) -> BlockPage:
        """Return blocks without their transactions, in order; without `first` the last ones."""
        parameters = {"limit": str(limit)}
        if first is not None:
            parameters["first"] = str(first)
        return await self._get(f"{_LEDGER}blocks", BlockPage, parameters)

    async def events(
        self, from_index: int | None = None, *, previous_hash: HashLike | None = None
    ) -> AsyncGenerator[BlockDetail, None]:
        """Yield the committed blocks from `from_index` on, or what is committed from now on.

        The iteration never ends. It yields every block once and in order, and fails over if a node
        stops or loses its leader. To resume, pass the index after the last block, and that block's
        hash as `previous_hash`. For some users or one kind, use `filtered_events`.

        Raises:
            AccessError: the token may not read, is revoked, or is scoped to some users.
            UnavailableError: no node served the stream within the timeout. Resume later.
            PositionError: the chain does not contain the position, for example after a restore.
        """
        async with aclosing(self._follow(from_index, previous_hash, BlockDetail)) as blocks:
            async for block in blocks:
                yield block

    async def block_headers(
        self, from_index: int | None = None, *, previous_hash: HashLike | None = None
    ) -> AsyncGenerator[BlockSummary, None]:
        """As `events`, without the transactions."""
        async with aclosing(self._follow(from_index, previous_hash, BlockSummary)) as blocks:
            async for block in blocks:
                yield block

    async def filtered_events(
        self,
        from_index: int | None = None,
        *,
        user_prefix: str = "",
        kind: str | None = None,
        previous_hash: HashLike | None = None,
    ) -> AsyncGenerator[FilteredBlock, None]:
        """Yield the transactions that match a user prefix and a kind, grouped by block.

        A scoped token receives only its own users. While no block matches, a progress mark arrives
        every few seconds: the latest skipped block, with no transactions. Resuming and errors are
        as for `events`.
        """
        filters = {"user_prefix": user_prefix} | ({} if kind is None else {"kind": kind})
        following = self._follow(from_index, previous_hash, FilteredBlock, filters)
        async with aclosing(following) as blocks:
            async for block in blocks:
                yield block

    def _follow(
        self,
        from_index: int | None,
        previous_hash: HashLike | None,
        shape: type[EventShape],
        filters: Mapping[str, str] | None = None,
    ) -> AsyncGenerator[EventShape, None]:
        from bitnexus.node.client.event_stream import Follower

        known = None if previous_hash is None else as_hash("previous_hash", previous_hash).hex()
        return Follower(
            self._nodes, from_index, self._timeout_s, shape, previous_hash=known, filters=filters
        ).blocks()

    async def head(
        self, size: int | None = None, *, keys: Collection[HashLike] | None = None
    ) -> SignedHead:
        """Return the signed head of the first `size` blocks, or of all that a node has applied.

        It is signed by one of `keys`; without any, by one of those whom the nodes call members.
        Raises ProtocolError where it is not.
        """
        from bitnexus.node.proofs.signed_head import HeadError, parse_head

        parameters = {} if size is None else {"size": str(size)}
        response = await self._fetch(_LEDGER + "head", parameters, is_timed=True)
        try:
            signed = parse_head(response.text)
            signed.verify(await self._keys(keys))
        except HeadError as error:
            raise NotProvedError(f"{response.host} gave a head that is none: {error}") from error
        _check_size(response, signed.head, size)
        return signed

    async def proof(
        self,
        transaction_id: IdLike,
        *,
        size: int | None = None,
        cluster_id: HashLike | None = None,
    ) -> ProvedTransaction:
        """Return a transaction that is proved to be in the chain; its `document` is the proof.

        The proof must belong to `cluster_id`, which defaults to the client's cluster.

        Raises:
            NotFoundError: it is not committed.
            UnavailableError: no node could prove it, or none that was a member at that size.
            ProtocolError: what the node gave proves nothing of the kind.
        """
        from bitnexus.node.proofs.verify import ProofError, verify_proof

        wanted = as_uuid(transaction_id)
        expected = None if cluster_id is None else as_hash("cluster_id", cluster_id)
        parameters = {} if size is None else {"size": str(size)}
        path = f"{_LEDGER}proofs/{wanted}"
        response = await self._fetch(path, parameters, is_timed=True)
        try:
            proved = verify_proof(response.content, cluster_id=expected or self._pin.cluster_id)
        except ProofError as error:
            raise NotProvedError(f"{response.host} gave a proof that is none: {error}") from error
        if proved.transaction.id != wanted.bytes:
            raise NotProvedError(f"{response.host} proved another transaction")
        _check_size(response, proved.head, size)
        return proved

    async def consistency(
        self,
        old: Head | SignedHead | str,
        size: int | None = None,
        *,
        keys: Collection[HashLike] | None = None,
    ) -> SignedHead:
        """Return a later head of the chain that `old` is of: nothing of that was changed since.

        `old` can also be the text of a signed head, as `bitnexus head` and HTTP return it.
        Raises ProtocolError where that is not proved; keys are as of `head`.
        """
        from bitnexus.node.proofs.shapes import Consistency
        from bitnexus.node.proofs.signed_head import Head, HeadError, SignedHead, parse_head
        from bitnexus.node.proofs.verify import ProofError, check_consistency

        try:
            old = parse_head(old) if isinstance(old, str) else old
        except HeadError as error:
            raise UsageError(f"`old` is not a signed head: {error}") from None
        known = old.head if isinstance(old, SignedHead) else old
        if not isinstance(known, Head):
            raise UsageError(f"{old!r} is no head of a chain")
        parameters = {"from": str(known.size)}
        if size is not None:
            parameters["to"] = str(size)
        response = await self._fetch(_LEDGER + "consistency", parameters, is_timed=True)
        try:
            answer = msgspec.json.decode(response.content, type=Consistency)
            signed = check_consistency(answer, old=known)
            signed.verify(await self._keys(keys))
        except (msgspec.DecodeError, UnicodeDecodeError, ProofError, HeadError) as error:
            raise NotProvedError(f"{response.host} did not prove it: {error}") from error
        _check_size(response, signed.head, size)
        return signed

    async def _keys(self, keys: Collection[HashLike] | None) -> Collection[bytes]:
        if keys is not None:
            return [as_hash("a public key", key) for key in keys]
        listed = await self.members()
        return [bytes.fromhex(member.public_key) for member in listed.members]

    async def cluster(self) -> Cluster:
        """Return the cluster as the node that answers sees it."""
        return await self._get(_CLUSTER, Cluster, {})

    async def members(self) -> MemberList:
        """Return the members, and who leads, as the node that answers sees them."""
        return await self._get(_MEMBERS, MemberList, {})

    async def add_member(
        self,
        *,
        name: str,
        public_key: HashLike,
        peer: str,
        http: str,
        timeout_s: float | None = None,
    ) -> MembersChanged:
        """Add a member: it learns, and becomes a voter by itself once it has caught up.

        Raises of this and of every other change:
            ChangeRefusedError, NotFoundError, RejectedError: nothing is changed.
            UnavailableError: no leader was found in time; nothing is changed.
            UnknownChangeFateError: no answer came in time; it may be changed.
        """
        key = public_key.hex() if isinstance(public_key, bytes) else public_key
        new = NewMember(name=name, public_key=key, peer=peer, http=http)
        return await self._change("POST", _MEMBERS, MembersChanged, new, timeout_s)

    async def remove_member(self, name: str, *, timeout_s: float | None = None) -> MembersChanged:
        """Remove a member for good: its key never comes back."""
        path = f"{_MEMBERS}/{_segment(name)}"
        return await self._change("DELETE", path, MembersChanged, None, timeout_s)

    async def promote_member(self, name: str, *, timeout_s: float | None = None) -> MembersChanged:
        """Make a learner that has caught up a voter now."""
        path = f"{_MEMBERS}/{_segment(name)}/promote"
        return await self._change("POST", path, MembersChanged, None, timeout_s)

    async def move_member(
        self,
        name: str,
        *,
        peer: str | None = None,
        http: str | None = None,
        timeout_s: float | None = None,
    ) -> MembersChanged:
        """Give a member other addresses; None keeps the one it has."""
        new = NewAddresses(
            peer=UNSET if peer is None else peer, http=UNSET if http is None else http
        )
        path = f"{_MEMBERS}/{_segment(name)}"
        return await self._change("PATCH", path, MembersChanged, new, timeout_s)

    async def transfer_leadership(
        self, to: str | None = None, *, timeout_s: float | None = None
    ) -> str:
        """Hand the leadership to the voter `to`, or to whoever is closest; return who leads."""
        path, wanted = f"{_CLUSTER}/transfer-leadership", Handover(to=UNSET if to is None else to)
        return (await self._change("POST", path, NewLeader, wanted, timeout_s)).leader

    async def _change(
        self,
        method: str,
        path: str,
        shape: type[_Shape],
        body: msgspec.Struct | None,
        timeout_s: float | None,
    ) -> _Shape:
        from bitnexus.node.client.changes import make_change

        try:
            content = None if body is None else msgspec.json.encode(body)
        except (TypeError, ValueError) as error:
            raise UsageError(f"the change cannot be sent: {error}") from error
        request = Request(method, path, content, is_timed=True)
        return _decode(await make_change(self._nodes, request, self._attempts(timeout_s)), shape)

    async def _get(
        self,
        path: str,
        shape: type[_Shape],
        parameters: Mapping[str, str],
        *,
        is_timed: bool = False,
    ) -> _Shape:
        response = await self._fetch(path, parameters, is_timed=is_timed)
        return _decode_as(response, shape)

    async def _fetch(
        self, path: str, parameters: Mapping[str, str], *, is_timed: bool = False
    ) -> Response:
        """A good answer, from any node."""
        request = Request("GET", path, parameters=parameters, is_timed=is_timed)
        try:
            response = await self._nodes.exchange(request, self._attempts(None), _is_final)
        except UnicodeEncodeError as error:
            raise UsageError(f"the call cannot be sent: {error}") from error
        if response.status_code not in _OK:
            raise refusal(problem_of(response))
        return response

    @property
    def _nodes(self) -> Nodes:
        if self._http is None:
            raise NoHttpError("this call needs a node's http URL beside the client ports")
        return self._http

    def _attempts(
        self, timeout_s: float | None = None, picker: NodePicker | None = None
    ) -> Attempts:
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        if not isinstance(timeout_s, int | float):
            raise UsageError(f"a timeout is a number of seconds, and {timeout_s!r} is none")
        if not timeout_s > 0:  # nor is NaN
            raise UsageError(_NO_TIMEOUT)
        return Attempts(picker or self._nodes, timeout_s)


def as_uuid(given: IdLike) -> UUID:
    """Convert a transaction id to a UUID. Raises UsageError."""
    try:
        return to_uuid(given)
    except ValueError as error:
        raise UsageError(f"a transaction id {error}") from None


def as_hash(name: str, given: HashLike) -> bytes:
    """Convert the hash or key called `name` to bytes. Raises UsageError."""
    try:
        return to_hash(given)
    except ValueError as error:
        raise UsageError(f"{name} {error}") from None


def _check_size(response: Response, head: Head, size: int | None) -> None:
    """Raise ProtocolError where a head is not of the size that was asked for, if any was."""
    if size not in {None, head.size}:
        raise ProtocolError(f"{response.host} gave the head of {head.size} blocks")


def _selected(since: Moment | None, until: Moment | None, kind: str | None) -> dict[str, str]:
    """Return the parameters that select some of a user's transactions."""
    if not isinstance(kind, str | None):
        raise UsageError(f"{kind!r} is no kind, which is text")
    given = {"from": _moment_text(since), "to": _moment_text(until), "kind": kind}
    return {name: text for name, text in given.items() if text is not None}


def _moment_text(moment: Moment | None) -> str | None:
    """Return a date or a time as nodes read it; text is left to them. Raises UsageError."""
    if moment is None or isinstance(moment, str):
        return moment
    if isinstance(moment, datetime) and moment.utcoffset() is None:
        raise UsageError(f"{moment!r} has no time zone: datetime.now(UTC) has one")
    if not isinstance(moment, date):
        raise UsageError(f"{moment!r} is no date")
    if isinstance(moment, datetime):
        try:
            moment = moment.astimezone(UTC)
        except OverflowError as error:
            raise UsageError(f"{moment!r} is not in the years 1 to 9999 of UTC") from error
    return moment.isoformat()


def _segment(text: str) -> str:
    """Return text as one segment of a path: dots alone would be taken for another folder."""
    try:
        encoded = urllib_parse.quote(text, safe="")
    except TypeError as error:
        raise UsageError(f"{text!r} is no name: {error}") from error
    except UnicodeEncodeError as error:
        raise UsageError(f"{text!r} is no text in utf-8") from error
    return encoded.replace(".", "%2E") if text in {".", ".."} else encoded


def _is_final(response: Response) -> bool:
    return response.status_code not in RETRIED


def _is_final_for_one(response: Response) -> bool:
    """Return whether a response ends a single submit. Raises RejectedError for a refusal."""
    if _is_final(response) and response.status_code not in _OK:
        raise refusal(problem_of(response))
    return _is_final(response)


def _decode(response: Response, shape: type[_Shape]) -> _Shape:
    if response.status_code in _OK:
        return _decode_as(response, shape)
    raise refusal(problem_of(response))


def _decode_as(response: Response, shape: type[_Shape]) -> _Shape:
    try:
        return msgspec.json.decode(response.content, type=shape)
    except DECODE_ERRORS as error:
        raise ProtocolError(f"{response.host} is no ledger: {error}") from error


def _read_outcome(document: object) -> Receipt | Problem:
    try:
        outcome = read_outcome(document)
    except msgspec.ValidationError as error:
        raise ProtocolError(str(error)) from error
    if not isinstance(outcome, Receipt | Problem):
        raise ProtocolError("a transaction that was to be committed is pending")
    return outcome
