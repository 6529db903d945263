"""A journal does not depend on how its transfers are read, and does not read many records."""

import pytest

from bitnexus import LedgerClient, NewTransaction
from bitnexus.cluster.bookkeeping.reports import all_transfers
from bitnexus.node.api.handlers import account_reads
from tests.support.seeded_approvals import seeded_cases


def test_a_journal_stops_streaming_records(served, command, monkeypatch):
    streamed = []
    events = LedgerClient.events

    async def counted_events(ledger, first):
        async for block in events(ledger, first):
            streamed.extend(block.transactions)
            yield block

    monkeypatch.setattr(LedgerClient, "events", counted_events)
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        for _ in range(4):
            ledger.record_transactions(
                [NewTransaction(user_id="ada", kind="visit", payload={}) for _ in range(1_000)]
            )
        transfer = ledger.transfer(ada, shop, 1, "EUR")
    assert command("journal").stdout.count(transfer.id) == 1
    assert len(streamed) < 2_000


@pytest.mark.parametrize("merged_accounts", [0, 1_000])
def test_the_activity_gives_the_same_journal_as_the_stream(
    served, command, tmp_path, monkeypatch, merged_accounts
):
    seeded = seeded_cases(served, tmp_path, merged_accounts, rounds=40)
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        ledger.open_account(f"{shop}:till", currency="EUR")
        paid = ledger.transfer(ada, f"{shop}:till", 5, "EUR", date="2026-01-01")
        ledger.reverse(paid.id, amount=1)
        ledger.reverse(paid.id)
    lines = ["journal --authors", f"journal --at-index {seeded[-1].entry.index}"]
    monkeypatch.setattr(all_transfers, "_BLOCK_COST", -1_000)
    expected = [command(line).stdout for line in lines]
    monkeypatch.setattr(account_reads, "MAX_MERGED_ACCOUNTS", merged_accounts)
    monkeypatch.setattr(all_transfers, "PAGE_SIZE", 7)
    for cost in (200, 10**9):  # in the middle, and after the first block
        monkeypatch.setattr(all_transfers, "_BLOCK_COST", cost)
        assert expected == [command(line).stdout for line in lines]
