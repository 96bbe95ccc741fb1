"""Runs the commands of the operations pages exactly as they are printed."""

import os
import shlex
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path

from tests.docs.markdown import ROOT, blocks
from tests.docs.session import logical_lines
from tests.support.nodes import install_launcher

PAGES = ROOT / "docs" / "operations"
COMMAND_SECONDS = 60.0


def environment(release: Path = ROOT) -> dict[str, str]:
    """Return an environment that imports raftsql from `release` and has no raftsql settings."""
    inherited = {k: v for k, v in os.environ.items() if not k.startswith("RAFTSQL_")}
    roots = [release / name for name in (".", "driver", "shell", "proto")]
    return {**inherited, "PYTHONPATH": ":".join(str(root) for root in roots)}


def shell_blocks(page: Path) -> list[list[str]]:
    """Return the commands of each shell block on a page, without comments."""
    return [
        [line.partition(" # ")[0].strip() for line in logical_lines(code.text)]
        for code in blocks(page)
        if code.kind == "sh"
    ]


def block(page: str, prefix: str) -> list[str]:
    """Return the commands of the first shell block on a page that starts with `prefix`.

    `page` is a path relative to docs/operations.
    """
    for commands in shell_blocks(PAGES / page):
        if commands[0].startswith(prefix):
            return commands
    raise AssertionError(f"no block in {page} starts with {prefix!r}")


class Operator:
    """A shell that runs documented commands against a test cluster."""

    def __init__(
        self,
        directory: Path,
        substitutions: Mapping[str, str],
        systemctl: Callable[[str], None],
        release: Path = ROOT,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        """Create a shell.

        Args:
            directory: The working directory.
            substitutions: Maps documented addresses and paths to those of the test cluster.
            systemctl: Simulates `systemctl VERB raftsql`. Receives the verb.
            release: The source tree that provides the `raftsql` command.
            variables: Additional environment variables, such as `RAFTSQL_URL`.
        """
        self._substitutions = dict(substitutions)
        self._systemctl = systemctl
        self._directory = directory
        programs = directory / "bin"
        install_launcher(programs, forked=release == ROOT)
        self._environment = environment(release) | dict(variables or {})
        self._environment["PATH"] = f"{programs}:{os.environ['PATH']}"

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run one command without checking its exit code."""
        words = command.split()
        if words[0] == "systemctl":
            assert words[2:] == ["raftsql"]
            self._systemctl(words[1])
            return subprocess.CompletedProcess(words, 0, "", "")
        for documented, actual in self._substitutions.items():
            is_path = actual.startswith("/")
            command = command.replace(documented, shlex.quote(actual) if is_path else actual)
        return subprocess.run(
            ["bash", "-c", command], env=self._environment, cwd=self._directory, text=True,
            capture_output=True, timeout=COMMAND_SECONDS, check=False, stdin=subprocess.DEVNULL,
        )  # fmt: skip

    def run_all(self, commands: list[str]) -> list[subprocess.CompletedProcess[str]]:
        """Run the commands in order, and assert that each one succeeds."""
        results = []
        for command in commands:
            result = self.run(command)
            assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
            results.append(result)
        return results
