"""The memory benchmark, at small sizes."""

import pytest

from tools.bench import memory

pytestmark = pytest.mark.thorough


def test_careless_client_adds_too_little_memory_for_a_collection(monkeypatch, capsys):
    monkeypatch.setattr(memory, "MAX_GROWTH_MIB", 50)
    assert 0 == memory.main(["growth", "--requests", "100"])
    assert 3 == capsys.readouterr().out.count(" MiB\n")


def test_node_logs_its_collections_and_a_long_pause_fails(monkeypatch, capsys):
    monkeypatch.setattr(memory, "MAX_PAUSE_MS", 0)
    assert 1 == memory.main(["pauses", "--accounts", "2000"])
    assert "collections with 2,000 accounts" in capsys.readouterr().out
