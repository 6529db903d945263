"""The verdict on histories made by hand: a small true one, and for each rule a lie about it."""

from random import Random

import msgspec
import pytest

from bitnexus.cluster.chaos import words
from bitnexus.cluster.chaos.case import RunRule, rule_title
from bitnexus.cluster.chaos.conditions import EffectiveClock, Period, find_periods, is_connected
from bitnexus.cluster.chaos.history import (
    CLIENTS,
    FORMAT,
    BlockRead,
    ChainBlock,
    ChainHashes,
    ChainTransaction,
    End,
    Events,
    FaultRecord,
    Head,
    Header,
    HistoryError,
    HistoryReader,
    HistoryWriter,
    Limits,
    Machine,
    Members,
    Observation,
    Operation,
    Outcome,
    Postgres,
    Proof,
    Read,
    Row,
    Transfer,
    Write,
)
from bitnexus.cluster.chaos.judge import judge
from bitnexus.consensus.merkle import inclusion_proof, leaf_hash, root_of_leaves
from tests.cluster.chaos.ledger_model import Model
from tests.cluster.chaos.mutations import check_excerpts

S = 1_000_000
NODES = ("a", "b", "c")
HASHES = tuple(f"{number:064x}" for number in range(4))
LEAVES = [leaf_hash(bytes.fromhex(each)) for each in HASHES]
ROOT = root_of_leaves(LEAVES).hex()
PROOF = Proof(
    leaf=LEAVES[1].hex(),
    position=1,
    size=4,
    path=tuple(each.hex() for each in inclusion_proof(LEAVES, 1)),
    root=ROOT,
)
TRANSFERS = (Transfer("", "cash", 9), Transfer("cash", "safe", 4), Transfer("safe", "cash", 1))
HEADER = Header(format=FORMAT, scenario="by hand", seed=1, started="then", nodes=NODES)


def asked(start_s, end_s, **fields):
    """What all operations have."""
    return {
        "client": 1,
        "node": "a",
        "start_us": int(start_s * S),
        "end_us": None if end_s is None else int(end_s * S),
        "outcome": Outcome.OK,
        **fields,
    }


def write(number, start_s, end_s, **fields):
    """The acknowledged write of block `number`."""
    return Write(
        **{
            **asked(start_s, end_s),
            "user": "bank",
            "id": f"id-{number}",
            "content": "same",
            "place": (number, 0),
            "block_hash": HASHES[number],
            "transfer": TRANSFERS[number - 1],
            **fields,
        }
    )


def true_history():
    """A line of each kind, by a name to change it by."""
    rows = tuple(Row(number, 0, f"id-{number}", "same") for number in (3, 2, 1))
    lines = {
        "header": HEADER,
        "w1": write(1, 1, 1.1),
        "w2": write(2, 2, 2.1),
        "w3": write(3, 8, 8.1),
        "read": Read(
            **asked(9, 9.1),
            user="bank",
            limit=100,
            rows=rows,
            read_index=3,
            balances={"cash": 6, "safe": 3},
        ),
        "block": BlockRead(**asked(9.2, 9.3), asked=2, index=2, hash=HASHES[2]),
        "e1": Events(**asked(0, 5), blocks=((0, HASHES[0]), (1, HASHES[1]))),
        "e2": Events(**asked(5, 9), after=1, blocks=((2, HASHES[2]), (3, HASHES[3])), through=3),
        "head": Head(
            **asked(9.4, 9.5),
            size=4,
            root=ROOT,
            is_verified=True,
            id="id-1",
            place=(1, 0),
            proofs=(PROOF,),
        ),
        "timed": BlockRead(**asked(9.6, 9.7, timeout_us=S), index=3, hash=HASHES[3]),
        "fault": FaultRecord(
            kind="kill", targets=("b",), start_us=2 * S, end_us=5 * S, down=("b",), leader="b"
        ),
    }
    for number, each in enumerate(HASHES):
        transaction = ChainTransaction(f"id-{number}", "bank", "same", TRANSFERS[number - 1])
        lines[f"chain{number}"] = ChainBlock(
            index=number, hash=each, term=1, transactions=(transaction,) if number else ()
        )
    for node in NODES:
        lines[f"hashes-{node}"] = ChainHashes(node=node, first=0, hashes=HASHES)
    lines["postgres"] = Postgres(at_us=10 * S, through=3, transactions=3)
    lines["end"] = End(at_us=20 * S, operations=9)
    return lines


def changed(name, **fields):
    """The true history with one line changed."""
    lines = true_history()
    lines[name] = msgspec.structs.replace(lines[name], **fields)
    return list(lines.values())


def with_lines(*more, **limits):
    """The true history with more lines, and other limits."""
    lines = true_history()
    header = msgspec.structs.replace(HEADER, limits=Limits(**limits))
    operations = 9 + sum(isinstance(line, Operation) for line in more)
    end = End(at_us=200 * S, operations=operations)
    return [header, *list(lines.values())[1:-1], *more, end]


def observations(rss=0, descriptors=0):
    """Minutes of one node, which grows so much in a second."""
    return [
        Observation(
            node="a",
            at_us=second * S,
            rss_bytes=100_000_000 + rss * second,
            descriptors=40 + descriptors * second,
        )
        for second in range(0, 200, 2)
    ]


def rule(lines, wanted):
    """What one rule says."""
    return next(each for each in judge(lines).rules if each.rule == wanted)


def test_the_true_history_is_sound():
    """Nothing is accused, and every rule of a run but those about growth has looked at it."""
    verdict = judge(list(true_history().values()))

    assert ((), True, True) == (verdict.broken, verdict.is_sound, verdict.is_complete)
    idle = {each.rule for each in verdict.rules if not each.looked_at} & set(RunRule)
    assert {RunRule.MEMORY, RunRule.DESCRIPTORS, RunRule.FAILOVER, RunRule.SEEN} == idle
    assert verdict.sentence.startswith("Check passed: 9 operations and 1 fault, ")


def test_verdict_measures_gap_heal_and_failover():
    """The longest gap while a majority was asked, the heal, and the failover."""
    availability = judge(list(true_history().values())).availability
    (recovery,) = availability.recoveries

    assert 20 * S == availability.connected_us
    assert 3 == availability.commits
    assert (3.1 * S, 6.1 * S) == (recovery.heal_us, recovery.failover_us)
    # Nobody asked between the second write and the third.
    assert 0.1 * S == availability.longest_gap.length_us


@pytest.mark.parametrize(
    "fields",
    [
        {"leader": "a"},
        {"leader": None},
        {"end_us": 2 * S + 900_000},
        {"down": ("a", "b")},
    ],
)
def test_other_faults_do_not_count_as_failovers(fields):
    """A follower's end, a pause too short to be missed, the end of a majority."""
    (recovery,) = judge(changed("fault", **fields)).availability.recoveries
    assert recovery.failover_us is None


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (changed("end", operations=8), RunRule.HISTORY),
        (changed("chain2", term=0), RunRule.CHAIN),
        (changed("hashes-b", hashes=(*HASHES[:3], "f" * 64)), RunRule.SAME_CHAIN),
        (changed("hashes-b", hashes=HASHES[:3]), RunRule.SAME_CHAIN),
        (changed("hashes-b", first=1, hashes=HASHES[1:]), RunRule.SAME_CHAIN),
        (changed("hashes-b", node="c"), RunRule.SAME_CHAIN),
        (changed("block", hash="f" * 64), RunRule.BLOCK),
        (changed("block", asked=1), RunRule.BLOCK),
        (changed("w1", block_hash="f" * 64), RunRule.BLOCK),
        (changed("head", root="f" * 64), RunRule.PROOF),
        (changed("head", is_verified=False), RunRule.PROOF),
        (changed("head", place=(2, 0)), RunRule.PROOF),
        (
            changed("head", proofs=(msgspec.structs.replace(PROOF, position=2),)),
            RunRule.PROOF,
        ),
        (changed("head", proofs=(msgspec.structs.replace(PROOF, leaf="zz"),)), RunRule.PROOF),
        (changed("head", proofs=(msgspec.structs.replace(PROOF, leaf="f" * 64),)), RunRule.PROOF),
        (changed("postgres", difference="block 1: missing"), RunRule.POSTGRES),
        (changed("postgres", through=2), RunRule.POSTGRES),
        (changed("e2", after=0), RunRule.EVENTS_ORDER),
        (
            changed("e1", blocks=((0, HASHES[0]), (0, HASHES[0]), (1, HASHES[1]))),
            RunRule.EVENTS_ORDER,
        ),
        (changed("e2", blocks=((3, HASHES[3]),)), RunRule.EVENTS_ORDER),
        (changed("e2", after=2, blocks=((3, HASHES[3]),)), RunRule.EVENTS_ORDER),
        (changed("e1", blocks=((0, HASHES[0]), (1, "f" * 64))), RunRule.EVENTS_CHAIN),
        (changed("e2", through=4), RunRule.EVENTS_THROUGH),
        (changed("w2", transfer=Transfer("cash", "safe", 5)), RunRule.TRANSFER),
        (changed("read", balances={"cash": 7, "safe": 3}), RunRule.BALANCE),
        (changed("read", balances={"cash": 6}), RunRule.BALANCE),
        (changed("timed", end_us=int(11.7 * S)), RunRule.ANSWER),
        (changed("timed", end_us=None, index=None, hash=None), RunRule.ANSWER),
        (with_lines(*observations(rss=3_000_000)), RunRule.MEMORY),
        (with_lines(*observations(descriptors=1)), RunRule.DESCRIPTORS),
        (changed("end", seen=("node b ended",)), RunRule.SEEN),
        (with_lines(failover_us=6 * S), RunRule.FAILOVER),
        (
            with_lines(write(1, 30, 36, outcome=Outcome.UNKNOWN, place=None, block_hash=None)),
            RunRule.GAP,
        ),
    ],
)
def test_a_lie_breaks_its_rule_and_no_other(lines, expected):
    """One thing is wrong, and the rule that is about it says so alone."""
    verdict = judge(lines)

    assert [expected] == [each.rule for each in verdict.broken]
    assert not verdict.is_sound
    assert rule_title(expected) in verdict.sentence
    check_excerpts(lines)


@pytest.mark.parametrize(
    ("lines", "broken"),
    [
        (changed("timed", end_us=int(11.7 * S)), RunRule.ANSWER),
        (with_lines(failover_us=6 * S), RunRule.FAILOVER),
        (
            with_lines(write(1, 30, 36, outcome=Outcome.UNKNOWN, place=None, block_hash=None)),
            RunRule.GAP,
        ),
    ],
)
def test_delay_from_cpu_load_breaks_no_limit(lines, broken):
    """Limits are counted in the time in which no process waited for a processor."""
    idle = [Machine(at_us=at * S, withheld_us=0) for at in range(1, 201)]
    busy = [Machine(at_us=at * S, withheld_us=at * S * 3 // 4) for at in range(1, 201)]
    assert [broken] == [each.rule for each in judge([*lines, *idle]).broken]
    verdict = judge([*lines, *busy])
    assert () == verdict.broken
    assert verdict.availability.load.is_overloaded
    assert "time limits exceeded only because of this" in words.load(verdict.availability.load)


def test_time_that_the_cluster_had():
    """Of the second second half was withheld, of the third all."""
    pace = EffectiveClock(
        Machine(at_us=at * S, withheld_us=int(withheld * S))
        for at, withheld in ((1, 0), (2, 0.5), (3, 1.5), (4, 1.5))
    )
    assert pace.is_late(0, 3 * S, S)
    assert not pace.is_late(0, 3 * S, 2 * S)
    assert not pace.is_late(0, S, 2 * S)
    assert 1 == pace.load(4 * S).excused
    assert int(1.5 * S) == pace.due_us(S, S // 4)
    assert int(3.5 * S) == pace.due_us(S, S)
    assert 7 * S == pace.due_us(5 * S, 2 * S)


def test_commits_that_stop_after_a_heal():
    """The gap is the majority's, and the heal is the fault's: both rules name it."""
    fault = FaultRecord(kind="cut", start_us=30 * S, end_us=31 * S, cuts=(("a", "b"),))
    waits = write(1, 30, 40, outcome=Outcome.UNKNOWN, place=None, block_hash=None)
    broken = judge(with_lines(fault, waits)).broken

    assert {RunRule.GAP, RunRule.HEAL} == {each.rule for each in broken}


def test_a_heal_that_another_fault_follows_needs_no_excuse():
    """The load of the machine has nothing to do with the commit that could not come.

    Nor does the time until it came belong among those of heals.
    """
    heal = FaultRecord(kind="cut", start_us=30 * S, end_us=31 * S, cuts=(("a", "b"),))
    kill = FaultRecord(kind="kill", start_us=32 * S, end_us=41 * S, down=("a", "b"))
    waits = write(1, 30, 40, outcome=Outcome.UNKNOWN, place=None, block_hash=None)
    later = write(2, 41, 42)
    busy = [Machine(at_us=at * S, withheld_us=at * S * 3 // 4) for at in range(1, 201)]
    verdict = judge([*with_lines(heal, kill, waits, later), *busy])
    assert 0 == verdict.availability.load.excused
    assert [31 * S // 10, S] == verdict.availability.heals


@pytest.mark.parametrize(
    "fault",
    [
        FaultRecord(kind="kill", start_us=29 * S, end_us=41 * S, down=("a", "b")),
        FaultRecord(kind="split", start_us=29 * S, cuts=(("a", "b"), ("b", "c"), ("c", "a"))),
        FaultRecord(kind="lost", start_us=29 * S, cuts=tuple((CLIENTS, node) for node in NODES)),
    ],
)
def test_nobody_expects_commits_without_a_majority(fault):
    """A cluster that cannot commit, or cannot be asked, breaks no word."""
    waits = write(1, 30, 40, outcome=Outcome.UNKNOWN, place=None, block_hash=None)
    assert () == judge(with_lines(fault, waits)).broken


@pytest.mark.parametrize(
    "fault",
    [
        FaultRecord(kind="pause", start_us=10 * S, end_us=11 * S, down=("a",)),
        FaultRecord(kind="cut", start_us=9 * S, cuts=(("a", CLIENTS),)),
    ],
)
def test_a_hindered_node_owes_no_answer(fault):
    """It was down, or cut off from clients, in the time it had."""
    lines = true_history()
    lines["timed"] = msgspec.structs.replace(lines["timed"], end_us=12 * S)
    lines["fault"] = fault
    assert () == judge(list(lines.values())).broken


def test_bursts_of_clients_are_no_leak():
    """Each holds its connections for some seconds, and how many there are is as good as chance."""
    random = Random(162)
    lines = []
    while len(lines) < 400:
        held = random.choice((60, 120, 190, 250, 320))
        for _ in range(2 * random.randrange(2, 9)):
            at_us = len(lines) * S // 2
            lines.append(Observation(node="a", at_us=at_us, rss_bytes=1, descriptors=held))

    assert 0 == rule(with_lines(*lines), RunRule.DESCRIPTORS).breaches


def test_growth_is_of_one_life():
    """A restart begins anew, and the beginning of a life is no leak."""
    restarts = [
        FaultRecord(kind="kill", start_us=at * S, end_us=at * S + 1, down=("a",))
        for at in (60, 120)
    ]
    assert 0 == rule(with_lines(*observations(rss=3_000_000), *restarts), RunRule.MEMORY).looked_at


def test_a_majority_is_connected_if_all_of_it_is():
    """Up, each with each, both ways; and clients reach one of them."""
    none = frozenset()
    assert is_connected(NODES, frozenset("a"), frozenset())
    assert not is_connected(NODES, frozenset("ab"), frozenset())
    assert is_connected(NODES, none, frozenset({("a", "b")}))
    assert not is_connected(NODES, frozenset("c"), frozenset({("b", "a")}))
    assert not is_connected(NODES, none, frozenset((CLIENTS, node) for node in NODES))
    assert is_connected(("a",), none, frozenset())


def test_periods_begin_where_something_breaks():
    """A fault that begins while another is at work begins a period; voters that change do too."""
    faults = [
        FaultRecord(kind="kill", start_us=10, end_us=30, down=("a",)),
        FaultRecord(kind="kill", start_us=20, end_us=40, down=("b",)),
        FaultRecord(kind="slow", start_us=50, end_us=60),
    ]
    members = [Members(at_us=70, voters=("a", "b", "c", "d"))]
    assert [
        Period(0, 10, is_connected=True),
        Period(10, 20, is_connected=True),
        Period(20, 30, is_connected=False),
        Period(30, 70, is_connected=True),
        Period(70, 99, is_connected=True),
    ] == find_periods(NODES, members, faults, 99)


def test_truncated_history_is_not_fully_judged(tmp_path):
    """Without its end, or with a torn line, a history proves less, and the verdict says so."""
    path = tmp_path / "history"
    with HistoryWriter(path, HEADER) as writer:
        for line in list(true_history().values())[1:-1]:
            writer.append(line)
    with path.open("ab") as file:
        file.write(b'{"type":"en')
    verdict = judge(HistoryReader(path))

    assert (True, False) == (verdict.is_sound, verdict.is_complete)
    assert ("the last line is incomplete", "the history has no end line") == tuple(
        note.partition(":")[0] for note in verdict.notes
    )
    assert "the check is incomplete" in verdict.sentence


def test_every_prefix_of_a_valid_history_passes():
    """Also in the midst of the chain, which is written last: what follows is not missing."""
    lines = Model(Random(1)).run(100)

    assert [] == [end for end in range(1, len(lines) + 1) if not judge(lines[:end]).is_sound]


def test_without_a_chain_clients_are_not_judged():
    """Nothing is accused of missing in a chain that was never told."""
    kept = [line for line in true_history().values() if not isinstance(line, ChainBlock)]
    verdict = judge([line for line in kept if not isinstance(line, ChainHashes)])

    assert (True, False) == (verdict.is_sound, verdict.is_complete)


def test_an_unreachable_node_need_not_tell_its_chain():
    """Where the run says why."""
    lines = true_history()
    del lines["hashes-c"]
    lines["end"] = End(at_us=20 * S, operations=9, unreachable={"c": "wiped at the end"})
    assert () == judge(list(lines.values())).broken


def test_every_problem_the_harness_saw_is_reported():
    """One breach for each, and all of them in the one that is shown."""
    found = rule(changed("end", seen=("b ended", "c tells no chain")), RunRule.SEEN)

    assert (2, "b ended; c tells no chain") == (found.breaches, found.excerpt.detail)


def test_interrupted_run_allows_a_down_node_to_lag():
    """Nobody waited for it; another block is a lie all the same."""
    lines = true_history()
    lines["end"] = End(at_us=20 * S, operations=9, is_interrupted=True)
    lines["hashes-b"] = ChainHashes(node="b", first=0, hashes=HASHES[:2])
    del lines["hashes-c"]
    verdict = judge(list(lines.values()))
    assert (True, False) == (verdict.is_sound, verdict.is_complete)
    assert "the run was interrupted" in verdict.notes[0]

    lines["hashes-b"] = ChainHashes(node="b", first=0, hashes=("f" * 64,))
    assert [RunRule.SAME_CHAIN] == [each.rule for each in judge(list(lines.values())).broken]


def test_a_history_begins_with_its_header():
    """Anything else is no history."""
    with pytest.raises(HistoryError, match="must be its header"):
        judge([])
