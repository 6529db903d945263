"""Renders the report of a run as one self-contained HTML file without scripts.

All text from the history is escaped, because the history file is untrusted.
"""

from collections.abc import Iterable, Iterator, Sequence
from html import escape
from typing import Final

from bitnexus.cluster.chaos.checks.case import rule_title
from bitnexus.cluster.chaos.checks.judge import RuleVerdict, Verdict
from bitnexus.cluster.chaos.checks.service import heals_of
from bitnexus.cluster.chaos.reports.timeline import PERCENTILES, Figures, draw_timeline, percentiles
from bitnexus.cluster.chaos.reports.words import excerpt_lines, facts_of, fault_rows, length, spread

STYLE: Final = """
:root{color-scheme:light dark}
body{max-width:1160px;margin:2em auto;padding:0 1em;font:15px/1.5 system-ui,sans-serif}
h1{font-size:24px;padding:14px 18px;border-left:7px solid;border-radius:8px}
h2{font-size:18px;margin-top:2em}
.passed{border-color:#1a7f4b;background:#1a7f4b22}.failed{border-color:#c02f2f;background:#c02f2f22}
.incomplete{border-color:#b26a00;background:#b26a0022}
table{border-collapse:collapse;width:100%;font-variant-numeric:tabular-nums}
th,td{text-align:left;padding:4px 10px;border-bottom:1px solid #8884;overflow-wrap:anywhere}
svg{border-radius:8px}pre{background:#8882;padding:10px;white-space:pre-wrap;overflow-wrap:anywhere}
"""


def write_report(verdict: Verdict, figures: Figures) -> str:
    header = verdict.header
    look, mark = ("passed", "✓") if verdict.is_complete else ("incomplete", "!")
    if not verdict.is_sound:
        look, mark = "failed", "✗"
    machine = {**header.machine, **header.versions, "cluster": header.cluster_id}
    parts = [
        f'<h1 class="{look}">{mark} {escape(verdict.sentence)}</h1>',
        f"<p>{escape(header.story)}</p>",
        *(f"<p>Note: {escape(note)}.</p>" for note in verdict.notes),
        _table("", (), facts_of(verdict)),
        *map(_excerpt, verdict.broken),
        "<h2>Timeline</h2>",
        draw_timeline(figures, header.nodes),
        _table(
            "Latency of successful operations",
            ("operation", "condition", "count", *(f"{100 * share:g} %" for share in PERCENTILES)),
            _latencies(figures),
        ),
        _table("Faults", ("kind", "count", "effect", "time to the next commit"), _faults(verdict)),
        _table("Rules", ("rule", "checked", "violations", ""), map(_rule, verdict.rules)),
        _table("Resource growth", ("node", "metric", "period", "growth"), _growth(verdict)),
        _table("Machine and versions", (), machine.items()),
        f"<h2>Repeat this run</h2><pre>{escape(header.command)}</pre>",
        "<p>To check the recorded history again:</p><pre>bitnexus chaos check HISTORY</pre>",
    ]
    head = (
        '<!DOCTYPE html>\n<html lang="en"><head><meta charset="utf-8"/>'
        f"<title>{escape(header.scenario)}: {escape(look)}</title><style>{STYLE}</style></head>"
    )
    return "\n".join([f"{head}<body>", *parts, "</body></html>\n"])


def _excerpt(rule: RuleVerdict) -> str:
    assert rule.excerpt is not None, "a violated rule must have an excerpt"
    lines = escape("\n".join(excerpt_lines(rule.excerpt)))
    title = escape(rule_title(rule.rule))
    return f"<h2>Violated: {title} ({rule.breaches:,})</h2><pre>{lines}</pre>"


def _latencies(figures: Figures) -> Iterator[Sequence[str]]:
    for kind in sorted({*figures.calm, *figures.troubled}):
        for when, values in (("no fault", figures.calm), ("under faults", figures.troubled)):
            if kind in values:
                yield kind, when, f"{len(values[kind]):,}", *map(length, percentiles(values[kind]))


def _faults(verdict: Verdict) -> Iterator[Sequence[str]]:
    for kind, times, effect in fault_rows(verdict):
        recoveries = [one for one in verdict.availability.recoveries if one.kind == kind]
        yield kind, times, effect, spread(heals_of(recoveries))


def _rule(rule: RuleVerdict) -> Sequence[str]:
    state = "✗ failed" if rule.breaches else "✓ passed" if rule.looked_at else "not exercised"
    return rule_title(rule.rule), f"{rule.looked_at:,}", f"{rule.breaches:,}", state


def _growth(verdict: Verdict) -> Iterator[Sequence[str]]:
    """Yield the steepest trend of each node and metric. A run can have hundreds of trends."""
    trends = sorted(verdict.trends, key=lambda each: each.growth)
    for (node, what), trend in sorted({(one.node, one.what): one for one in trends}.items()):
        grown = f"{trend.growth:+,.0f} ± {trend.uncertainty:,.0f}"
        yield node, what, length(trend.end_us - trend.start_us), grown


def _table(title: str, names: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    heads = "".join(f"<th>{escape(name)}</th>" for name in names)
    lines = "\n".join(
        f"<tr>{''.join(f'<td>{escape(cell)}</td>' for cell in row)}</tr>" for row in rows
    )
    heading = f"<h2>{title}</h2>" if title else ""
    return f"{heading}<table><tr>{heads}</tr>{lines}</table>" if lines else ""
