"""Draws SVG timelines: rows of bars and labels on a shared time axis, with tooltips."""

from collections.abc import Iterable, Sequence
from html import escape
from typing import Final

WIDTH: Final = 1200
LEFT: Final = 150
RIGHT: Final = 20
ROW: Final = 24
CHAR_WIDTH: Final = 6.4
"""Approximate width of a character, in pixels."""
MAX_TICKS: Final = 14
STEPS: Final = (0.001, 0.01, 0.1, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600)


class Rows:
    """A timeline that is built row by row, from the top."""

    def __init__(self, first: float, last: float) -> None:
        self.first, self.last = first, max(last, first + 0.001)
        self._elements: list[str] = []
        self._count = 0

    def at(self, instant: float) -> float:
        """Return the x coordinate of a point in time."""
        fraction = (instant - self.first) / (self.last - self.first)
        return LEFT + min(1.0, max(0.0, fraction)) * (WIDTH - LEFT - RIGHT)

    def row(self, name: str) -> None:
        """Start a new row."""
        self._count += 1
        self._elements.append(text(8, self._middle, name))

    def space(self, title: str = "") -> None:
        """Add a row that is empty except for an optional title."""
        self._count += 1
        if title:
            self._elements.append(text(8, self._middle, title, kind="title"))

    @property
    def _top(self) -> float:
        return self._count * ROW

    @property
    def _middle(self) -> float:
        return self._top + ROW * 0.68

    def bar(
        self,
        begin: float,
        end: float,
        color: str,
        tooltip: str,
        *,
        label: str = "",
        free_until: float | None = None,
        fill: float = 1,
    ) -> None:
        """Draw a bar in the current row.

        The label is drawn inside the bar if there is room. Otherwise, the label is drawn to the
        right of the bar, or omitted if it would extend past the time `free_until`.
        """
        left, right = self.at(begin), self.at(end)
        width = max(1.5, right - left)
        self._elements.append(
            f'<rect x="{left:.1f}" y="{self._top + 3:.0f}" width="{width:.1f}" height="{ROW - 6}" '
            f'rx="2" fill="{color}" fill-opacity="{fill:.2f}">'
            f"<title>{escape(tooltip)}</title></rect>"
        )
        label_width = len(label) * CHAR_WIDTH + 6
        if label and label_width < width:
            self._elements.append(text(left + 4, self._middle, label, kind="label"))
        elif label and free_until is not None and right + label_width < self.at(free_until):
            self._elements.append(text(right + 3, self._middle, label))

    def annotate(self, instant: float, content: str) -> None:
        """Draw text in the current row, starting at a point in time."""
        self._elements.append(text(self.at(instant) + 6, self._middle, content))

    def columns(self, counts: Sequence[int], color: str, unit: str) -> None:
        """Draw one cell per item of `counts` in the current row.

        Each cell covers an equal time interval, and higher counts are darker.
        """
        width, maximum = (self.last - self.first) / len(counts), max([*counts, 1])
        for index, count in enumerate(counts):
            if count:
                begin = self.first + index * width
                tooltip = f"{begin:.1f} to {begin + width:.1f} s: {count} {unit}"
                self.bar(begin, begin + width, color, tooltip, fill=0.15 + 0.85 * count / maximum)

    def svg(self) -> str:
        """Return the timeline as SVG, with the time axis at the top."""
        step = next((s for s in STEPS if (self.last - self.first) / s <= MAX_TICKS), STEPS[-1])
        height, axis = (self._count + 1) * ROW, []
        instant = -(-self.first // step) * step
        while instant <= self.last:
            x = self.at(instant)
            axis.append(f'<path d="M{x:.1f} {ROW - 4}V{height}" stroke="#e4e4e4"/>')
            axis.append(text(x, ROW * 0.6, f"{instant:g} s", kind="tick"))
            instant = round(instant + step, 6)
        body = "".join([*axis, *self._elements])
        return f'<svg viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}">{body}</svg>'


def text(x: float, y: float, content: str, *, kind: str = "row") -> str:
    """Return an SVG text element."""
    return f'<text class="{kind}" x="{x:.1f}" y="{y:.1f}">{escape(content)}</text>'


def legend(entries: Iterable[tuple[str, str]]) -> str:
    """Return an HTML legend for (name, color) pairs."""
    spans = (f'<span><i style="background:{color}"></i>{escape(n)}</span>' for n, color in entries)
    return f'<p class="legend">{"".join(spans)}</p>'


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return an HTML table with escaped cells."""
    lines = ["<tr>" + "".join(f"<th>{escape(cell)}</th>" for cell in head) + "</tr>"]
    lines += ["<tr>" + "".join(f"<td>{escape(c)}</td>" for c in row) + "</tr>" for row in rows]
    return f"<table>{''.join(lines)}</table>"
