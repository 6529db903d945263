"""Verdicts on handwritten histories: a small valid history, and a violation of each rule."""

from random import Random

import msgspec
import pytest

from bitnexus.cluster.chaos.checks.case import RunRule, rule_title
from bitnexus.cluster.chaos.checks.conditions import (
    EffectiveClock,
    Period,
    find_periods,
    is_connected,
)
from bitnexus.cluster.chaos.checks.judge import judge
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
    HistoryTransfer,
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
    Write,
)
from bitnexus.cluster.chaos.reports import words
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
TRANSFERS = (
    HistoryTransfer("", "cash", 9),
    HistoryTransfer("cash", "safe", 4),
    HistoryTransfer("safe", "cash", 1),
)
HEADER = Header(format=FORMAT, scenario="by hand", seed=1, started="then", nodes=NODES)


def asked(start_s, end_s, **fields):
    """Returns the fields that all operations share."""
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


def valid_history():
    """Returns one line of each kind, keyed by a name for use with `changed`."""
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
    """Returns the valid history with one line changed."""
    lines = valid_history()
    lines[name] = msgspec.structs.replace(lines[name], **fields)
    return list(lines.values())


def with_lines(*more, **limits):
    """Returns the valid history with additional lines and other limits."""
    lines = valid_history()
    header = msgspec.structs.replace(HEADER, limits=Limits(**limits))
    operations = 9 + sum(isinstance(line, Operation) for line in more)
    end = End(at_us=200 * S, operations=operations)
    return [header, *list(lines.values())[1:-1], *more, end]


def observations(rss=0, descriptors=0):
    """Returns 200 s of observations of a node whose usage grows by these amounts per second."""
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
    """Returns the result of one rule."""
    return next(each for each in judge(lines).rules if each.rule == wanted)


def test_valid_history_passes_and_exercises_the_rules():
    verdict = judge(list(valid_history().values()))

    assert ((), True, True) == (verdict.broken, verdict.is_sound, verdict.is_complete)
    idle = {each.rule for each in verdict.rules if not each.looked_at} & set(RunRule)
    views = {RunRule.EVENT_VIEWS, RunRule.REPORT_VIEWS, RunRule.POSTGRES_VIEWS}
    assert {*views, RunRule.MEMORY, RunRule.DESCRIPTORS, RunRule.FAILOVER, RunRule.SEEN} == idle
    assert verdict.sentence.startswith("Check passed: 9 operations and 1 fault, ")


@pytest.mark.parametrize(("healing_s", "is_complete"), [(1.05, False), (1.15, True)])
def test_a_run_needs_an_acknowledged_write_before_the_healing(healing_s, is_complete):
    """The first write is sent at 1 s, and acknowledged at 1.1 s."""
    verdict = judge(changed("end", healing_us=int(healing_s * S)))

    assert verdict.is_sound
    assert is_complete == verdict.is_complete
    assert is_complete == verdict.sentence.startswith("Check passed")


def test_every_leader_change_is_reported_as_a_failover():
    """No fault takes these leaders down. The first still claims to lead after it is replaced."""
    claims = (29, "a", 1), (31, "a", 1), (33, "a", 1), (33, "c", 2), (34, "a", 1), (41, "b", 5)
    seen = [
        Observation(node=node, at_us=at_s * S, role="leader", term=term, commit_index=3)
        for at_s, node, term in claims
    ]
    verdict = judge(with_lines(*seen, write(3, 30, 32), write(3, 40, 40.5)))

    assert [2 * S, 0.5 * S] == [one.length_us for one in verdict.availability.leader_changes]
    assert dict(words.facts_of(verdict))["failover"].endswith("maximum 2.00 s, count 2")


def test_verdict_measures_gap_heal_and_failover():
    availability = judge(list(valid_history().values())).availability
    (recovery,) = availability.recoveries

    assert 20 * S == availability.connected_us
    assert 3 == availability.commits
    assert (3.1 * S, 6.1 * S) == (recovery.heal_us, recovery.failover_us)
    # No client sent a request between the second and third writes.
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
    """The cases are a killed follower, a very short pause, and the loss of a majority."""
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
        (changed("w2", transfer=HistoryTransfer("cash", "safe", 5)), RunRule.TRANSFER),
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
def test_each_mutation_violates_only_its_rule(lines, expected):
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
    """Time limits exclude the time that processes spent waiting for a CPU."""
    idle = [Machine(at_us=at * S, withheld_us=0) for at in range(1, 201)]
    busy = [Machine(at_us=at * S, withheld_us=at * S * 3 // 4) for at in range(1, 201)]
    assert [broken] == [each.rule for each in judge([*lines, *idle]).broken]
    verdict = judge([*lines, *busy])
    assert () == verdict.broken
    assert verdict.availability.load.is_overloaded
    assert "time limits exceeded only because of this" in words.load(verdict.availability.load)


def test_effective_clock_excludes_cpu_wait():
    """Half of the second second and all of the third were spent waiting for a CPU."""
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


def test_missing_commits_after_a_heal_violate_the_gap_and_heal_rules():
    fault = FaultRecord(kind="cut", start_us=30 * S, end_us=31 * S, cuts=(("a", "b"),))
    waits = write(1, 30, 40, outcome=Outcome.UNKNOWN, place=None, block_hash=None)
    broken = judge(with_lines(fault, waits)).broken

    assert {RunRule.GAP, RunRule.HEAL} == {each.rule for each in broken}


def test_heal_followed_by_another_fault_is_not_attributed_to_load():
    """A commit that a second fault prevented is not attributed to CPU load.

    Its delay is not counted among the recovery times either.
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
def test_no_commits_are_expected_without_a_reachable_majority(fault):
    waits = write(1, 30, 40, outcome=Outcome.UNKNOWN, place=None, block_hash=None)
    assert () == judge(with_lines(fault, waits)).broken


@pytest.mark.parametrize(
    "fault",
    [
        FaultRecord(kind="pause", start_us=10 * S, end_us=11 * S, down=("a",)),
        FaultRecord(kind="cut", start_us=9 * S, cuts=(("a", CLIENTS),)),
    ],
)
def test_no_response_is_expected_from_a_down_or_unreachable_node(fault):
    lines = valid_history()
    lines["timed"] = msgspec.structs.replace(lines["timed"], end_us=12 * S)
    lines["fault"] = fault
    assert () == judge(list(lines.values())).broken


def test_bursts_of_clients_are_no_leak():
    """Each burst holds a random number of connections for a few seconds."""
    random = Random(162)
    lines = []
    while len(lines) < 400:
        held = random.choice((60, 120, 190, 250, 320))
        for _ in range(2 * random.randrange(2, 9)):
            at_us = len(lines) * S // 2
            lines.append(Observation(node="a", at_us=at_us, rss_bytes=1, descriptors=held))

    assert 0 == rule(with_lines(*lines), RunRule.DESCRIPTORS).breaches


def test_growth_is_measured_between_restarts():
    """A restart resets the measurement, and growth just after startup is not a leak."""
    restarts = [
        FaultRecord(kind="kill", start_us=at * S, end_us=at * S + 1, down=("a",))
        for at in (60, 120)
    ]
    assert 0 == rule(with_lines(*observations(rss=3_000_000), *restarts), RunRule.MEMORY).looked_at


@pytest.mark.parametrize(("grows_from_s", "breaches"), [(0, 1), (160, 0)])
def test_the_final_reads_of_the_books_are_no_leak(grows_from_s, breaches):
    """They read the whole history from each node, which fills caches that the load did not use."""
    lines = [
        Observation(node="a", at_us=at * S, rss_bytes=3_000_000 * max(0, at - grows_from_s))
        for at in range(0, 250, 2)
    ]
    *history, end = with_lines(*lines)
    end = msgspec.structs.replace(end, at_us=250 * S, healing_us=160 * S)
    assert breaches == rule([*history, end], RunRule.MEMORY).breaches


def test_descriptors_must_not_leak_during_the_final_reads():
    lines = [
        Observation(node="a", at_us=at * S, descriptors=50 + 2 * max(0, at - 160))
        for at in range(0, 280, 2)
    ]
    *history, end = with_lines(*lines)
    end = msgspec.structs.replace(end, at_us=280 * S, healing_us=160 * S)
    assert 1 == rule([*history, end], RunRule.DESCRIPTORS).breaches


def test_majority_must_be_fully_connected():
    """A majority must be up and linked in both directions, and clients must reach a member."""
    none = frozenset()
    assert is_connected(NODES, frozenset("a"), frozenset())
    assert not is_connected(NODES, frozenset("ab"), frozenset())
    assert is_connected(NODES, none, frozenset({("a", "b")}))
    assert not is_connected(NODES, frozenset("c"), frozenset({("b", "a")}))
    assert not is_connected(NODES, none, frozenset((CLIENTS, node) for node in NODES))
    assert is_connected(("a",), none, frozenset())


def test_periods_begin_at_faults_and_voter_changes():
    """An overlapping fault starts a new period, and so does a change of voters."""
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
    """The verdict is marked incomplete if the end line is missing or a line is torn."""
    path = tmp_path / "history"
    with HistoryWriter(path, HEADER) as writer:
        for line in list(valid_history().values())[1:-1]:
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
    """This includes prefixes that end within the chain, which is written last."""
    lines = Model(Random(1)).run(100)

    assert [] == [end for end in range(1, len(lines) + 1) if not judge(lines[:end]).is_sound]


def test_without_a_chain_clients_are_not_judged():
    kept = [line for line in valid_history().values() if not isinstance(line, ChainBlock)]
    verdict = judge([line for line in kept if not isinstance(line, ChainHashes)])

    assert (True, False) == (verdict.is_sound, verdict.is_complete)


def test_unreachable_node_need_not_report_its_chain():
    """The end line must state why the node was unreachable."""
    lines = valid_history()
    del lines["hashes-c"]
    lines["end"] = End(at_us=20 * S, operations=9, unreachable={"c": "wiped at the end"})
    assert () == judge(list(lines.values())).broken


def fault_at(kind, node, start_s, end_s, **fields):
    return FaultRecord(kind=kind, start_us=start_s * S, end_us=end_s * S, down=(node,), **fields)


@pytest.mark.parametrize(
    ("faults", "breaches"),
    [
        ([], 1),
        ([fault_at("flip-bits", "a", 1, 2)], 0),
        ([fault_at("flip-bits", "b", 1, 2)], 1),
        ([fault_at("flip-bits", "a", 6, 7)], 1),
        ([fault_at("flip-bits", "a", 1, 2), fault_at("wipe", "a", 2, 3)], 1),
        ([fault_at("wipe", "a", 1, 2), fault_at("flip-bits", "a", 2, 3)], 0),
        ([fault_at("flip-bits", "a", 1, 2), fault_at("wipe", "b", 2, 3)], 0),
        ([fault_at("failed-sync", "a", 3, 6)], 0),
        ([fault_at("failed-sync", "a", 1, 2)], 1),
        ([fault_at("failed-sync", "a", 3, 6, effect={"syncs_failed": 0})], 1),
        *(([fault_at(kind, "a", 3, 6)], 1) for kind in ("kill", "pause", "power-cut", "disk-full")),
    ],
)
def test_an_internal_error_needs_a_storage_fault_of_its_node_at_its_time(faults, breaches):
    failed = Read(**asked(4, 5, outcome=Outcome.REFUSED), problem="internal: x", user="u", limit=1)
    assert breaches == rule([HEADER, *faults, failed], RunRule.SEEN).breaches


def test_every_problem_the_harness_saw_is_reported():
    found = rule(changed("end", seen=("b ended", "c tells no chain")), RunRule.SEEN)

    assert (2, "b ended; c tells no chain") == (found.breaches, found.excerpt.detail)


def test_interrupted_run_allows_a_down_node_to_lag():
    """The run did not wait for the node to catch up, but a different block is a violation."""
    lines = valid_history()
    lines["end"] = End(at_us=20 * S, operations=9, is_interrupted=True)
    lines["hashes-b"] = ChainHashes(node="b", first=0, hashes=HASHES[:2])
    del lines["hashes-c"]
    verdict = judge(list(lines.values()))
    assert (True, False) == (verdict.is_sound, verdict.is_complete)
    assert "the run was interrupted" in verdict.notes[0]

    lines["hashes-b"] = ChainHashes(node="b", first=0, hashes=("f" * 64,))
    assert [RunRule.SAME_CHAIN] == [each.rule for each in judge(list(lines.values())).broken]


def test_a_history_begins_with_its_header():
    with pytest.raises(HistoryError, match="must be its header"):
        judge([])
