"""Patterns that select accounts by the segments of their names, such as `*:wallet`."""

from dataclasses import dataclass
from itertools import takewhile
from typing import Final, Self

_SEPARATOR: Final = ":"
_ONE: Final = "*"
_CHILDREN: Final = "**"


@dataclass(frozen=True, slots=True)
class AccountPattern:
    """`*` matches one segment, and a final `:**` matches an account and all of its children."""

    segments: tuple[str, ...] = ()
    has_children: bool = True

    @classmethod
    def parse(cls, text: str | None) -> Self:
        """Parse a pattern. None matches every account. Raises ValueError."""
        if text is None:
            return cls()
        if not text:
            raise ValueError("must not be empty. Omit it to select all accounts")
        segments = text.split(_SEPARATOR)
        if has_children := segments[-1] == _CHILDREN:
            segments.pop()
        for segment in segments:
            if _ONE in segment and segment != _ONE:
                raise ValueError(
                    f"has the segment {segment!r:.80}, but `*` must be a whole segment and `**` "
                    "the last segment, as in `*:wallet` or `ada:**`"
                )
        return cls(tuple(segments), has_children)

    @property
    def prefix(self) -> str:
        """A text with which every matching name starts."""
        fixed = list(takewhile(_ONE.__ne__, self.segments))
        return _SEPARATOR.join(fixed if len(fixed) == len(self.segments) else [*fixed, ""])

    def narrow(self, prefix: str) -> str:
        """Return a prefix that selects the same matching names as `prefix`, and fewer others."""
        return self.prefix if self.prefix.startswith(prefix) else prefix

    def matches(self, name: str) -> bool:
        """Return whether the pattern selects an account."""
        parts = name.split(_SEPARATOR)
        if self.has_children:
            del parts[len(self.segments) :]
        return len(parts) == len(self.segments) and all(
            wanted in {_ONE, part} for wanted, part in zip(self.segments, parts, strict=True)
        )
