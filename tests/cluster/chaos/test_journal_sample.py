"""The proofs at the end of a run are requested only for records that have a plain proof."""

from types import SimpleNamespace

from bitnexus.cluster.chaos.history import Outcome, Write
from bitnexus.cluster.chaos.journal import Journal


def test_operations_and_possibly_signed_records_are_not_sampled():
    journal = Journal(SimpleNamespace(append=lambda _line: None))
    attempt = {"client": 1, "node": "node1", "start_us": 0, "end_us": 1, "content": ""}
    for fields in (
        {"id": "plain", "user": "ada"},
        {"id": "conditional", "user": "ada", "verdict": "accepted"},
        {"id": "signed", "user": ""},
    ):
        journal.add(Write(**attempt, **fields, outcome=Outcome.OK))
    assert journal.acknowledged == ["plain"]
