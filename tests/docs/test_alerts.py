"""Evaluates docs/alerts.yml with promtool for a Prometheus that scrapes several ledgers."""

import json
import subprocess

import pytest

from tests.house_rules import ROOT
from tests.programs import require_program

HEALTHY_MINUTES = 5
MINUTES = 50
STATES = {
    "healthy": ({}, set()),
    "leaderless": ({"bitnexus_is_leader": [0, 0, 0]}, {"WithoutLeader"}),
    "behind": ({"bitnexus_applied_index": [9000, 9000, 10]}, {"NodeBehind"}),
    "recovered": ({"bitnexus_voters": [1, 1, 1]}, {"WithoutRedundancy"}),
    "silent": (None, {"NodeDown", "AllNodesDown"}),
    "gone": (None, {"TargetsMissing"}),
}
"""The changed metrics of three pods, and the alerts that must fire."""
PRODUCTION = 'namespace="pay",ledger="pay/a"'


def ledger(labels, state="healthy", *, name="a", index=9000):
    """Return the series of three pods. The state begins after a few healthy minutes."""
    healthy = {"up": [1] * 3, "bitnexus_is_leader": [1, 0, 0], "bitnexus_voters": [3] * 3}
    healthy |= {f"bitnexus_{one}_index": [index] * 3 for one in ("commit", "applied")}
    healthy |= {"bitnexus_forced_recoveries": [1] * 3, "bitnexus_build_info": [1] * 3}
    later = {"silent": {"up": [0] * 3}, "gone": {}}.get(state, healthy | (STATES[state][0] or {}))
    series = []
    for metric, values in healthy.items():
        version = f',version="{name}"' * (metric == "bitnexus_build_info")
        for pod, value in enumerate(values):
            rest = f"{later[metric][pod]}x{MINUTES}" if metric in later else "stale"
            selector = f'{metric}{{job="bitnexus",instance="{name}-{pod}"{version},{labels}}}'
            series.append({"series": selector, "values": f"{value}x{HEALTHY_MINUTES} {rest}"})
    return series


def case(series, names, *, selector='alertstate="firing"'):
    samples = [{"labels": f'{{alertname="Ledger{name}"}}', "value": 1} for name in sorted(names)]
    query = f"group by (alertname) (ALERTS{{{selector}}})"
    check = {"expr": query, "eval_time": f"{MINUTES}m", "exp_samples": samples}
    return {"interval": "1m", "input_series": series, "promql_expr_test": [check]}


@pytest.fixture
def evaluate(tmp_path):
    def run(*cases):
        file = tmp_path / "tests.yml"
        file.write_text(json.dumps({"rule_files": [f"{ROOT}/docs/alerts.yml"], "tests": cases}))
        subprocess.run([require_program("promtool"), "test", "rules", file], check=True)

    return run


@pytest.mark.parametrize(
    ("production", "staging"),
    [
        ("", None),
        (PRODUCTION, 'namespace="pay",ledger="pay/b"'),
        ('namespace="pay"', 'namespace="staging"'),
    ],
    ids=["alone", "one namespace", "chart of 0.8"],
)
def test_healthy_ledger_neither_hides_nor_causes_an_alert(evaluate, production, staging):
    other = ledger(staging, name="b", index=50) if staging else []
    # A pending alert counts too, because LedgerVersionsDiffer fires only after a day.
    cases = [case(ledger(production) + other, (), selector="")]
    cases += [case(ledger(production, state) + other, one[1]) for state, one in STATES.items()]
    evaluate(*cases)


def test_prometheus_without_any_target_fires(evaluate):
    evaluate(case([], {"TargetsMissing"}))


def test_upgrade_that_adds_the_label_is_no_outage_even_while_a_pod_has_no_address(evaluate):
    after = [
        one | {"values": f"_x{HEALTHY_MINUTES + 1} {one['values']}"}
        for one in ledger(PRODUCTION)
        if "a-2" not in one["series"]
    ]
    evaluate(case(ledger('namespace="pay"', "gone") + after, ()))
