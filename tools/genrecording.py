"""Record a program in a terminal as a picture that moves: docs/images/failover.svg, for the README.

Every letter in it comes from a real run; only the wait for the first row is shortened. A viewer
that does not animate, or is asked not to, shows the last screen.
"""

import os
import pty
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from fcntl import ioctl
from html import escape
from pathlib import Path

import pyte

ROOT = Path(__file__).parent.parent
PICTURE = ROOT / "docs/images/failover.svg"
COMMAND = "python -m examples.failover"
COLUMNS, LINES = 48, 10
"""So few that the letters can be read on a phone."""
START_SECONDS = 0.5
END_SECONDS = 5.0
"""How long the last screen stands before the first one comes again."""

STYLE = """
rect { fill: #f6f8fa; stroke: #d0d7de }
text { fill: #1f2328; font: 15px ui-monospace, Menlo, Consolas, monospace; white-space: pre }
@media (prefers-color-scheme: dark) {
  rect { fill: #161b22; stroke: #30363d }
  text { fill: #e6edf3 }
}
"""


def screens() -> Iterator[tuple[float, list[str]]]:
    """What a terminal shows while a shell runs the command, and when it does."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    own, other = pty.openpty()
    ioctl(other, termios.TIOCSWINSZ, struct.pack("HHHH", LINES, COLUMNS, 0, 0))
    shell = subprocess.Popen(  # with -x it prints the command first, after PS4
        ["sh", "-xc", COMMAND], stdin=other, stdout=other, stderr=other, cwd=ROOT,
        env=os.environ | {"PS4": "$ ", "PATH": path},
    )  # fmt: skip
    os.close(other)
    screen = pyte.Screen(COLUMNS, LINES)
    stream = pyte.ByteStream(screen)
    try:
        while said := os.read(own, 65_536):
            stream.feed(said)
            yield time.monotonic(), [line.rstrip() for line in screen.display]
    except OSError:  # Linux says so when the last program has closed the terminal.
        pass
    if shell.wait():
        raise SystemExit("\n".join(screen.display))


def lines(shown: list[tuple[float, list[str]]]) -> Iterator[tuple[int, str, float, float]]:
    """Each text that a line of the screen had: the line, the text, from when to when."""
    (typed_at, _), (first_at, _) = shown[:2]
    cut = max(0.0, first_at - typed_at - START_SECONDS)
    times = [0.0, *(at - typed_at - cut for at, _ in shown[1:])]
    times.append(times[-1] + END_SECONDS)
    for row in range(LINES):
        since, text = 0.0, ""
        for (_, screen), at in zip([*shown, (0.0, [""] * LINES)], times, strict=True):
            if screen[row] != text:
                if text:
                    yield row, text, since, at
                since, text = at, screen[row]


def picture(shown: list[tuple[float, list[str]]]) -> str:
    """The recording as an SVG that needs nothing else."""
    texts = list(lines(shown))
    total = max(until for *_, until in texts)
    rules, drawn = [], []
    for number, (row, text, since, until) in enumerate(texts):
        start, end = (f"{at / total:.2%}" for at in (since, until))
        hidden = "" if until == total else " class='past'"
        gone = "" if until == total else f"{end}{{opacity:0}}"
        rules.append(f"@keyframes t{number}{{0%{{opacity:0}}{start}{{opacity:1}}{gone}}}")
        drawn.append(
            f"<text x='16' y='{row * 21 + 29}'{hidden} style='animation-name:t{number}'>"
            f"{escape(text)}</text>"
        )
    width, height = COLUMNS * 9 + 36, LINES * 21 + 24
    motion = (
        f"text {{ animation: {total:.2f}s step-end infinite }}\n.past {{ opacity: 0 }}\n"
        "@media (prefers-reduced-motion: reduce) { text { animation: none } }\n"
    )
    return "\n".join(
        [
            f"<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' "
            f"width='{width}' height='{height}'>",
            f"<title>{escape(' / '.join(text for text in shown[-1][1] if text))}</title>",
            f"<style>{STYLE}{motion}{''.join(rules)}</style>",
            f"<rect x='.5' y='.5' width='{width - 1}' height='{height - 1}' rx='8'/>",
            *drawn,
            "</svg>\n",
        ]
    )


if __name__ == "__main__":
    PICTURE.write_text(picture(list(screens())), encoding="utf-8")
