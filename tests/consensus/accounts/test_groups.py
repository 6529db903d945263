"""Groups in a block: a leader never splits one, and followers reject any that is not whole."""

from itertools import permutations

import pytest

from bitnexus.consensus.accounts import groups, rules
from bitnexus.consensus.accounts.blocks import BlockBuilder
from bitnexus.consensus.accounts.operations import decode_operation
from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.block import InvalidBlockError, transaction_id
from bitnexus.consensus.payload import InvalidTransactionError
from tests.consensus.accounts.memory_books import PARENT, SEALER
from tests.consensus.accounts.payment_tables import build, check_table, requests_of, run

GROUP = "post ada=-1 shop=1 & post bob=-1 fees=1 & post ada=-2 fees=2"
NAMES = [f"payer{number}" for number in range(499)]


def payments(count):
    return [build("post bank=-1 shop=1", f"single {number}")[0] for number in range(count)]


def sealed(books, requests):
    builder = BlockBuilder(requests, books, timestamp_us=0, salts=SEALER.salts(PARENT, 1))
    return list(builder.finish().decisions), builder.invalid


def ids_of(requests):
    return list(map(transaction_id, requests))


@pytest.fixture
def wide_hold():
    books = check_table()
    books.follow(books.decide(*(build(f"open {name} floor=none", name)[0] for name in NAMES)))
    run(books, f"h: post {' '.join(f'{name}=-1' for name in NAMES)} shop=499 hold_s=9")
    return books


def test_followers_reject_a_group_that_is_incomplete_reordered_or_interrupted():
    books = check_table()
    *members, other = books.decide(*requests_of(books, GROUP), build("open cy")[0])
    whole = [(*members,), (*members, other), (other, *members), (other,)]
    for count in range(1, 5):
        for block in set(permutations([*members, other], count)) - set(whole):
            with pytest.raises(InvalidBlockError, match="needs all of its members"):
                books.follow(list(block))
    books.follow([other, *members])


def test_a_member_is_invalid_in_another_group_of_the_same_size():
    books = check_table()
    first, second = (
        books.decide(*requests_of(books, f"post ada=-1 shop=1 & post bob=-{amount} ada={amount}"))
        for amount in (1, 2)
    )
    with pytest.raises(InvalidBlockError, match="needs all of its members"):
        books.follow([first[0], second[1]])


def test_a_group_that_the_requests_cut_off_waits_for_the_next_block():
    books = check_table()
    members, single = requests_of(books, GROUP), payments(1)
    assert sealed(books, [*single, *members[:2]]) == (ids_of(single), [])


def test_a_leader_drops_members_without_their_group():
    books = check_table()
    members, singles = requests_of(books, GROUP), payments(3)
    for stray in (members[:2], members[1:], members[::-1]):
        assert sealed(books, [*stray, *singles]) == (ids_of(singles), ids_of(stray))
    assert sealed(books, members[:2]) == ([], ids_of(members[:2]))


def test_groups_and_single_transfers_share_a_block():
    books, singles = check_table(), payments(30)
    requests = [*singles[:9], *requests_of(books, GROUP), *singles[9:]]
    transactions = books.decide(*requests)
    assert ids_of(transactions) == ids_of(requests)
    books.follow(transactions)
    assert books.accounts["shop"].balance == 31_00


def test_the_size_of_a_block_never_cuts_a_group(wide_hold):
    wide = f"post {' '.join(f'{name}=-1' for name in NAMES)} shop=499"
    pairs = [groups.link([build(wide, f"{n}a")[0], build(wide, f"{n}b")[0]]) for n in range(20)]
    for singles in (0, 300):
        decided, _ = sealed(wide_hold, [*payments(singles), *(raw for one in pairs for raw in one)])
        assert singles < len(decided) < singles + 40
        assert (len(decided) - singles) % 2 == 0


@pytest.mark.parametrize(
    ("member", "position"),
    [("capture h amount=0.01 final=no", 8), ("capture h {all} final=no", 2)],
    ids=["reads many accounts", "changes many accounts"],
)
def test_a_large_group_is_declined_early(wide_hold, monkeypatch, member, position):
    member = member.format(all=f"{' '.join(f'{name}=-0.01' for name in NAMES)} shop=4.99")
    count, calls, decide = 20 if "shop" in member else 100, [], rules.decide
    requests = requests_of(wide_hold, " & ".join([member] * count))
    monkeypatch.setattr(rules, "decide", lambda *given: calls.append(1) or decide(*given))
    reasons = [decode_decision(raw).reason for raw in wide_hold.decide(*requests)]
    assert reasons == ["too_large" if n == position else "group_declined" for n in range(count)]
    assert len(calls) == position + 1


@pytest.mark.parametrize(
    ("requests", "message"),
    [
        ([], "must have 1 to 100"),
        (payments(101), "must have 1 to 100"),
        (payments(1) * 2, "occurs twice"),
        (
            [
                build(f"post {' '.join(f'{x}=-1' for x in NAMES)} a=499", str(n))[0]
                for n in range(40)
            ],
            "the limit is 262144",
        ),
    ],
    ids=["empty", "long", "repeated id", "large"],
)
def test_an_invalid_group_names_its_cause(requests, message):
    with pytest.raises(InvalidTransactionError, match=message):
        groups.link(requests)


def test_a_dry_run_assumes_signatures_and_sees_its_earlier_operations():
    books = check_table("update ada keys=a | accepted | ada 100.00")
    overlay = groups.Overlay(books)
    reasons = [
        groups.dry_run([decode_operation(build("post ada=-60 shop=60", name)[0])], overlay, 0, 3)
        for name in "ab"
    ]
    assert [one.reason for (one,) in reasons] == [None, "insufficient_funds"]
    assert books.accounts["ada"].balance == 100_00
