"""The defaults of the read settings follow the memory limit of the node's cgroup."""

import argparse
import logging
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftsql.cli.main import main
from raftsql.server import logs, memory_limit, serve, settings
from raftsql.server.memory_limit import read_limit, read_settings
from raftsql.server.settings import Configuration, SettingsError
from raftsql_common import platform
from tests.support.server import parse_settings

MIB = 1 << 20

V2 = {"proc/self/cgroup": b"0::/pods/one/node\n"}
V1 = {"proc/self/cgroup": b"5:cpu,cpuacct:/other\n4:memory:/docker/one\n0::/\n"}


def v2(group: str, limit: bytes) -> dict[str, bytes]:
    return {f"sys/fs/cgroup/{group}/memory.max": limit + b"\n"}


def v1(group: str, limit: int) -> dict[str, bytes]:
    lines = b"rss 1\nhierarchical_memory_limit %d\nhierarchical_memsw_limit 2\n" % limit
    return {f"sys/fs/cgroup/memory/{group}/memory.stat": lines}


CGROUPS = {
    "own limit": (V2 | v2("pods/one/node", b"500") | v2("pods", b"900"), 500),
    "lower limit of a parent": (V2 | v2("pods/one/node", b"900") | v2("pods", b"500"), 500),
    "only a parent's limit": (V2 | v2("pods/one/node", b"max") | v2("pods/one", b"500"), 500),
    "cgroup namespace": ({"proc/self/cgroup": b"0::/\n"} | v2("", b"500"), 500),
    "only a sibling's limit": (V2 | v2("pods/two", b"500"), None),
    "no limit": (V2 | v2("pods/one/node", b"max"), None),
    "v1": (V1 | v1("docker/one", 500) | v1("other", 100), 500),
    "v1 with other controllers": ({"proc/self/cgroup": b"4:cpu,memory:/\n"} | v1("", 500), 500),
    "v1 in a container": (V1 | v1("", 500), 500),
    "v1 without a limit": (V1 | v1("docker/one", 9223372036854771712), None),
    "no cgroups": ({}, None),
    "malformed membership": ({"proc/self/cgroup": b"\xff:\n"} | v2("", b"500"), None),
    "unreadable limit": (V2 | {"sys/fs/cgroup/memory.max/is a directory": b""}, None),
    **{
        f"malformed limit {limit[:5]!r}": (V2 | v2("pods", limit), None)
        for limit in (b"", b"0", b"-1", b"5 GB", b"\xff", b"9" * 5000)
    },
}


@pytest.mark.parametrize(("files", "limit"), CGROUPS.values(), ids=CGROUPS)
def test_reads_lowest_limit(tmp_path: Path, files: dict[str, bytes], limit: int | None) -> None:
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    assert read_limit(tmp_path) == limit


@pytest.mark.parametrize(
    ("limit_mib", "workers", "worker_mib"),
    [(100, 2, 64), (512, 2, 128), (1024, 2, 256), (4096, 5, 512), (1 << 16, 16, 1024)],
)
def test_chooses_defaults(limit_mib: int, workers: int, worker_mib: int) -> None:
    assert read_settings(limit_mib * MIB, None, None) == (workers, worker_mib * MIB)


def test_defaults_leave_a_quarter_of_the_limit() -> None:
    for limit in range(256 * MIB, 1 << 35, 99_999_999):
        workers, worker_bytes = read_settings(limit, None, None)
        assert (workers + 1) * worker_bytes <= limit * 3 / 4


@pytest.mark.parametrize(
    ("limit", "flags", "workers", "worker_mib"),
    [
        (None, "", 16, 1024),
        (1 << 30, "", 2, 256),
        (1 << 30, "--max-read-workers 5", 5, 128),
        (1 << 30, "--max-read-memory-bytes 96MB", 7, 96),
        (1 << 30, "--max-read-workers 16 --max-read-memory-bytes 1GB", 16, 1024),
    ],
)
def test_explicit_settings_win_over_the_limit(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    limit: int | None,
    flags: str,
    workers: int,
    worker_mib: int,
) -> None:
    monkeypatch.setattr(memory_limit, "read_limit", lambda: limit)
    assert main(["serve", "--print-config", *flags.split()]) == 0
    lines = re.findall(r"^max_read_\w+ = (\d+) +# (.*)", capsys.readouterr().out, re.MULTILINE)
    assert [int(value) for value, _ in lines] == [workers, worker_mib * MIB]
    chosen = [source for _, source in lines if "memory limit" in source]
    assert len(chosen) == (2 - flags.count("--") if limit else 0)


def test_reload_fits_workers_to_their_running_size() -> None:
    parser = argparse.ArgumentParser()
    settings.add_flags(parser)
    running = settings.resolve(parser.parse_args([]), {}, 4096 * MIB).settings
    flags = parser.parse_args(["--max-read-memory-bytes", "128MB"])
    wanted = settings.resolve(flags, {}, 4096 * MIB, running).settings
    assert settings.merge_reloaded(running, wanted) == (running, [], ["max_read_memory_bytes"])


def test_logs_the_limit_and_the_settings(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(serve, "gc", Mock())
    monkeypatch.setattr(logs, "configure", Mock())
    configuration = Configuration(parse_settings("--max-read-workers", "7"), {}, (), 900 * MIB)
    with caplog.at_level(logging.INFO):
        serve.run(configuration, None, Mock(side_effect=SettingsError("stop before the start")))
    assert re.search(r"900 MiB.*max_read_workers = 7.*1024 MiB", caplog.text)


def test_node_has_no_more_memory_than_its_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    physical = platform.physical_memory_bytes()
    for limit, expected in (None, physical), (2 * physical, physical), (64 * MIB, 64 * MIB):
        monkeypatch.setattr(memory_limit, "read_limit", Mock(return_value=limit))
        assert memory_limit.node_memory_bytes() == expected
