"""Looks up many transfers by id with few requests.

The ledger returns one transfer per request by id, but a thousand per page of a list. The caller
therefore names an account of each transfer. The account's activity then provides the transfers that
exist, and its entries and declines show which transfers do not exist. If these lists are too long,
or if an id can belong to any account, a dry run shows which ids are unused. Any id that is still
open gets its own request, so the result never depends on which lists were read.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple
from uuid import uuid4

from bitnexus.cluster.bookkeeping.imports.lookups import BATCH_OPERATIONS, PAGE_SIZE, for_each
from bitnexus.node.client.errors import BatchError, LedgerClientError, NotFoundError, RejectedError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Transfer
from bitnexus.node.protocol.input.operations import IMPORT_ROW_KEY, id_of_key

LOOKUPS_PER_PAGE: Final = 100
"""A full page of a list costs about as much as this many requests by id."""
_SAMPLES: Final = 8


class Payment(NamedTuple):
    """The fields with which a request uses an id: the `id`, or the key of an imported row."""

    source: str
    id: str | None = None
    row_key: str | None = None


class Clue(NamedTuple):
    """What is known about a transfer if it exists."""

    accounts: Sequence[str]
    """The transfer changes each of these accounts. If it is declined, it names them."""
    date: str | None = None
    is_certain: bool = True
    """False if the transfer probably fits the clue, but can also be any other transfer."""
    payment: Payment | None = None
    """Set if the caller would record the transfer under this id."""


async def get_transfers(ledger: LedgerClient, clues: Mapping[str, Clue]) -> dict[str, Transfer]:
    """Return the transfers with the given ids, omitting ids that are not found."""
    counts = Counter(name for clue in clues.values() for name in clue.accounts)
    groups: defaultdict[str, dict[str, Clue]] = defaultdict(dict)
    for transfer_id, clue in clues.items():
        groups[max(clue.accounts, key=counts.__getitem__)][transfer_id] = clue
    lookup = _Lookup(ledger, set(clues))
    for account, group in groups.items():
        if len(group) >= LOOKUPS_PER_PAGE:
            # The token may not be scoped to the account, or the account may not exist.
            with suppress(NotFoundError, RejectedError):
                await lookup.search(account, group)
    await lookup.request(list(lookup.open))
    return lookup.found


async def existing_transfers(
    ledger: LedgerClient, clues: Mapping[str, Clue]
) -> dict[str, Transfer]:
    """Return the transfers with the given ids. Raises NotFoundError if one is not found."""
    found = await get_transfers(ledger, clues)
    for transfer_id in clues.keys() - found.keys():
        found[transfer_id] = await ledger.get_transfer(transfer_id)
    return found


class _Lookup:
    """Resolves `open` ids. A list is abandoned when it costs more than their requests would."""

    def __init__(self, ledger: LedgerClient, ids: set[str]) -> None:
        self.open = ids
        self.found: dict[str, Transfer] = {}
        self._ledger = ledger

    async def request(self, ids: Iterable[str]) -> None:
        """Send one request for each id."""

        async def look_up(transfer_id: str) -> None:
            with suppress(NotFoundError):
                self.found[transfer_id] = await self._ledger.get_transfer(transfer_id)
            self.open.remove(transfer_id)

        await for_each(ids, look_up)

    async def search(self, account: str, clues: dict[str, Clue]) -> None:
        """Resolve the ids of one account from its lists. A sample shows which lists can help."""
        days = {clue.date for clue in clues.values()}
        known_days = sorted(filter(None, days))
        since, until = (None, None) if None in days else (known_days[0], known_days[-1])
        samples = list(clues)[:: max(1, len(clues) // _SAMPLES)]
        await self.request(samples)
        wanted = self.open.intersection(clues)
        existing = [self.found[key] for key in samples if key in self.found]
        if len(existing) < len(samples) or any(transfer.reason for transfer in existing):
            pages, entered = len(clues) // LOOKUPS_PER_PAGE, None
            if all(clue.is_certain for clue in clues.values()):
                entered = await self._entered(account, since, until, pages)
            if entered is not None and await self._read_declines(account, pages):
                self.open -= wanted - entered
            else:
                await self._drop_unused([pay for key in wanted if (pay := clues[key].payment)])
                if all(transfer.reason for transfer in existing):
                    return
        await self._read_activity(account, wanted & self.open, since, until)

    async def _drop_unused(self, payments: list[Payment]) -> None:
        """Resolve the ids that a dry run can use. A used id fails with a conflict.

        The payee is random, because a retry of a recorded transfer would not be a conflict.
        """
        payee = uuid4().hex
        for start in range(0, len(payments), BATCH_OPERATIONS):
            try:
                async with self._ledger.batch(dry_run=True) as batch:
                    for source, given, key in payments[start : start + BATCH_OPERATIONS]:
                        identifier = given if key is None else id_of_key("transfer", source, key)
                        proof = key and {IMPORT_ROW_KEY: key}
                        batch.transfer(source, payee, 1, "EUR", id=identifier, metadata=proof)
                outcomes = list(batch.results)
            except BatchError as error:
                outcomes = list(error.outcomes)
            unused = {result.id for result in outcomes if not isinstance(result, LedgerClientError)}
            if not unused:  # the ids are used, or outside the token's scope
                return
            self.open -= unused

    async def _entered(
        self, account: str, since: str | None, until: str | None, pages: int
    ) -> set[str | None] | None:
        """Return the ids of an account's accepted transfers, if they can be read in `pages`."""
        ids: set[str | None] = set()
        after = None
        for _ in range(pages):
            try:
                page = await self._ledger.entries_page(
                    account, since=since, until=until, limit=PAGE_SIZE, after=after
                )
            except RejectedError:  # the account is missing, or outside the token's scope
                return None
            ids.update(entry.transfer for entry in page.entries)
            if (after := page.next) is None:
                return ids
        return None

    async def _read_declines(self, account: str, pages: int) -> bool:
        """Resolve the ids of an account's declines. Return False if they need more pages."""
        after = None
        for _ in range(pages):
            page = await self._ledger.activity_page(
                outcome="declined", account=account, limit=PAGE_SIZE, after=after
            )
            self._take(page.transfers)
            if (after := page.next) is None:
                return True
        return False

    async def _read_activity(
        self, account: str, wanted: set[str], since: str | None, until: str | None
    ) -> None:
        """Resolve the ids of accepted transfers, newest first."""
        after, fruitless_pages = None, 0
        while len(wanted) >= (1 + fruitless_pages) * LOOKUPS_PER_PAGE:
            page = await self._ledger.activity_page(
                under=account, since=since, until=until, limit=PAGE_SIZE, after=after
            )
            taken = self._take(page.transfers)
            wanted -= taken
            fruitless_pages += len(taken) < LOOKUPS_PER_PAGE
            if (after := page.next) is None:
                return

    def _take(self, transfers: list[Transfer]) -> set[str]:
        """Resolve the open ids among listed transfers, and return these ids."""
        taken = {transfer.id: transfer for transfer in transfers if transfer.id in self.open}
        self.found |= taken
        self.open.difference_update(taken)
        return set(taken)
