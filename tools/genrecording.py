"""Record the failover example as an animated SVG for the README.

The recording shows the output of a real run, with only the startup delay shortened. Viewers that
don't support animation, or that prefer reduced motion, show the final screen.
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
OUTPUT = ROOT / "docs/images/failover.svg"
COMMAND = "python -m examples.failover"
COLUMNS, LINES = 56, 9
"""The terminal size, which just fits the output, so that the text is legible on a phone."""
START_SECONDS = 0.5
END_SECONDS = 5.0
"""The time for which the final screen is shown before the animation restarts."""

STYLE = """
rect { fill: #f6f8fa; stroke: #d0d7de }
text { fill: #1f2328; font: 15px ui-monospace, Menlo, Consolas, monospace; white-space: pre }
@media (prefers-color-scheme: dark) {
  rect { fill: #161b22; stroke: #30363d }
  text { fill: #e6edf3 }
}
"""


def screens() -> Iterator[tuple[float, list[str]]]:
    """Run the command in a pseudo-terminal, and yield the time and lines of each screen update."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    controller, terminal = pty.openpty()
    ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", LINES, COLUMNS, 0, 0))
    shell = subprocess.Popen(  # -x echoes the command, with PS4 as the prompt
        ["sh", "-xc", COMMAND], stdin=terminal, stdout=terminal, stderr=terminal, cwd=ROOT,
        env=os.environ | {"PS4": "$ ", "PATH": path},
    )  # fmt: skip
    os.close(terminal)
    screen = pyte.Screen(COLUMNS, LINES)
    stream = pyte.ByteStream(screen)
    try:
        while output := os.read(controller, 65_536):
            stream.feed(output)
            yield time.monotonic(), [line.rstrip() for line in screen.display]
    except OSError:  # Linux raises EIO after the last process closes the terminal.
        pass
    if shell.wait():
        raise SystemExit("\n".join(screen.display))


def lines(frames: list[tuple[float, list[str]]]) -> Iterator[tuple[int, str, float, float]]:
    """Yield the row, text, start time and end time of each line that appeared on the screen."""
    (typed_at, _), (first_at, _) = frames[:2]
    skipped = max(0.0, first_at - typed_at - START_SECONDS)
    times = [0.0, *(at - typed_at - skipped for at, _ in frames[1:])]
    times.append(times[-1] + END_SECONDS)
    for row in range(LINES):
        since, text = 0.0, ""
        for (_, screen), at in zip([*frames, (0.0, [""] * LINES)], times, strict=True):
            if screen[row] != text:
                if text:
                    yield row, text, since, at
                since, text = at, screen[row]


def render_svg(frames: list[tuple[float, list[str]]]) -> str:
    """Return the recording as a self-contained SVG document."""
    texts = list(lines(frames))
    total = max(until for *_, until in texts)
    rules, elements = [], []
    for number, (row, text, since, until) in enumerate(texts):
        start, end = (f"{at / total:.2%}" for at in (since, until))
        hidden = "" if until == total else " class='past'"
        fade_out = "" if until == total else f"{end}{{opacity:0}}"
        rules.append(f"@keyframes t{number}{{0%{{opacity:0}}{start}{{opacity:1}}{fade_out}}}")
        elements.append(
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
            f"<title>{escape(' / '.join(text for text in frames[-1][1] if text))}</title>",
            f"<style>{STYLE}{motion}{''.join(rules)}</style>",
            f"<rect x='.5' y='.5' width='{width - 1}' height='{height - 1}' rx='8'/>",
            *elements,
            "</svg>\n",
        ]
    )


if __name__ == "__main__":
    OUTPUT.write_text(render_svg(list(screens())), encoding="utf-8")
