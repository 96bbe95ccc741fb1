"""Reports the logs that a failed test leaves behind, and removes the files of passed modules."""

import shutil
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

from tests.support import incidents

REPORTED_LINES: Final = 12


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Function,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the end of each node's log to a failure, because CI keeps only the report."""
    report = yield
    if report.failed:
        logs = {monitor.log for monitor in incidents.active}
        with suppress(OSError):  # A running node may remove a directory during the search.
            if isinstance(directory := item.funcargs.get("tmp_path"), Path):
                logs.update(directory.rglob("node*.log"))
        for log in sorted(filter(Path.exists, logs)):
            lines = log.read_text(errors="replace").splitlines()
            report.sections.append((str(log), "\n".join(lines[-REPORTED_LINES:])))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[object], request: pytest.FixtureRequest
) -> Generator[None, object, object]:
    """Empty the directories of a module's fixture after its teardown, unless a test has failed.

    pytest would keep them until the end of the run, which takes gigabytes of memory on tmpfs.
    """
    if fixturedef.scope != "module" or "tmp_path_factory" not in fixturedef.argnames:
        return (yield)
    base = request.getfixturevalue("tmp_path_factory").getbasetemp()
    existing = set(base.iterdir())
    created = list[Path]()

    def empty() -> None:
        if not request.session.testsfailed:
            for directory in created:
                shutil.rmtree(directory, ignore_errors=True)
                directory.mkdir(exist_ok=True)  # Otherwise another fixture would get the same path.

    request.addfinalizer(empty)  # The first finalizer runs last.
    value = yield
    created += [path for path in set(base.iterdir()) - existing if not path.is_symlink()]
    return value
