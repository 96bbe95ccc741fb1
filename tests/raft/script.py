"""Runs golden scripts: files of commands, each followed by its expected output.

A line that starts with `> ` is a command, and a line that starts with `#` is a comment. The other
lines after a command are its output. See docs/internals/raft-scenarios.md.
"""

from tests.raft.commands import Commands


def run_script(text: str) -> str:
    """Run a script, and return its text with the actual output of each command."""
    commands = Commands()
    lines: list[str] = []
    for line in text.splitlines():
        if line.startswith("> "):
            lines.append(line)
            lines += commands.run(line[2:])
        elif not line or line.startswith("#"):
            lines.append(line)
    return "\n".join(lines) + "\n"
