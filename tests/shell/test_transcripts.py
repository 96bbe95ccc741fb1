"""Replays each transcript in a shell, and compares the output with the approved version.

To regenerate the transcripts, run this file with `--rewrite` and review the diff.
"""

import difflib
import re
from pathlib import Path

import pytest

from raftsql_shell import commands
from raftsql_shell.formats import MODES
from tests.shell.conftest import CapturingShell
from tests.shell.fake import ShellServer

DIRECTORY = Path(__file__).parent / "transcripts"
TRANSCRIPTS = sorted(DIRECTORY.glob("*.txt"))
PROMPT, MORE = "raftsql> ", "    ...> "


def replay(shell: CapturingShell, text: str, directory: Path) -> str:
    """Run a transcript's input, and return the transcript with the shell's current output.

    The placeholder `{directory}` stands for a temporary directory.
    """
    lines: list[str] = []
    typed: list[str] = []

    def run() -> None:
        if typed:
            source = "\n".join(typed)
            source = re.sub(r"\{directory\}(\S*)", rf"'{directory}\1'", source)
            output = shell.type(source + "\n").replace(str(directory), "{directory}")
            for node in re.findall(r"127\.0\.0\.1:\d+", output):
                output = output.replace(node, "a.node:4001".ljust(len(node)))
            output = output.replace("a.node:4001    /", "a.node:4001/")
            output = re.sub(r"in \d+\.\d s \([\d,]+ rows", "in 0.0 s (0 rows", output)
            output = re.sub(r"iB in \d+\.\d s", "iB in 0.0 s", output)
            lines.extend(line.rstrip() for line in output.splitlines())
            typed.clear()

    for line in text.splitlines():
        if line.startswith(MORE):
            typed.append(line.removeprefix(MORE))
        elif line.startswith((PROMPT, "# ")):
            run()
            if line.startswith(PROMPT):
                typed.append(line.removeprefix(PROMPT))
            elif lines:
                lines.append("")
        else:
            continue
        lines.append(line)
    run()
    return "\n".join(lines) + "\n"


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_output_matches_transcript(
    path: Path,
    server: ShellServer,
    shell: CapturingShell,
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> None:
    server.hide_ports = True
    approved = path.read_text(encoding="utf-8")
    actual = replay(shell, approved, tmp_path.resolve())
    if request.config.getoption("rewrite", default=False):
        path.write_text(actual, encoding="utf-8")
        return
    difference = difflib.unified_diff(
        approved.splitlines(), actual.splitlines(), "approved", "now", lineterm=""
    )
    assert actual == approved, "\n".join(difference)


def test_every_command_has_transcript() -> None:
    text = "".join(path.read_text(encoding="utf-8") for path in TRANSCRIPTS)
    typed = set(re.findall(rf"^{re.escape(PROMPT)}(\.\w+)", text, re.MULTILINE))
    assert set(commands.registry()) <= typed


def test_every_format_has_transcript() -> None:
    assert {f"format_{mode}" for mode in MODES} <= {path.stem for path in TRANSCRIPTS}
