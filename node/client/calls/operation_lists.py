"""Sends the groups, batches and dry runs of `LedgerClient` to `POST /operations`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bitnexus.consensus.transaction import transaction_id
from bitnexus.node.client.accounts import AccountCalls, BatchOutcomes
from bitnexus.node.client.calls.shared_requests import GroupWrite, operations_request
from bitnexus.node.client.calls.write_requests import batch_items, member_of
from bitnexus.node.client.errors import BatchError, UnavailableError, UnknownOutcomeError
from bitnexus.node.client.outcomes import validating
from bitnexus.node.client.tracing import traced
from bitnexus.node.protocol.account_shapes import OperationResults, read_listed
from bitnexus.node.protocol.input.operation_lists import (
    ListMethods,
    check_signed_size,
    first_with_id,
)
from bitnexus.node.protocol.input.uuid7 import uuid_texts

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.node.client.retrying import Attempts
    from bitnexus.node.protocol.input.operation_lists import AsyncOperations, Draft
    from bitnexus.node.protocol.operation_results import AnyResult


class ListCalls(AccountCalls, ListMethods):
    """The methods `atomic` and `batch` of `LedgerClient`."""

    def _list(
        self, *, is_atomic: bool, is_dry_run: bool, timeout_s: float | None
    ) -> AsyncOperations:
        operations = super()._list(is_atomic=is_atomic, is_dry_run=is_dry_run, timeout_s=timeout_s)
        operations.submit = traced("atomic" if is_atomic else "batch", operations.submit)
        return operations

    async def _decide_list(
        self, drafts: Sequence[Draft], *, is_atomic: bool, is_dry_run: bool, timeout_s: float | None
    ) -> list[AnyResult]:
        raws = [one.raw for one in drafts]
        if not is_dry_run:  # a node could record a signed dry run
            raws = await self._sign(raws, timeout_s)
        signed = [one._replace(raw=raw) for one, raw in zip(drafts, raws, strict=True)]
        with validating():
            check_signed_size(signed, is_atomic=is_atomic)
        attempts = self._attempts(timeout_s)
        if is_atomic and not is_dry_run:
            group = GroupWrite(signed)
            results: list[AnyResult] = await self._writes.call(group, group.size_bytes, attempts)
            return results
        return await self._send_list(signed, attempts, is_atomic=is_atomic, is_dry_run=is_dry_run)

    async def _send_list(
        self, drafts: Sequence[Draft], attempts: Attempts, *, is_atomic: bool, is_dry_run: bool
    ) -> list[AnyResult]:
        members = list(map(member_of, drafts)) if is_atomic else batch_items(drafts)
        body = {"operations": members, "atomic": is_atomic, "dry_run": is_dry_run}
        ids = uuid_texts([transaction_id(one.raw) for one in drafts])
        batch = BatchOutcomes(ids, OperationResults, read_listed)
        try:
            return await self._send_batch(operations_request(body, ids), batch, attempts)
        except BatchError as error:
            outcomes = tuple(map(_as_unrecorded, error.outcomes)) if is_dry_run else error.outcomes
            if is_atomic:  # all members have the same error
                raise outcomes[first_with_id(drafts)] from None
            raise BatchError(outcomes) from None


def _as_unrecorded(outcome: Any) -> Any:  # noqa: ANN401 - see `BatchError.outcomes`
    if isinstance(outcome, UnknownOutcomeError):
        return UnavailableError(f"the dry run failed: {str(outcome).partition(': ')[2]}")
    return outcome
