"""Checks docs/http.md against the route table."""

import re
from pathlib import Path

import pytest

from bitnexus.node.api.routes import ROUTES

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "http.md").read_text(encoding="utf-8")
CALLS = re.findall(r"(?m)^\| (`(?:GET|POST|PATCH|DELETE) [^|]*) \|", PAGE)
"""The first column has a method and a path, optionally followed by other path endings."""


@pytest.mark.parametrize(
    "route", [one for one in ROUTES if one.path != "/web/{name}"], ids=lambda one: one.operation_id
)
def test_every_call_is_described(route):
    rows = [row for row in CALLS if row.startswith(f"`{route.method} ")]
    paths = [path for row in rows for path in re.findall(r"`(?:[A-Z]+ )?(/[^`?]*)", row)]
    assert any(route.path.endswith(path) for path in paths)


def test_nothing_else_is_described():
    paths = {path for row in CALLS for path in re.findall(r"`[A-Z]+ (/[^`?]*)", row)}
    assert set() == paths - {route.path for route in ROUTES}
