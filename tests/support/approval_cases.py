"""Records entries whose approvals a report could misrepresent."""

from types import SimpleNamespace

from bitnexus import FileSigner

ADA = "ada, kind: x"
"""A name that would add a tag to a journal, unless it is escaped."""


def record_cases(served, directory):
    signers = [FileSigner.create(directory / f"{number}.pem") for number in range(4)]
    listed = sorted(signer.public_key for signer in signers[:2])
    foreign = sorted(signer.public_key for signer in signers[2:])
    entries = {}
    with (
        served.ledger() as clerk,
        served.ledger(signer=signers[:2]) as both,
        served.ledger(signer=signers[2:]) as alone,
    ):
        clerk.upgrade_chain()
        clerk.open_account("write-offs", currency="EUR", floor=None, keys=listed, threshold=2)
        for name in (ADA, "bob", "carl"):
            clerk.open_account(name, currency="EUR")
        entries["approved"] = both.transfer("write-offs", ADA, "300", "EUR")
        hold = both.transfer("write-offs", ADA, "500", "EUR", hold_s=3600)
        entries["capture"] = clerk.capture(hold.id)
        entries["reversal"] = alone.reverse(entries["approved"].id)
        foreign_hold = alone.transfer(ADA, "bob", "5", "EUR", hold_s=3600)
        entries["foreign capture"] = clerk.capture(foreign_hold.id)
        entries["idle source"] = both.transfer([ADA, "write-offs"], "bob", "1", "EUR")
        amounts = {ADA: "1", "bob": "-1", "missing": "0"}
        postings = [(name, amount, "EUR") for name, amount in amounts.items()]
        entries["posting of zero"] = alone.reverse(entries["idle source"].id, postings=postings)
        with alone.batch() as batch:
            batch.transfer(ADA, "carl", "2", "EUR")
            batch.update_account("carl", keys=foreign, threshold=2, floor="-5")
        entries["before the keys"] = batch.results[0]
        clerk.update_account(ADA, frozen="all")
        with clerk.atomic() as group:
            group.update_account(ADA, frozen=None)
            group.transfer(ADA, "bob", "50", "EUR")
            group.update_account(ADA, frozen="all")
        entries["unfrozen"] = group.results[1]
        with clerk.atomic() as group:
            group.update_account("bob", floor="-1")
            group.transfer("bob", "carl", "1", "EUR", hold_s=3600)
        entries["capture of a group"] = clerk.capture(group.results[1].id)
        clerk.lock_period("2020-01-31")
        with clerk.atomic() as group:
            group.lock_period(None)
            group.transfer("bob", "carl", "7", "EUR", date="2020-01-31")
            group.lock_period("2020-01-31")
        entries["reopened"] = group.results[1]
        with clerk.atomic() as group:
            group.update_account("bob", metadata={"tier": 2})
            group.transfer("bob", "carl", "1", "EUR")
        entries["only metadata"] = group.results[1]
    return SimpleNamespace(
        entries=entries, listed=listed, foreign=foreign, hold=hold, foreign_hold=foreign_hold
    )
