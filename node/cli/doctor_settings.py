"""Compares the backup, PostgreSQL and witness settings of a cluster's members."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bitnexus.node.api.shapes import MemberState

_TOPICS: Final = {
    "backup": ("backup_repository", "backup_interval_s"),
    "PostgreSQL": ("postgres_dsn",),
    "witness": ("witnesses", "witness_interval_s", "witness_key_file"),
}


def differences(members: Sequence[MemberState]) -> Iterator[tuple[str, str, str]]:
    """Yield each topic whose settings differ, with its first differing key and that key's values.

    Members that report no settings are ignored.
    """
    reported = {one.name: one.settings for one in members if one.settings is not None}
    for topic, keys in _TOPICS.items():
        for key in keys:
            names: dict[str, list[str]] = {}
            for name, settings in reported.items():
                value = json.dumps(settings[key]) if key in settings else "not set"
                names.setdefault(value, []).append(name)
            if len(names) > 1:
                values = (f"{value} on {', '.join(on)}" for value, on in names.items())
                yield topic, key, " but ".join(values)
                break
