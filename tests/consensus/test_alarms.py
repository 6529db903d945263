"""The code and the metric label of an alarm from another node."""

import pytest

from bitnexus.consensus.alarms import Alarm, AlarmCode


@pytest.mark.parametrize(
    ("text", "code", "label"),
    [
        ("CLOCKSTEP: 9 s", AlarmCode.CLOCKSTEP, "CLOCKSTEP"),
        ("NOSPACE: full", AlarmCode.NOSPACE, "NOSPACE"),
        ("NOSPACE for the index: full", AlarmCode.INDEX_NOSPACE, "OTHER"),  # it must not page
        ("UNKNOWN: not CORRUPT", AlarmCode.OTHER, "OTHER"),
    ],
)
def test_parsing_finds_the_longest_code_and_keeps_the_text(text, code, label):
    alarm = Alarm.parse(text)
    assert {Alarm(text, code)} == {alarm}
    assert (text, label) == (str(alarm), alarm.code.metric_label)
