"""Compares every answer of a client with the chain. Each transfer has a unique `reference`."""

from collections import defaultdict
from dataclasses import dataclass
from decimal import Decimal
from types import SimpleNamespace

from bitnexus import id_to_uuid
from bitnexus.node.protocol.input.uuid7 import choose_id

RECORDED = {"posted", "declined"}
GROUPS = {"group", "groups"}
NOT_RECORDED = {"rejected", "unavailable", "not_found", "conflict"}


class ViolationError(AssertionError):
    """The client gave a false answer, misused a connection, or made no progress."""


@dataclass
class Call:
    """A line to the driver, its reply, and the times at which they were sent and received."""

    request: dict
    reply: dict
    began: float
    ended: float

    @property
    def results(self):
        """One result for each transfer of a write, or one result for a read."""
        count = len(self.request.get("transfers", [None]))
        return self.reply.get("results") or [{"outcome": self.reply["error"]}] * count

    @property
    def answers(self):
        """The pairs of a write's transfers and their results."""
        transfers = self.request.get("transfers")
        return list(zip(transfers, self.results, strict=True)) if transfers else []


class Chain:
    """The transfers of the chain, and the balances that they imply."""

    def __init__(self):
        self._next_index = 1
        self.by_id, self.by_reference = {}, defaultdict(list)
        self.balances = {}
        """For each account, its balance and block index after each version."""

    async def read(self, ledger):
        """Commit a write, after which earlier writes have their outcome, and read up to it."""
        last = await ledger.transfer("bank", "outside", "1.00", "EUR")
        blocks = ledger.events(self._next_index)
        while self._next_index <= last.index:
            self._add(await anext(blocks))
        await blocks.aclose()

    def _add(self, block):
        self._next_index = block.index + 1
        for account in block.accounts:
            self.balances[account.account] = [(Decimal(0), block.index)]
        for record in (one for one in block.transactions if one.kind == "note"):
            posted = SimpleNamespace(id=record.id, index=block.index, status="posted")
            self.by_id[record.id] = posted
            self.by_reference[record.payload].append(posted)
        for transfer in block.transfers:
            self.by_id[transfer.id] = transfer
            self.by_reference[transfer.reference].append(transfer)
            for posting in transfer.postings if transfer.status == "posted" else ():
                versions = self.balances[posting.account]
                versions.append((versions[-1][0] + posting.amount, block.index))


def false_answers(chain, calls):
    """Yield a description of each answer that contradicts the chain."""
    acknowledged = [
        (call.ended, recorded)
        for call in calls
        for transfer, result in call.answers
        if result["outcome"] in RECORDED
        for recorded in chain.by_reference[transfer["reference"]]
    ]
    for call in calls:
        if call.answers:
            faults = [write_fault(chain, call, *answer) for answer in call.answers]
        else:
            earlier = [recorded for ended, recorded in acknowledged if ended < call.began]
            faults = [read_fault(chain, call.request, call.results[0], earlier)]
        yield from (f"{fault}: {call.request} returned {call.reply}" for fault in faults if fault)


def write_fault(chain, call, transfer, result):
    recorded, outcome = chain.by_reference[transfer["reference"]], result["outcome"]
    if len(recorded) > 1:
        return "the chain has the transfer twice"
    if outcome in RECORDED:
        is_true = recorded and recorded[0].status == outcome
        if outcome == "posted" or call.request["op"] not in GROUPS:
            is_true = is_true and recorded[0].id == result.get("id")
        return None if is_true else f"the chain has no such {outcome} transfer"
    if outcome in NOT_RECORDED and recorded:
        return f"a recorded transfer was reported as {outcome}"
    if outcome == "conflict":
        members = call.request["transfers"] if call.request["op"] in GROUPS else [transfer]
        is_used = any(one["id"] and uuid_of(one, call) in chain.by_id for one in members)
        return None if is_used else "an unused id was reported as a conflict"
    return None if outcome in {*NOT_RECORDED, "unknown"} else f"a write ended with {outcome}"


def uuid_of(transfer, call):
    if call.request["op"] == "records":
        return str(choose_id(None, user_id=transfer["from"], key=transfer["id"]))
    return str(id_to_uuid(transfer["id"]))


def read_fault(chain, request, result, earlier):
    """Check a read. `earlier` has the transfers that were acknowledged before it began."""
    outcome = result["outcome"]
    if outcome in {"rejected", "unavailable", "unknown"}:
        return None
    if request["op"] == "account":
        return account_fault(chain, request["account"], result, earlier)
    wanted = str(id_to_uuid(request["id"]))
    if outcome == "not_found":
        return "an acknowledged transfer was missing" * any(one.id == wanted for one in earlier)
    recorded = chain.by_id.get(wanted)
    is_true = recorded and (recorded.status, wanted) == (outcome, result.get("id"))
    return None if is_true else "the read returned another transfer"


def account_fault(chain, name, result, earlier):
    versions = chain.balances.get(name, [])
    if result["outcome"] == "not_found":
        return "an open account was missing" if versions else None
    if result.get("account") != name or not 0 < result["version"] <= len(versions):
        return "the read returned another account"
    if versions[result["version"] - 1][0] != Decimal(result["balance"]):
        return "the account never had this balance"
    newest = max((one.index for one in earlier), default=0)
    is_stale = any(index <= newest for _, index in versions[result["version"] :])
    return "the read missed an acknowledged transfer" if is_stale else None
