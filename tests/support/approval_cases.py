"""Records entries whose approvals a report could misrepresent, each with its expected marks."""

from dataclasses import dataclass, field

from bitnexus import FileSigner

ADA = "ada, kind: x"
"""A name that would add a tag to a journal, unless it is escaped."""


@dataclass
class Case:
    entry: object
    hold_keys: list = field(default_factory=list)
    unlisted: list = field(default_factory=list)
    accounts: list = field(default_factory=list)
    periods: list = field(default_factory=list)


class Cases:
    """The clerk signs nothing, `both` signs with the `listed` keys, and `alone` with others."""

    def __init__(self, served, directory):
        signers = [FileSigner.create(directory / f"{number}.pem") for number in range(4)]
        self.listed = sorted(signer.public_key for signer in signers[:2])
        self.foreign = sorted(signer.public_key for signer in signers[2:])
        self.named = {}
        with (
            served.ledger() as clerk,
            served.ledger(signer=signers[:2]) as both,
            served.ledger(signer=signers[2:]) as alone,
        ):
            for name, keys in (("write-offs", self.listed), ("decoy", self.foreign)):
                clerk.open_account(name, currency="EUR", floor=None, keys=keys, threshold=2)
            for name in (ADA, "bob", "carl", "late"):
                clerk.open_account(name, currency="EUR")
            self._record_signatures(clerk, both, alone)
            clerk.upgrade_chain()
            self._record_decoys(clerk, alone)
            self._record_increases(clerk, both, alone)
            self._record_groups(clerk)

    def _add(self, name, entry, **marks):
        self.named[name] = Case(entry, **marks)

    def _record_signatures(self, clerk, both, alone):
        foreign = self.foreign
        approved = both.transfer("write-offs", ADA, "300", "EUR")
        self._add("approved", approved)
        hold = both.transfer("write-offs", ADA, "50000", "EUR", hold_s=3600)
        self._add("capture", clerk.capture(hold.id), hold_keys=self.listed)
        self._add("reversal", alone.reverse(approved.id), unlisted=foreign)
        hold = alone.transfer(ADA, "bob", "500", "EUR", hold_s=3600)
        self._add("foreign capture", clerk.capture(hold.id), hold_keys=foreign, unlisted=foreign)
        with alone.batch() as batch:
            batch.transfer(ADA, "carl", "2", "EUR")
            batch.transfer("carl", "late", "1", "EUR", hold_s=3600)
            batch.update_account("carl", keys=foreign, threshold=2, floor="-5")
            batch.update_account("late", keys=foreign, threshold=2)
        self._add("before the keys", batch.results[0], unlisted=foreign)
        capture = clerk.capture(batch.results[1].id)
        self._add("hold before the keys", capture, hold_keys=foreign, unlisted=foreign)

    def _record_decoys(self, clerk, alone):
        foreign = self.foreign
        idle = alone.transfer([ADA, "decoy"], "bob", "1", "EUR")
        self._add("idle source", idle, unlisted=foreign)
        self._add("payee", alone.transfer(ADA, "decoy", "1", "EUR"), unlisted=foreign)
        netted = postings((ADA, -1), ("bob", 1), ("decoy", 1), ("decoy", -1))
        self._add("netted", alone.transfer(postings=netted), unlisted=foreign)
        zero = postings((ADA, 1), ("bob", -1), ("decoy", 0), ("missing", 0))
        self._add("posting of zero", alone.reverse(idle.id, postings=zero), unlisted=foreign)
        hold = alone.transfer(postings=postings((ADA, -9), ("decoy", -1), ("bob", 10)), hold_s=3600)
        capture = alone.capture(hold.id, amount="9")
        self._add("released payer", capture, hold_keys=foreign, unlisted=foreign)

    def _record_increases(self, clerk, both, alone):
        for name, increaser in (("unsigned increase", clerk), ("foreign increase", alone)):
            hold = both.transfer(ADA, "bob", "10", "EUR", hold_s=3600)
            increaser.increase(hold.id, amount="9990")
            self._add(name, clerk.capture(hold.id))
        hold = both.transfer("write-offs", "bob", "10", "EUR", hold_s=3600)
        both.increase(hold.id, amount="5")
        self._add("signed increase", clerk.capture(hold.id), hold_keys=self.listed)
        hold = both.transfer(ADA, "bob", "10", "EUR", hold_s=3600)
        clerk.increase(hold.id, hold_s=7200)
        part = clerk.capture(hold.id, amount="1", final=False)
        self._add("before the increase", part, hold_keys=self.listed, unlisted=self.listed)
        clerk.increase(hold.id, amount="5")
        hold = alone.transfer("late", "bob", "0.10", "EUR", hold_s=3600)
        alone.update_account("late", keys=[])
        alone.increase(hold.id, amount="0.90")
        capture = clerk.capture(hold.id)
        self._add("removed keys", capture, hold_keys=self.foreign, unlisted=self.foreign)

    def _record_groups(self, clerk):
        hold = clerk.transfer("bob", ADA, "1", "EUR", hold_s=3600)
        with clerk.atomic() as group:
            group.update_account("bob", floor="-9000")
            group.increase(hold.id, amount="699")
            group.update_account("bob", floor="0")
        self._add("increase of a group", clerk.capture(hold.id), accounts=["bob"])
        clerk.update_account(ADA, frozen="all")
        with clerk.atomic() as group:
            group.update_account(ADA, frozen=None)
            group.transfer(ADA, "bob", "50", "EUR")
            group.update_account(ADA, frozen="all")
        self._add("unfrozen", group.results[1], accounts=["ada%2C kind: x"])
        with clerk.atomic() as group:
            group.update_account("bob", floor="-1")
            group.transfer("bob", "carl", "1", "EUR", hold_s=3600)
        self._add("hold of a group", clerk.capture(group.results[1].id), accounts=["bob"])
        clerk.lock_period("2020-01-31")
        with clerk.atomic() as group:
            group.lock_period(None)
            group.transfer("bob", "carl", "7", "EUR", date="2020-01-31")
            group.lock_period("2020-01-31")
        self._add("reopened", group.results[1], periods=["none", "2020-01-31"])
        for name, change in (("only metadata", {"metadata": {"tier": 2}}), ("same", {"floor": -1})):
            with clerk.atomic() as group:
                group.update_account("bob", **change)
                group.transfer("bob", "carl", "1", "EUR")
            self._add(name, group.results[1])


def postings(*amounts):
    return [(name, amount, "EUR") for name, amount in amounts]
