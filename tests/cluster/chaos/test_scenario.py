"""Scenario files: valid content, errors for invalid content, and seeded plans."""

import json

import msgspec
import pytest
from typer.testing import CliRunner

from bitnexus.cluster.chaos.faults.nemesis import KINDS
from bitnexus.cluster.chaos.kinds import FAULT_DEFAULTS, GROUPS, POSTGRES_FAULTS, FaultKind
from bitnexus.cluster.chaos.scenario import (
    BURST,
    DEFAULT_WORKLOADS,
    FaultSpec,
    Mix,
    Scenario,
    ScenarioError,
    load_scenario,
    names,
    parse_scenario,
    plan,
)
from bitnexus.cluster.cli.app import app
from bitnexus.cluster.errors import ExitCode
from tests.support.manual import text_of

HEAD = 'name = "one"\nstory = "It happened once."\n'


def test_scheduled_faults_are_planned_as_written():
    """Scheduled faults keep their times, targets and parameters, and the rest is defaulted."""
    scenario = parse_scenario(
        HEAD
        + """
        nodes = 5
        duration_s = 20
        [[workload]]
        kind = "bank"
        clients = 3
        [[fault]]
        kind = "slow-links"
        at_s = 7
        delay_ms = 50
        [[fault]]
        kind = "pause"
        at_s = 2.5
        for_s = 4
        target = "leader"
        """,
        source="one.toml",
    )
    first, second = plan(scenario)

    assert (FaultKind.PAUSE, 2.5, 4.0, "leader") == (
        *(first.kind, first.at_s),
        *(first.for_s, first.target),
    )
    assert (FaultKind.SLOW_LINKS, 7.0, 4.5, "all") == (
        *(second.kind, second.at_s),
        *(second.for_s, second.target),
    )
    assert {"delay_ms": 50.0, "jitter_ms": 30.0} == second.numbers
    assert [("bank", 3)] == [(one.kind, one.clients) for one in scenario.workloads]
    assert DEFAULT_WORKLOADS == parse_scenario(HEAD, source="x").workloads


def test_bursts_are_larger_than_the_queue():
    """Otherwise no request would be refused for a full queue. A scenario may set the size."""
    bursts = '[[workload]]\nkind = "bursts"\n'
    small = "queue_transactions = 5\n"
    for text, expected in (
        (HEAD, {}),
        (HEAD + bursts, {"queue_transactions": BURST // 2}),
        (HEAD + small + bursts, {"queue_transactions": 5}),
    ):
        assert expected == parse_scenario(text, source="x").node_settings


def test_the_same_seed_gives_the_same_plan():

    def drawn(seed):
        return plan(Scenario(name="a", story="b", seed=seed, duration_s=300, mix=Mix(gap_s=1)))

    assert drawn(1) == drawn(1)
    assert drawn(1) != drawn(2)


def test_mix_draws_every_kind_within_its_default_ranges():
    scenario = Scenario(name="a", story="b", duration_s=3_000, mix=Mix(gap_s=1))
    injections = plan(scenario)

    assert set(FaultKind) - {FaultKind.FLIP_BITS, FaultKind.OLD_COPY} == {
        one.kind for one in injections
    }
    for one in injections:
        defaults = FAULT_DEFAULTS[one.kind]
        assert defaults.numbers.keys() == one.numbers.keys()
        for key, value in one.numbers.items():
            low, high = defaults.numbers[key]
            assert low <= value <= high
        assert one.at_s + one.for_s <= scenario.duration_s + 0.01


def test_a_mix_without_postgres_draws_none_of_its_faults():
    mix = Mix(gap_s=1, without=[FaultKind.WIPE], longest_s=0.5)
    injections = plan(Scenario(name="a", story="b", duration_s=500, postgres=False, mix=mix))

    assert not ({*POSTGRES_FAULTS, FaultKind.WIPE} & {one.kind for one in injections})
    assert max(one.for_s for one in injections) <= 0.5


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "f: name: is missing"),
        ("name = ", "f: invalid TOML: "),
        (HEAD + "speed = 1", "f: speed: unknown key"),
        (HEAD + 'nodes = "3"', "f: nodes: expected int, got str"),
        (HEAD + "nodes = 10", "f: nodes: expected int <= 9"),
        (HEAD + "quiet_s = 0", "f: quiet_s: expected "),
        ('name = "One"\nstory = "x"', "f: name: must have 1 to 63 characters from a-z, 0-9 and -"),
        ('name = "one"\nstory = " "', "f: story: must not be empty"),
        (HEAD + "node = 1", "f: node: unknown key. Did you mean nodes?"),
        (HEAD + "[mix]\ngaps = 1", "f: mix.gaps: unknown key. Did you mean gap_s?"),
        (HEAD + '[[fault]]\nkind = "kill"', "f: fault[0].at_s: is missing"),
        (HEAD + '[[fault]]\nkind = "kill"\nat_s = 1\nwhen = 2', "f: fault[0].when: unknown key"),
        (
            HEAD + '[[fault]]\nkind = "kill"\nat_s = 99',
            "f: fault[0].at_s: 99 must be below duration_s (30)",
        ),
        (
            HEAD + '[[fault]]\nkind = "kill"\nat_s = 1\ndelay_ms = 3',
            "f: fault[0].delay_ms: is not a parameter of kill",
        ),
        (
            HEAD + '[[fault]]\nkind = "kill"\nat_s = 1\ndirection = "in"',
            "f: fault[0].direction: is not a parameter of kill",
        ),
        (
            HEAD + '[[fault]]\nkind = "kill"\nat_s = 1\ntarget = "node4"',
            "f: fault[0].target: 'node4' must be node1 to node3",
        ),
        (
            HEAD + '[[fault]]\nkind = "kill"\nat_s = 1\ntarget = ["leader"]',
            "f: fault[0].target: 'leader' must be node1 to node3",
        ),
        (
            HEAD + 'postgres = false\n[[fault]]\nkind = "postgres-stop"\nat_s = 1',
            "f: fault[0].kind: postgres-stop requires PostgreSQL",
        ),
        (
            HEAD + "[mix.weights]\nkill = 0",
            "f: mix.weights: every fault kind is excluded or has weight 0",
        ),
        (
            HEAD + "postgres = false\n[mix.weights]\npostgres-stop = 1",
            "f: mix.weights: every fault kind is excluded or has weight 0",
        ),
        (HEAD + "duration_s = inf\n[mix]", "f: duration_s: inf is not finite"),
        (HEAD + "quiet_s = inf", "f: quiet_s: inf is not finite"),
        (HEAD + "[mix]\ngap_s = inf", "f: mix.gap_s: inf is not finite"),
        (HEAD + "[mix.weights]\nkill = inf", "f: mix.weights.kill: inf is not finite"),
        (
            HEAD + '[[fault]]\nkind = "clock-step"\nat_s = 1\nstep_s = nan',
            "f: fault[0].step_s: nan is not finite",
        ),
        (HEAD + '[[workload]]\nkind = "bank"\nclients = 0', "f: workload[0].clients: expected int"),
    ],
)
def test_a_wrong_scenario_is_refused(text, expected):
    """The error names the file, the key and the problem."""
    with pytest.raises(ScenarioError) as refused:
        parse_scenario(text, source="f")

    assert str(refused.value).startswith(expected)


@pytest.mark.parametrize(
    ("text", "key", "hint"),
    [
        ('[[fault]]\nkind = "kil"', "fault[0].kind", "Did you mean kill?"),
        ('[[fault]]\ndirection = "up"', "fault[0].direction", "Use one of out, in"),
        ('[[workload]]\nkind = "payment"', "workload[0].kind", "Did you mean payments?"),
        ("[mix.weights]\npower_cut = 1", "mix.weights", "Did you mean power-cut?"),
        ('[mix]\nwithout = ["quake"]', "mix.without[0]", "Use one of kill, crash-loop, "),
    ],
)
def test_an_unknown_value_gets_the_nearest_or_all_valid_values(text, key, hint):
    with pytest.raises(ScenarioError) as refused:
        parse_scenario(HEAD + text, source="f")

    assert str(refused.value).startswith(f"f: {key}: unknown value '")
    assert hint in str(refused.value)


def test_scenario_overrides_are_validated():
    """The command line can override the duration, and an endless mix cannot be planned."""
    scenario = Scenario(name="a", story="b", mix=Mix())

    with pytest.raises(ValueError, match="duration_s: inf is not finite"):
        msgspec.structs.replace(scenario, duration_s=float("inf"))


def test_a_file_that_cannot_be_read_is_refused(tmp_path):
    with pytest.raises(ScenarioError, match=r"none\.toml: No such file or directory"):
        load_scenario(tmp_path / "none.toml")


def test_every_kind_is_described_and_carried_out():
    """Every kind is implemented, and each of its parameters is a key of scenario files."""
    keys = set(FaultSpec.__struct_fields__)

    assert set(FaultKind) == set(FAULT_DEFAULTS) == set(KINDS)
    assert {key for defaults in FAULT_DEFAULTS.values() for key in defaults.numbers} <= keys
    assert {defaults.target for defaults in FAULT_DEFAULTS.values()} <= GROUPS


def test_every_scenario_is_listed_with_its_story():
    shown = CliRunner().invoke(app, ["chaos", "scenarios"])
    listed = CliRunner().invoke(app, ["chaos", "scenarios", "--json"])
    assert (ExitCode.OK, ExitCode.OK) == (shown.exit_code, listed.exit_code)
    assert list(names()) == [one["name"] for one in json.loads(listed.stdout)]
    assert all(one["story"] and one["source"] for one in json.loads(listed.stdout))
    assert all(name in shown.stdout for name in names())


def test_unknown_scenario_starts_nothing(tmp_path):
    """The error suggests similar names, and no directory is created."""
    out = tmp_path / "out"
    wrong = CliRunner().invoke(app, ["chaos", "run", "cloudflare", "--out", str(out)])
    assert ExitCode.INPUT == wrong.exit_code
    assert "cloudflare-2020" in wrong.output
    assert not out.exists()


def test_the_docs_list_every_scenario():
    """The table in docs/reference/spec/scenarios.md has a row for each built-in scenario."""
    text = text_of("reference/spec/scenarios.md")
    assert [] == [name for name in names() if f"| `{name}` |" not in text]
