"""The history file: its documented format, line-by-line reading, and invalid files."""

from typing import get_args

import msgspec
import pytest

from bitnexus.cluster.chaos.history import (
    FORMAT,
    AnyLine,
    End,
    Header,
    HistoryError,
    HistoryReader,
    HistoryWriter,
    Limits,
    Observation,
    Outcome,
    Read,
    Row,
    Write,
    digest,
)
from tests.house_rules import ROOT

PAGE = ROOT / "docs" / "reference" / "spec" / "chaos-history.md"
HEADER = Header(format=FORMAT, scenario="s", seed=1, started="then", nodes=("a",))
WRITE = Write(
    client=1, node="a", start_us=5, outcome=Outcome.UNKNOWN, user="u", id="i", content="c"
)
READ = Read(
    client=1,
    node="a",
    start_us=5,
    end_us=9,
    outcome=Outcome.OK,
    user="u",
    limit=3,
    rows=(Row(1, 0, "i", "c"),),
)
HEADER_TEXT = (
    '{"type":"header","format":"bitnexus-history/1","scenario":"s","seed":1,"started":"then",'
    '"nodes":["a"]}\n'
)
WRITE_TEXT = (
    '{"type":"write","client":1,"node":"a","start_us":5,"outcome":"unknown","user":"u","id":"i",'
    '"content":"c"}\n'
)


def test_the_lines_are_as_documented(tmp_path):
    """Each line is a JSON object that starts with `type` and omits default values."""
    path = tmp_path / "history"
    with HistoryWriter(path, HEADER) as writer:
        writer.append(WRITE)
        writer.append(READ)
        writer.append(End(at_us=9, operations=writer.operations))

    assert (
        HEADER_TEXT
        + WRITE_TEXT
        + '{"type":"read","client":1,"node":"a","start_us":5,"end_us":9,"outcome":"ok",'
        '"user":"u","limit":3,"rows":[[1,0,"i","c"]]}\n'
        '{"type":"end","at_us":9,"operations":2}\n'
    ) == path.read_text()


def test_history_round_trips(tmp_path):
    path = tmp_path / "history"
    lines = [WRITE, READ, Observation(node="a", at_us=3)]
    with HistoryWriter(path, HEADER) as writer:
        for line in lines:
            writer.append(line)
    reader = HistoryReader(path)

    assert [HEADER, *lines] == list(reader)
    assert [HEADER, *lines] == list(reader)
    assert (4, False) == (reader.line, reader.is_torn)


def test_flushed_lines_survive_a_killed_writer(tmp_path):
    path = tmp_path / "history"
    writer = HistoryWriter(path, HEADER)
    writer.append(WRITE)
    assert [HEADER] == list(HistoryReader(path))
    writer.flush()
    assert [HEADER, WRITE] == list(HistoryReader(path))
    writer.close()
    writer.close()


def test_existing_file_is_not_overwritten(tmp_path):
    path = tmp_path / "history"
    path.write_text("kept")
    with pytest.raises(HistoryError, match=r"cannot write .*history: File exists"):
        HistoryWriter(path, HEADER)
    assert "kept" == path.read_text()


@pytest.mark.parametrize("torn", ['{"type":"wri', WRITE_TEXT.rstrip()])
def test_a_torn_last_line_is_left_out(tmp_path, torn):
    """A last line without a newline is skipped and reported, even if it is valid JSON."""
    path = tmp_path / "history"
    path.write_text(HEADER_TEXT + WRITE_TEXT + torn)
    reader = HistoryReader(path)

    assert [HEADER, WRITE] == list(reader)
    assert (2, True) == (reader.line, reader.is_torn)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "has no complete line"),
        ("{", "has no complete line"),
        (WRITE_TEXT, "line 1: the header must be the first line and must appear only once"),
        (HEADER_TEXT * 2, "line 2: the header must be the first line and must appear only once"),
        (HEADER_TEXT + "{\n", "line 2: Input data was truncated"),
        (HEADER_TEXT + WRITE_TEXT + "\n", "line 3: Input data was truncated"),
        (HEADER_TEXT + '{"type":"other"}\n', "line 2: Invalid value 'other' - at `\\$.type`"),
        (HEADER_TEXT.replace("/1", "/2"), "line 1: Invalid enum value 'bitnexus-history/2'"),
        (
            HEADER_TEXT + WRITE_TEXT.replace('"id"', '"ID"'),
            "line 2: .*(missing required field `id`|unknown field `ID`)",
        ),
        (HEADER_TEXT + WRITE_TEXT.replace(":5", ':"5"'), "line 2: .*start_us"),
    ],
)
def test_invalid_line_is_reported_by_number(tmp_path, text, error):
    path = tmp_path / "history"
    path.write_text(text)
    with pytest.raises(HistoryError, match=error):
        list(HistoryReader(path))


def test_undecodable_bytes_are_refused(tmp_path):
    path = tmp_path / "history"
    path.write_bytes(HEADER_TEXT.encode() + b'{"type":"\xff"}\n')
    with pytest.raises(HistoryError, match="line 2"):
        list(HistoryReader(path))


def test_error_names_a_missing_file(tmp_path):
    with pytest.raises(HistoryError, match="No such file"):
        list(HistoryReader(tmp_path / "none"))


def test_every_field_is_documented():
    text = PAGE.read_text()
    kinds = [*get_args(AnyLine), Limits]
    missing = [
        f"{kind.__name__}.{field.encode_name}"
        for kind in kinds
        for field in msgspec.structs.fields(kind)
        if f"`{field.encode_name}`" not in text
    ]
    tags = [str(kind.__struct_config__.tag) for kind in get_args(AnyLine)]

    assert [] == missing
    assert [] == [tag for tag in tags if f"`{tag}`" not in text]


def test_a_digest_is_of_the_canonical_bytes():
    """The value is pinned so that histories stay comparable."""
    assert "2cf24dba5fb0a30e26e83b2ac5b9e29e" == digest(b"hello")
