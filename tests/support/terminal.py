"""Runs a program in a pseudo-terminal, sends it keys, and inspects its screen.

A background thread emulates the terminal with pyte. The thread replies to cursor position requests
immediately, as a real terminal does. The program would mistake a late reply for keyboard input.
"""

import fcntl
import os
import signal
import struct
import sys
import termios
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import pyte

from tests.support import nodes

WAIT_S = float(os.environ.get("TERMINAL_WAIT_S", "50"))
"""Timeout in seconds for all waits.

The value is generous, because the machine may be under load.
"""
PROMPTS = ("raftsql>", "raftsql*>", "...")


class _Screen(pyte.Screen):
    """A screen that replies to cursor position requests."""

    def __init__(self, columns: int, lines: int, reply: Callable[[str], object]) -> None:
        super().__init__(columns, lines)
        self._reply = reply

    def write_process_input(self, data: str) -> None:
        self._reply(data)


class Terminal:
    """A program running in a pseudo-terminal, with an emulated screen."""

    def __init__(
        self,
        *arguments: str,
        columns: int = 100,
        lines: int = 30,
        environment: Mapping[str, str] | None = None,
        directory: Path | None = None,
        program: str = "raftsql",
    ) -> None:
        self._controller, device = os.openpty()
        fcntl.ioctl(device, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))
        assert nodes.fork_server is not None, "the fork server has not been started"
        self._process = nodes.fork_server.start(
            [sys.executable, "-m", program, *arguments],
            (device, device, device),
            {**os.environ, "TERM": "xterm-256color", "LESS": "-SRX", **(environment or {})},
            directory,
        )
        os.close(device)
        self.raw = b""
        self._screen = _Screen(columns, lines, self.type)
        self._stream = pyte.ByteStream(self._screen)
        self._drawn = threading.Condition()
        self._ended = False
        self._drawer = threading.Thread(target=self._draw, name="terminal", daemon=True)
        self._drawer.start()

    def type(self, text: str) -> Terminal:
        """Send keys without pressing Enter."""
        os.write(self._controller, text.encode())
        return self

    def enter(self, text: str) -> Terminal:
        """Wait for an empty prompt, type `text`, and press Enter once the text appears on the
        screen.
        """
        return self.prompted().type(text).see(text[-20:]).type("\r")

    def prompted(self) -> Terminal:
        """Wait until the cursor is at an empty prompt.

        Until the prompt appears, the terminal is still in canonical mode, where Ctrl-D is lost and
        Ctrl-C interrupts the running statement.
        """
        return self._until(lambda: self._line_at_cursor() in PROMPTS, "an empty prompt")

    def _line_at_cursor(self) -> str:
        return self._screen.display[self._screen.cursor.y].strip()

    def see(self, text: str, *, times: int = 1) -> Terminal:
        """Wait until `text` appears on the screen at least `times` times."""
        return self._until(lambda: self.screen().count(text) >= times, f"{text!r} to appear")

    def screen_with(self, text: str) -> str:
        """Wait until `text` appears, and return that screen, even if the program redraws it."""
        with self._drawn:
            return self.see(text).screen()

    def insist(self, key: str, text: str) -> Terminal:
        """Press a key repeatedly until `text` appears.

        Ctrl-C may have to be repeated, because Python misses a signal that arrives just before a
        thread blocks on a lock.
        """
        deadline = time.monotonic() + WAIT_S
        with self._drawn:
            while text not in self.screen():
                if time.monotonic() > deadline:
                    raise self._timeout_error(f"{text!r} to appear")
                self.type(key)
                self._drawn.wait_for(lambda: text in self.screen(), 2.0)
        return self

    def screen(self) -> str:
        """Return the visible text."""
        with self._drawn:
            return "\n".join(line.rstrip() for line in self._screen.display).rstrip()

    def signal(self, number: signal.Signals) -> None:
        """Send the program a signal."""
        self._process.send_signal(number)

    def end(self) -> int:
        """Wait for the program to exit, and return its exit code."""
        self._drawer.join(WAIT_S)
        if not self._ended:
            raise self._timeout_error("the program to exit")
        return self._process.wait(WAIT_S)

    def close(self) -> None:
        """Kill the program and close the terminal."""
        self._process.kill()
        self._process.wait()
        self._drawer.join(WAIT_S)
        os.close(self._controller)

    def _until(self, done: Callable[[], bool], description: str) -> Terminal:
        with self._drawn:
            self._drawn.wait_for(lambda: done() or self._ended, WAIT_S)
            if not done():
                raise self._timeout_error(description)
        return self

    def _timeout_error(self, description: str) -> AssertionError:
        return AssertionError(
            f"timed out waiting for {description}; the screen shows:\n{self.screen()}"
        )

    def _draw(self) -> None:
        while data := self._next():
            with self._drawn:
                self.raw += data
                self._stream.feed(data)
                self._drawn.notify_all()
        with self._drawn:
            self._ended = True
            self._drawn.notify_all()

    def _next(self) -> bytes:
        try:
            return os.read(self._controller, 65536)
        except OSError:  # The program has exited.
            return b""
