"""Keeps the searches for planted defects short."""

import pytest


@pytest.fixture(autouse=True)
def without_audits(monkeypatch):
    """Skips the audits after each run of a search. `test_audits.py` tests them."""
    monkeypatch.setattr("bitnexus.cluster.simulation.world.audit", lambda *_: None)
