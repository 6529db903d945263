"""The authors that `journal --audit-log` derives from audit lines."""

from contextlib import closing

import pytest

from bitnexus.cluster.bookkeeping.reports.authors import Authors

ID = "019b7a5c-0000-7000-8000-000000000001"


def tags_of(events, prefix="Dec 31 12:00:00 host bitnexus[7]: "):
    lines = [
        f"{prefix}timestamp={time} level=info logger=audit event=write_{event} client={client} "
        f"operation=transfer id={ID} request_id=1 {' '.join(index)}\n"
        for time, (client, event, *index) in enumerate(map(str.split, events.split(",")))
    ]
    with closing(Authors()) as authors:
        authors.add(lines)
        authors.add(lines[:1])  # an overlapping file
        return ", ".join(map(" ".join, authors.tags(ID, 7)))


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ("ada asked, ada made index=7, bob asked, bob replayed index=7", "author ada"),
        ("ada asked, ada unknown, ada asked, ada made index=7", "author ada"),
        ("bob asked, bob refused", ""),
        ("bob asked, bob made index=6", ""),  # in a history that a recovery has discarded
        ("ada asked", "possible-author ada"),
        ("ada asked, ada unknown, ada asked, ada replayed index=7", "possible-author ada"),
        ("ada made index=7, bob made index=7", "possible-author ada, possible-author bob"),
        ("ada asked, bob asked, bob made index=7", "possible-author ada, possible-author bob"),
    ],
)
def test_only_the_sender_of_the_recorded_request_is_the_author(events, expected):
    assert expected == tags_of(events)


def test_text_in_another_log_line_names_no_author():
    assert "" == tags_of("ada made index=7", prefix='timestamp=0 level=error logger=http error="')
