"""Stand-ins for other installations of Python, to test which one a script chooses."""

import shlex
import sys
from pathlib import Path

# `-c` and `-` run their code. `-m venv` creates an environment in which pip does nothing.
PROGRAM = """
import os, shutil, sys

path, minor, sys.executable, option, *arguments = sys.argv[1:]
sys.version_info = (3, int(minor), 0)
if option != "-m":
    exec(arguments[0] if option == "-c" else sys.stdin.read())
elif arguments[0] == "venv":
    venv = arguments[-1]
    if "--clear" in arguments:
        shutil.rmtree(venv, ignore_errors=True)
    os.makedirs(f"{venv}/bin")
    os.symlink(path, f"{venv}/bin/python")
    os.symlink(shutil.which("true"), f"{venv}/bin/pip")
    open(f"{venv}/pyvenv.cfg", "w").close()
"""


def write_python(path: Path, *, minor: int = 15, executable: str | None = None) -> Path:
    """Create a command that claims to be Python 3.`minor`, installed at `executable`."""
    words = [sys.executable, "-c", PROGRAM, str(path), str(minor), executable or str(path)]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
    path.chmod(0o755)
    return path
