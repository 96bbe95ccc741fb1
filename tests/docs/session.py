"""Runs a page's code blocks in order, as a reader would, and compares the output.

The documented addresses are replaced with the addresses of real nodes before a block runs. The
reverse replacement is applied to the output. In expected output, `…` matches any text within a
line, and a line containing only `…` matches any number of lines.
"""

import os
import re
import shlex
import signal
import stat
import subprocess
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout, suppress
from io import StringIO
from pathlib import Path
from typing import Any

from tests.docs.markdown import ROOT, Block
from tests.support import incidents, nodes
from tests.support.incidents import Monitor, Process, monitors_of_up
from tests.support.nodes import status_of
from tests.support.ports import consecutive_free_ports
from tests.support.terminal import Terminal
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

COMMAND_SECONDS = 60.0
PROGRAMS = (
    "raftsql", "make", "python", "pytest", "pip", "curl", "kill", "systemctl", "git",
    "cat", "echo", "mv", "openssl", "sed", "sqlite3",
)  # fmt: skip
"""An indented block is treated as shell commands if it starts with one of these programs."""
_SECONDS = re.compile(r"\d+\\\.\d+\\ s\b")
"""A pattern that finds durations in the regex-escaped expected output.

Durations vary from run to run.
"""
SSH = "import subprocess, sys; sys.exit(subprocess.call(sys.argv[2], shell=True))"
"""A replacement for ssh that runs the command locally."""
SERVICES = re.compile(r"raftsql (?:up|serve)\b(?!.*--(?:print-config|help|version))")


class Session:
    """The state shared by a page's blocks: files, environment, Python globals and nodes."""

    def __init__(self, directory: Path, addresses: list[str] | None = None) -> None:
        self.directory = directory
        self.output = ""
        self.substitutions: dict[str, str] = {}
        self.hooks: dict[str, Callable[[Session, str], str | None]] = {}
        """Callbacks that intercept commands, keyed by command prefix.

        Each callback returns the command to run instead, or None to skip the command.
        """
        self.services: dict[str, Process] = {}
        self._expected_errors: list[str] = []
        self._monitors: list[Monitor] = []
        self.names: dict[str, Any] = {"__name__": "page"}
        self.environment = self._environment()
        if addresses:
            self.use_cluster(addresses)

    def _environment(self) -> dict[str, str]:
        programs = self.directory / "programs"
        nodes.install_launcher(programs)
        for name, module in (
            ("python", sys.executable),
            ("ssh", f"{sys.executable} -c {shlex.quote(SSH)}"),
        ):
            program = programs / name
            program.write_text(f'#!/bin/sh\nexec {module} "$@"\n')
            program.chmod(program.stat().st_mode | stat.S_IXUSR)
        environment = {name: v for name, v in os.environ.items() if not name.startswith("RAFTSQL_")}
        environment |= {
            "PATH": f"{programs}:{environment['PATH']}",
            "HOME": str(self.directory),
            "PAGER": "cat",
        }
        python_path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
        environment |= {"PYTHONPATH": python_path, "NO_COLOR": "1", "TMPDIR": str(self.directory)}
        environment["PYTEST_ADDOPTS"] = "-p no:asyncio"  # This plugin warns unless configured.
        environment["RAFTSQL_ELECTION_TIMEOUT_MS"] = "2000"  # See `nodes.STABLE_LEADER`.
        return environment

    def use_cluster(self, addresses: list[str]) -> None:
        """Map the default addresses in the documentation to these nodes."""
        documented = ["127.0.0.1:4001", "127.0.0.1:4002", "127.0.0.1:4003"]
        self.substitutions.update(zip(documented, addresses, strict=False))
        url = f"raftsql://{','.join(addresses)}/"
        self.environment.setdefault("RAFTSQL_URL", url)
        self.names.setdefault("url", f"raftsql://{addresses[0]}/")

    def to_actual(self, text: str) -> str:
        """Replace documented addresses and paths with the ones used in this test."""
        for documented, actual in self.substitutions.items():
            text = text.replace(documented, actual)
        return text

    def _to_command(self, line: str) -> str:
        """Like `to_actual`, but quote the session's directory for the shell."""
        return self.to_actual(line).replace(str(self.directory), shlex.quote(str(self.directory)))

    def to_documented(self, text: str) -> str:
        """Replace this test's addresses and paths with the documented ones."""
        for documented, actual in self.substitutions.items():
            text = text.replace(actual, documented)
        return text

    def run_block(self, block: Block) -> None:
        """Handle one block according to its marker.

        The block is run, saved as a file, or compared with the output of the previous block.
        """
        if block.marker.startswith("file: "):
            target = self.directory / block.marker.removeprefix("file: ")
            target.write_text(self.to_actual(block.text) + "\n", encoding="utf-8")
        elif block.marker == "output":
            assert_output(block.text, self.output)
        elif block.marker == "output: sample":
            assert_output(mask_varying(block.text), mask_varying(self.output))
        elif block.marker == "prompt":
            self._prompt(block)
        elif block.kind == "python":
            self._python(block)
        elif block.kind == "console":
            for command, expected in console_commands(block.text):
                self.run(command, expect_failure="error" in expected.lower())
                assert_output(expected, self.output)
        else:
            for command in logical_lines(block.text):
                self.run(command)

    def run(self, command: str, *, expect_failure: bool = False) -> None:
        """Run one command line, and store its output in `self.output`."""
        for prefix, hook in self.hooks.items():
            if command.startswith(prefix):
                replacement = hook(self, command)
                if replacement is None:
                    return
                command = replacement
        if command.startswith("#"):
            return
        if assigned := re.fullmatch(r"export (\w+)=(.*)", command):
            value = shlex.split(self._to_command(assigned[2]))
            self.environment[assigned[1]] = value[0] if value else ""
        elif SERVICES.match(command):
            self.serve(command)
        else:
            self.finish(command, expect_failure=expect_failure)

    def finish(self, command: str, *, expect_failure: bool = False) -> None:
        """Run a command to completion, and check its exit status."""
        result = subprocess.run(
            ["bash", "-o", "pipefail", "-c", self._to_command(command)],
            cwd=self.directory, env=self.environment, stdin=subprocess.DEVNULL, capture_output=True,
            text=True, timeout=COMMAND_SECONDS, check=False,
        )  # fmt: skip
        self.output = self.to_documented(result.stdout + result.stderr)
        message = f"{command}\nexited with {result.returncode}: {self.output}"
        assert (result.returncode != 0) == expect_failure, message

    def serve(self, command: str) -> None:
        """Start a long-running command, and wait until it is ready."""
        line = re.sub(r"\s*(?:&|(?<=\s)#.*)\s*$", "", command)
        words = shlex.split(line)
        if words[1] == "up":
            self._up(words, line)
            return
        address = self.serve_node(line)
        wait_until(lambda: self.status(address).get("ready"), f"{line} to be ready")

    def serve_node(self, line: str) -> str:
        """Start one node, wait until it responds, and return its address."""
        words = shlex.split(self._to_command(line))
        address = words[words.index("--listen") + 1]
        log = self._start(line, words)
        wait_until(lambda: self._serves(line, log, address), f"a response from {line}")
        return address

    def _serves(self, line: str, log: Path, address: str) -> bool:
        code = self.services[line].poll()
        assert code is None, f"{line}\nexited with {code}: {log.read_text()}"
        tls_options = f"?sslrootcert={self.directory / 'ca.crt'}" if "--tls-ca" in line else ""
        return bool(self.status(f"raftsql://{address}/{tls_options}"))

    def status(self, url: str) -> dict[str, Any]:
        """Return a node's status, or an empty dict if the node doesn't respond."""
        return status_of(self.to_actual(url))

    def _up(self, words: list[str], line: str) -> None:
        ports = consecutive_free_ports(int(words[words.index("--nodes") + 1]) if "--nodes" in words
                                    else 3)  # fmt: skip
        first = int(words[words.index("--port") + 1]) if "--port" in words else 4001
        if "--port" in words:
            words[words.index("--port") + 1] = str(ports[0])
        else:
            words += ["--port", str(ports[0])]
        for number, port in enumerate(ports):
            self.substitutions[f"127.0.0.1:{first + number}"] = f"127.0.0.1:{port}"
        data = words[words.index("--data-dir") + 1] if "--data-dir" in words else "raftsql-data"
        self._monitors += monitors_of_up(self.directory / self.to_actual(data), len(ports))
        log = self._start(line, [self.to_actual(word) for word in words])
        wait_until(lambda: "raftsql://" in self._output_of(line, log), "the cluster's URL")
        self.output = self.to_documented(log.read_text())
        if first == 4001:
            self.use_cluster([f"127.0.0.1:{port}" for port in ports])

    def _output_of(self, line: str, log: Path) -> str:
        code = self.services[line].poll()
        output = log.read_text()
        assert code is None, f"{line}\nexited with {code}: {output}"
        return output

    def _start(self, line: str, words: list[str]) -> Path:
        log = self.directory / f"service{len(self._monitors)}.log"
        command = [*nodes.PROGRAM, *words[1:]]
        assert nodes.fork_server is not None, "the fork server is not running"
        monitor = Monitor(log)
        self._monitors.append(monitor)
        with log.open("wb") as out, open(os.devnull) as devnull:
            files = devnull.fileno(), out.fileno(), out.fileno()
            self.services[line] = nodes.fork_server.start(
                command, files, self.environment, self.directory
            )
        monitor.watch(self.services[line])
        return log

    def stop(self, line: str) -> None:
        """Stop the process that was started by this command line."""
        process = self.services.pop(line)
        if process.poll() is None:
            for monitor in self._monitors:
                monitor.expect_exit(process, *nodes.STOP_CODES)
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(WAIT_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    def expect_errors(self, *patterns: str) -> None:
        """Declare errors on all nodes that the page starts."""
        self._expected_errors += patterns

    def end(self) -> None:
        """Stop all processes that the page started, and check for incidents."""
        for line in reversed(list(self.services)):
            with suppress(ProcessLookupError):
                self.stop(line)
        for monitor in self._monitors:
            monitor.expect_errors(*self._expected_errors)
        incidents.check(self._monitors)

    def _python(self, block: Block) -> None:
        output = StringIO()
        code = "\n" * (block.line - 1) + self.to_actual(block.text)
        before = dict(os.environ)
        overrides = {
            n: v for n, v in self.environment.items() if n == "PATH" or n.startswith("RAFTSQL_")
        }
        os.environ.update(overrides)
        try:
            with warnings.catch_warnings(), redirect_stdout(output):
                warnings.simplefilter("ignore", ResourceWarning)
                exec(compile(code, str(block.page), "exec", dont_inherit=True), self.names)
        finally:
            os.environ.clear()
            os.environ.update(before)
        self.output = self.to_documented(output.getvalue())

    def _prompt(self, block: Block) -> None:
        """Type the transcript's input into the shell, and compare the screen."""
        typed = re.findall(r"^(?:raftsql\*?>|   \.\.\.) (.+)$", block.text, re.MULTILINE)
        terminal = Terminal(
            self.environment["RAFTSQL_URL"],
            columns=96,
            lines=45,
            environment=self.environment,
            directory=self.directory,
        )
        try:
            terminal.prompted().see("│ linearizable")
            for line in typed:
                terminal.enter(self.to_actual(line))
            screen = terminal.prompted().screen()
        finally:
            terminal.close()
        lines = [line.rstrip() for line in self.to_documented(screen).splitlines()]
        start = next(k for k, line in enumerate(lines) if line.startswith("raftsql> "))
        end = max(k for k, line in enumerate(lines) if re.match(r"raftsql\*?>$", line))
        assert_output(block.text, "\n".join(lines[start:end]))


def logical_lines(text: str) -> list[str]:
    """Split a shell script into commands, joining lines that end with a backslash."""
    joined = re.sub(r"\\\n\s*", "", text)
    return [line.strip() for line in joined.splitlines() if line.strip()]


def console_commands(text: str) -> Iterator[tuple[str, str]]:
    """Yield each command of a console block with its expected output."""
    for part in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
        lines = part.splitlines()
        count = 1
        while lines[count - 1].endswith("\\"):
            count += 1
        yield "\n".join(lines[:count]).replace("\\\n", ""), "\n".join(lines[count:])


def mask_varying(text: str) -> str:
    """Replace numbers, sizes, checksums, build IDs and roles with 0, and remove column widths.

    A member counts as not responding after one second of silence, which a busy machine can cause.
    The number of such members is removed too.
    """
    text = re.sub(r" \(\d+ not responding\)", "", text)
    masked = re.sub(r"\b(?:[0-9a-f]{8,}|leader|follower|voter|[KMG]iB)\b|\d+|-{3,}", "0", text)
    return "\n".join(" ".join(line.split()) for line in masked.splitlines())


def assert_output(expected: str, output: str) -> None:
    """Assert that the output matches the expected text from the page."""
    pattern = "".join(_pattern(line) for line in expected.strip("\n").splitlines())
    actual = "".join(line.rstrip() + "\n" for line in output.strip("\n").splitlines())
    assert re.fullmatch(pattern, actual), (
        f"expected output:\n{expected}\n\nactual output:\n{output}"
    )


def _pattern(line: str) -> str:
    if line.strip() == "…":
        return r"(?:.*\n)*"
    exact = ".*".join(re.escape(part) for part in line.rstrip().split("…"))
    return _SECONDS.sub(r"\\d+\\.\\d+\\ s", exact) + "\n"
