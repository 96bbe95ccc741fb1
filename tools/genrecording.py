"""Record a transaction in the shell that survives a crash, as an animated SVG for the README.

The recording shows a real run at its real speed, from the first prompt on. Viewers that
don't support animation, or that prefer reduced motion, show the final screen.
"""

import os
import pty
import re
import select
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from contextlib import closing
from fcntl import ioctl
from html import escape
from pathlib import Path
from tempfile import TemporaryDirectory

import pyte

import raftsql
from examples.cluster import cluster
from examples.failover import status

ROOT = Path(__file__).parent.parent
OUTPUT = ROOT / "docs/images/failover.svg"
BEFORE_CRASH = ["BEGIN;", "INSERT INTO person VALUES ('Ada');"]
AFTER_CRASH = ["INSERT INTO person VALUES ('Grace');", "COMMIT;", "SELECT * FROM person;"]
COLUMNS, SHELL_LINES = 76, 23
"""The terminal size, which just fits the output."""
LINES = SHELL_LINES + 2
"""The shell is above a second terminal with a title and one line."""
KEY_SECONDS, PAUSE_SECONDS = 0.04, 1.0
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


class Recorder:
    """Types into the shell, and keeps the time and lines of each screen update."""

    def __init__(self, controller: int) -> None:
        self._controller = controller
        self._screen = pyte.Screen(COLUMNS, SHELL_LINES)
        self._stream = pyte.ByteStream(self._screen)
        self._second_terminal = "$"
        self.frames: list[tuple[float, list[str]]] = []

    def watch(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while select.select([self._controller], [], [], max(0, deadline - time.monotonic()))[0]:
            self._stream.feed(os.read(self._controller, 65_536))
        shell = [line.rstrip() for line in self._screen.display]
        title = " another terminal ".center(COLUMNS, "─")
        self.frames.append((time.monotonic(), [*shell, title, self._second_terminal]))

    def wait_for_prompt(self) -> None:
        for _ in range(1_000):
            self.watch(KEY_SECONDS)
            if self._screen.display[self._screen.cursor.y].rstrip().endswith(">"):
                return
        raise SystemExit("\n".join(self._screen.display))

    def enter(self, statements: list[str]) -> None:
        for statement in statements:
            self.watch(PAUSE_SECONDS)
            for word in re.findall(r"\S+ ?", statement):
                os.write(self._controller, word.encode())
                self.watch(KEY_SECONDS * len(word))
            os.write(self._controller, b"\r")
            self.wait_for_prompt()

    def run_beside(self, command: str) -> None:
        self.watch(PAUSE_SECONDS)
        subprocess.run(command, shell=True, check=True)
        self._second_terminal = f"$ {command}"
        self.watch(0)


def record() -> list[tuple[float, list[str]]]:
    os.environ.pop("EXAMPLE_URL", None)  # Never kill a node of a real cluster.
    with cluster() as url, TemporaryDirectory() as home:
        with closing(raftsql.connect(url, autocommit=True)) as connection:
            connection.execute("CREATE TABLE person(name TEXT)")
        leader = status(status(url)["leader_address"])
        controller, terminal = pty.openpty()
        ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", SHELL_LINES, COLUMNS, 0, 0))
        environment = {"HOME": home, "TERM": "xterm", "PROMPT_TOOLKIT_NO_CPR": "1"}
        command = [sys.executable, "-m", "raftsql", url]
        shell = subprocess.Popen(
            command, stdin=terminal, stdout=terminal, stderr=terminal, env=environment
        )
        try:
            recorder = Recorder(controller)
            recorder.wait_for_prompt()
            del recorder.frames[:-1]
            recorder.enter(BEFORE_CRASH)
            recorder.run_beside(f"kill -9 {leader['pid']}  # node {leader['node_id']}, the leader")
            recorder.enter(AFTER_CRASH)
        finally:
            shell.kill()
            shell.wait()
    if "2 rows" not in (screen := "\n".join(recorder.frames[-1][1])):
        raise SystemExit(screen)
    return recorder.frames


def lines(frames: list[tuple[float, list[str]]]) -> Iterator[tuple[int, str, float, float]]:
    """Yield the row, text, start time and end time of each line that appeared on the screen."""
    times = [at - frames[0][0] for at, _ in frames]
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
    OUTPUT.write_text(render_svg(record()), encoding="utf-8")
