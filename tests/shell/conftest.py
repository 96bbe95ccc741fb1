"""Fixtures for a fake cluster, and for a shell that captures its output."""

from collections.abc import Iterator
from io import StringIO
from pathlib import Path

import pytest

from raftsql_shell import commands
from raftsql_shell.formats import DisplayOptions
from raftsql_shell.output import Output
from raftsql_shell.shell import Shell, ShellClient
from tests.driver import fake as driver_fake
from tests.shell.fake import ShellConnection, ShellServer


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Use a temporary home directory, so that tests never touch the user's files."""
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("XDG_CONFIG_HOME", "XDG_STATE_HOME", "RAFTSQL_URL", "NO_COLOR", "PAGER"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[ShellServer]:
    monkeypatch.setattr(driver_fake, "Connection", ShellConnection)
    server = ShellServer(1).start()
    yield server
    server.stop()


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[ShellServer]:
    monkeypatch.setattr(driver_fake, "Connection", ShellConnection)
    server = ShellServer(3).start()
    yield server
    server.stop()


class CapturingShell(Shell):
    """A shell that captures its results, messages and errors in one buffer."""

    def __init__(self, url: str) -> None:
        self.captured = StringIO()
        super().__init__(
            ShellClient(url, timeout=10),
            DisplayOptions(mode="table"),
            commands.run,
            output=Output(self.captured),
            notes=self.captured,
        )
        self.bail = False

    def type(self, text: str) -> str:
        """Run the input and return everything that the shell printed."""
        self.captured.seek(0)
        self.captured.truncate()
        self.feed([text], "")
        return self.captured.getvalue()


@pytest.fixture
def shell(server: ShellServer) -> Iterator[CapturingShell]:
    shell = CapturingShell(server.url)
    yield shell
    shell.client.connection.close()
