"""The Python that `make` chooses for the virtual environment."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.deploy.pythons import write_python

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.e2e


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A clone on a machine whose `python3` is too old, and which also has `python3.15`."""
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
    write_python(tmp_path / "bin/python3", minor=11)
    write_python(tmp_path / "bin/python3.15")
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    for name in ("MAKEFLAGS", "PYTHON", "VENV"):  # These come from the make that runs the tests.
        monkeypatch.delenv(name, raising=False)
    return tmp_path


def make(clone: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["make", "UV=", *arguments]
    return subprocess.run(command, cwd=clone, capture_output=True, text=True, check=False)


def python_of(clone: Path) -> str:
    return (clone / ".venv/bin/python").resolve(strict=True).name


def create_old_environment(clone: Path) -> None:
    subprocess.run(["python3", "-m", "venv", ".venv"], cwd=clone, check=True)
    for name in (".stamp", ".run-stamp"):
        (clone / ".venv" / name).touch()


@pytest.mark.parametrize(("minor", "chosen"), [(11, "python3.15"), (16, "python3")])
def test_uses_python3_unless_it_is_too_old(clone: Path, minor: int, chosen: str) -> None:
    write_python(clone / "bin/python3", minor=minor)
    assert make(clone, ".venv/.run-stamp").returncode == 0
    assert python_of(clone) == chosen


@pytest.mark.parametrize("stamp", [".venv/.run-stamp", ".venv/.stamp"])
def test_replaces_old_environment_once(clone: Path, stamp: str) -> None:
    create_old_environment(clone)
    assert "pip install" in make(clone, stamp).stdout
    assert python_of(clone) == "python3.15"
    assert make(clone, "--question", stamp).returncode == 0


@pytest.mark.skipif(not shutil.which("uv"), reason="needs uv")
def test_replaces_old_environment_with_uv(clone: Path) -> None:
    create_old_environment(clone)
    (clone / "bin/python3.15").unlink()
    (clone / "bin/python3.15").symlink_to(sys.executable)
    # With --seed, uv would download pip.
    makefile = clone / "Makefile"
    makefile.write_text(makefile.read_text().replace(" --seed", ""))
    result = make(clone, "UV=uv", ".venv/pyvenv.cfg")
    assert result.returncode == 0, result.stderr
    assert not (clone / ".venv/bin/python").samefile(clone / "bin/python3")
    assert not (clone / ".venv/.stamp").exists()


def test_keeps_environment_if_the_requested_python_is_too_old(clone: Path) -> None:
    create_old_environment(clone)
    assert make(clone, "PYTHON=python3", ".venv/.stamp").returncode != 0
    assert (clone / ".venv/.stamp").exists()
