"""`bitnexus import --undo`: previews and reverses the transfers that an import recorded."""

import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable
from decimal import Decimal
from functools import partial
from typing import Final

from bitnexus.cluster.bookkeeping.imports.lookups import decline_of, in_batches, read_rights
from bitnexus.cluster.bookkeeping.imports.transfers import MARK_KEY
from bitnexus.cluster.bookkeeping.imports.undo import Imported, Target, schedule
from bitnexus.cluster.bookkeeping.recording.report import SHOWN_FAULTS, ImportReport
from bitnexus.cluster.cli.import_options import TransfersRequest
from bitnexus.cluster.cli.write_options import SigningOptions
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.output import confirm, counted, progress_bar, warn, write_json
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Account
from bitnexus.node.protocol.amounts import EXACT
from bitnexus.node.protocol.input.operation_lists import OperationList
from bitnexus.node.protocol.input.signing import keyed_signers

_MEMO: Final = "Import undone"
_SHOWN_TRANSFERS: Final = 6


def undo_import(
    nodes: SigningOptions,
    request: TransfersRequest,
    report: ImportReport,
    find: Callable[[LedgerClient], Awaitable[Imported]],
) -> None:
    """Show the transfers that `find` returns, and reverse them once the user confirms."""
    imported = nodes.call(find)
    if not (imported.targets or imported.reversed):
        cause = f", but other imports recorded {imported.foreign:,} of its rows"
        raise CommandError(
            f"{report.file}: this command recorded no transfer{cause * bool(imported.foreign)}; "
            "nothing was reversed. Pass the file and the options of the import to undo.",
            ExitCode.NOT_FOUND,
        )
    undo = _Undo(imported, report)
    keys = {key.hex() for key in keyed_signers(nodes.client_arguments["signer"])}
    nodes.call(partial(undo.preview, keys=keys))
    if request.dry_run:
        for target in imported.targets if report.as_json else ():
            write_json({"line": target.line, "id": target.transfer.id})
        report.note("dry run: nothing was reversed")
        return
    if imported.targets and not request.yes:
        sys.stdout.flush()
        if not confirm(f"Reverse {counted(len(imported.targets), 'transfer')}?"):
            raise CommandError("nothing was reversed. Enter y, or pass --yes", ExitCode.USAGE)
    try:
        nodes.call(undo.reverse)
    except CommandError as error:
        detail = f"{error}; {undo.count:,} reversed; run the command again to resume"
        raise CommandError(detail, error.exit_code) from error
    report.note(f"{undo.count:,} reversed")


class _Undo:
    def __init__(self, imported: Imported, report: ImportReport) -> None:
        self.count = 0
        self._imported = imported
        self._report = report
        self._ordered: list[Target] = []
        self._changes: defaultdict[str, Decimal] = defaultdict(Decimal)
        """The sum that the transfers added to each account."""
        self._debited: set[str] = set()
        """The accounts that a reversal debits."""
        for target in imported.targets:
            for one in target.transfer.remaining:
                if one.amount > 0:
                    self._debited.add(one.account)
                self._changes[one.account] = EXACT.add(self._changes[one.account], one.amount)

    async def preview(self, ledger: LedgerClient, keys: set[str]) -> None:
        """Show the effect of the reversals. Raises CommandError if one would be declined."""
        accounts = await self._accounts(ledger)
        self._show(accounts)
        if closed := sorted(name for name, one in accounts.items() if one.closed):
            raise self._refusal(f"account {closed[0]!r} is closed", "Reopen it first.")
        await self._check_lock(ledger)
        for name, one in sorted(accounts.items()):
            is_unsigned = len(keys.intersection(one.keys)) < one.threshold
            if is_unsigned and name in self._debited:
                cause = f"account {name!r} needs {counted(one.threshold, 'signature')}"
                raise self._refusal(cause, "Pass `--sign KEYFILE` for each key.")
            if one.frozen == "all" or (one.frozen and name in self._debited):
                raise self._refusal(f"account {name!r} is frozen", "Lift the freeze first.")
            after = EXACT.subtract(one.balance, self._changes[name])
            if one.ceiling is not None and after > max(one.ceiling, one.balance):
                raise self._refusal(f"account {name!r} would exceed its ceiling", "Raise it first.")
        headroom = {
            name: EXACT.subtract(one.available, one.floor)
            for name, one in accounts.items()
            if one.floor is not None
        }
        self._ordered, blocked = schedule(self._imported.targets, headroom)
        if blocked:
            names = (name for name in sorted(headroom) if blocked[0].change(name) > 0)
            short = min(names, key=lambda name: headroom[name] - self._changes[name])
            raise self._refusal(
                f"reversing {_described(blocked[0])} would take account {short!r} below its floor",
                "Undo later imports first, add funds, or lower the floor.",
            )

    async def reverse(self, ledger: LedgerClient) -> None:
        """Reverse each transfer on its own booking date, which restores past balances too."""

        def add(batch: OperationList, target: Target) -> None:
            transfer, metadata = target.transfer, {MARK_KEY: self._imported.mark}
            batch.reverse(transfer.id, date=transfer.date, memo=_MEMO, metadata=metadata)

        with progress_bar("undo", total=len(self._imported.targets)) as move:
            async for target, reversal in in_batches(ledger, self._ordered, add):
                if reversal.reason == "already_reversed":  # by a concurrent command
                    continue
                if reversal.reason is not None:
                    raise decline_of(reversal)
                self.count += 1
                move(self.count)
                if self._report.as_json:
                    write_json(
                        {"line": target.line, "id": target.transfer.id, "reversal": reversal}
                    )

    async def _check_lock(self, ledger: LedgerClient) -> None:
        """Raise CommandError if a reversal would be booked in a locked period."""
        first = min((target.transfer.date for target in self._imported.targets), default=None)
        lock = await anext(ledger.period_locks(page_size=1), None)
        if first and lock and first <= (lock.through or ""):
            cause = f"the booking dates through {lock.through} are locked"
            raise self._refusal(cause, f"Move the lock to a day before {first} first.")

    async def _accounts(self, ledger: LedgerClient) -> dict[str, Account]:
        """Check the token's rights, and return the affected accounts that the token may read."""
        rights = await read_rights(ledger)
        postings = (one for target in self._imported.targets for one in target.transfer.postings)
        for one in postings:
            if one.amount > 0 and not rights.allows(one.account):
                detail = f"the token is not scoped to the account {one.account!r}"
                raise CommandError(f"{detail}; nothing was reversed", ExitCode.NOT_ALLOWED)
        return await ledger.get_accounts(filter(rights.allows, self._changes))

    def _show(self, accounts: dict[str, Account]) -> None:
        imported, note = self._imported, self._report.note
        targets = sorted(imported.targets, key=lambda one: one.line or 0)
        for target in targets[:_SHOWN_TRANSFERS]:
            note(f"to reverse: {_described(target)}")
        if len(targets) > _SHOWN_TRANSFERS:
            note("...")
        for name, one in sorted(accounts.items())[:SHOWN_FAULTS]:
            after = EXACT.subtract(one.balance, self._changes[name])
            note(f"balance of {name}: {one.balance:f} now, {after:f} {one.currency} afterwards")
        note(
            f"transfers: {len(targets):,} to reverse, {imported.reversed:,} already reversed, "
            f"{imported.foreign:,} kept because other imports recorded them"
        )
        if imported.is_unmarked and targets:
            warn(
                "version 0.3 recorded these rows and did not mark their file, so they can include "
                "rows that were imported from an overlapping file."
            )

    def _refusal(self, cause: str, advice: str) -> CommandError:
        detail = f"declined: {self._report.file}: {cause}; nothing was reversed. {advice}"
        return CommandError(detail, ExitCode.DECLINED)


def _described(target: Target) -> str:
    transfer = target.transfer
    postings = ", ".join(f"{one.account} {one.amount:+f}" for one in target.transfer.remaining)
    details = " | ".join(filter(None, (transfer.date, postings, (transfer.memo or "")[:60])))
    return f"{'the opening balance' if target.line is None else f'row {target.line}'} ({details})"
