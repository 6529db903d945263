"""Draws self-contained SVG charts for chaos reports and benchmark results.

A chart is a vertical stack of line panels and bar lanes that share one horizontal axis.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from typing import Final, NamedTuple, Self

WIDTH: Final = 1120
_PANEL: Final = 160
_LANE: Final = 20
_HEADING: Final = 30
_STEPS: Final = (1, 2, 5)
_FINE_DECADES: Final = 2
"""A logarithmic axis that spans more decades has ticks only at powers of ten."""
_LOOKS: Final = {
    "series0 ok leader better": "#1f5fa8",
    "series1 unknown dead worse longest": "#c0392b",
    "series2 median": "#2b7a4b",
    "series3 conflict": "#7a4b9a",
    "refused fault other": "#d98b2b",
    "follower": "#a9c6e4",
    "silent": "#b8bec8",
}
_STYLE: Final = (
    "svg{background:#fff;font:12px system-ui,sans-serif}svg text{fill:#222}line{stroke:#ddd}"
    "path{fill:none;stroke-width:2}.shade{fill-opacity:.12;pointer-events:none}"
) + "".join(
    f".{look}{{fill:{colour}}}path.{look}{{fill:none;stroke:{colour}}}"
    for looks, colour in _LOOKS.items()
    for look in looks.split()
)


@dataclass(frozen=True, slots=True)
class Axis:
    """Maps values to the coordinates from `start` to `end`, with ticks at round numbers."""

    ticks: tuple[float, ...]
    start: float
    end: float
    is_log: bool = True

    @classmethod
    def through(cls, values: Sequence[float], *, start: float, end: float) -> Self:
        """Return a logarithmic axis that covers `values`, which must be positive."""
        first = math.floor(math.log10(min(values)))
        last = math.ceil(math.log10(max(values)))
        steps = _STEPS if last - first <= _FINE_DECADES else (1,)
        marks = [step * 10.0**power for power in range(first, last + 1) for step in steps]
        low = max(mark for mark in marks if mark <= min(values))
        high = min((mark for mark in marks if mark >= max(values)), default=marks[-1])
        high = high if high > low else marks[marks.index(low) + 1]
        return cls(tuple(mark for mark in marks if low <= mark <= high), start, end)

    @classmethod
    def from_zero(cls, most: float, *, start: float, end: float, count: int = 4) -> Self:
        """Return a linear axis with about `count` steps of 1, 2 or 5 times a power of ten."""
        power = 10.0 ** math.floor(math.log10(most / count))
        step = next(each * power for each in (*_STEPS, 10) if each * power * count >= most)
        ticks = tuple(number * step for number in range(math.ceil(most / step) + 1))
        return cls(ticks, start, end, is_log=False)

    def place(self, value: float) -> float:
        low, high = self.ticks[0], self.ticks[-1]
        if self.is_log:
            value, low, high = math.log10(value), math.log10(low), math.log10(high)
        return self.start + (self.end - self.start) * (value - low) / (high - low)


class Bar(NamedTuple):
    """A horizontal bar. `look` is its CSS class and `title` is its tooltip."""

    start: float
    end: float
    look: str
    title: str = ""


class Chart:
    """An SVG chart. Each method adds an element below the previous elements."""

    def __init__(self, axis: Axis) -> None:
        self.axis = axis
        self._top = 30.0
        self._parts: list[str] = []

    def heading(self, text: str, legend: Mapping[str, str] | None = None) -> None:
        """Add a heading. `legend` maps CSS classes to their labels."""
        self._top += _HEADING
        self._text(self.axis.start, text)
        x = self.axis.end
        for look, meaning in reversed([*(legend or {}).items()]):
            x -= 7 * len(meaning) + 22
            self._box(x, self._top - 17, 11, 10, look)
            self._text(x + 15, meaning)

    def lane(self, label: str, bars: Iterable[Bar], note: str = "") -> None:
        """Add a row of bars, with `note` after the last bar."""
        self._top += _LANE
        self._text(self.axis.start - 8, label, "end")
        end = self.axis.start
        for bar in bars:
            x, end = sorted((self.axis.place(bar.start), self.axis.place(bar.end)))
            self._box(x, self._top - _LANE + 1, end - x, _LANE - 4, bar.look, bar.title)
        if note:
            self._text(end + 6, note)

    def lines(
        self,
        lines: Mapping[str, Sequence[tuple[float, float]]],
        words: Callable[[float], str],
        *,
        is_log: bool = True,
        is_joined: bool = True,
    ) -> None:
        """Add a panel with one series per CSS class. `words` formats the vertical axis labels."""
        values = [y for points in lines.values() for _, y in points]
        if not values:
            self.lane("", (), "no data")
            return
        top, self._top = self._top, self._top + _PANEL
        axis = (
            Axis.through(values, start=self._top, end=top)
            if is_log
            else Axis.from_zero(max(*values, 1), start=self._top, end=top)
        )
        for tick in axis.ticks:
            y = axis.place(tick)
            self._line(self.axis.start, y, self.axis.end, y)
            self._text(self.axis.start - 8, words(tick), "end", y + 4)
        for look, points in lines.items():
            places = [f"{self.axis.place(x):.1f},{axis.place(y):.1f}" for x, y in points]
            if places and is_joined:
                self._parts.append(f'<path class="{look}" d="M{" L".join(places)}"/>')
            for place in places:
                left, down = place.split(",")
                self._parts.append(f'<circle class="{look}" cx="{left}" cy="{down}" r="1.6"/>')

    def ticks(self, words: Callable[[float], str]) -> None:
        """Add the labels of the horizontal axis, with grid lines across the chart so far."""
        for tick in self.axis.ticks:
            x = self.axis.place(tick)
            self._line(x, 40, x, self._top)
            self._text(x, words(tick), "middle", self._top + 16)
        self._top += 16

    def shade(self, bars: Iterable[Bar]) -> None:
        """Shade these intervals across the chart so far."""
        for bar in bars:
            x, end = self.axis.place(bar.start), self.axis.place(bar.end)
            self._box(x, 40, end - x, self._top - 40, f"{bar.look} shade")

    def svg(self, title: str, *, is_file: bool = False) -> str:
        """Return the SVG with `title` as its accessible name. `is_file` adds the XML namespace."""
        space = 'xmlns="http://www.w3.org/2000/svg" ' if is_file else ""
        size = f'viewBox="0 0 {WIDTH} {self._top + 14:.0f}"'
        head = f'<svg {space}{size} role="img" aria-label="{escape(title)}">'
        shown = f'<text x="12" y="24">{escape(title)}</text>'
        return "\n".join([head, f"<style>{_STYLE}</style>", shown, *self._parts, "</svg>\n"])

    def _text(self, x: float, text: str, anchor: str = "start", y: float | None = None) -> None:
        place = f'x="{x:.1f}" y="{self._top - 7 if y is None else y:.1f}" text-anchor="{anchor}"'
        self._parts.append(f"<text {place}>{escape(text)}</text>")

    def _line(self, x1: float, y1: float, x2: float, y2: float) -> None:
        self._parts.append(f'<line x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}"/>')

    def _box(
        self, x: float, y: float, width: float, height: float, look: str, title: str = ""
    ) -> None:
        place = f'x="{x:.1f}" y="{y:.1f}" width="{max(width, 1):.1f}" height="{height:.1f}"'
        inside = f"<title>{escape(title)}</title>" if title else ""
        self._parts.append(f'<rect class="{look}" {place}>{inside}</rect>')
