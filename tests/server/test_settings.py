"""Precedence and validation of settings."""

from itertools import chain
from pathlib import Path

import pytest

from raftsql.cli.main import main
from raftsql.server.settings import (
    SETTINGS,
    grouped_settings,
    requires_login,
)
from tests.support.server import parse_settings, settings_error


def test_defaults_are_valid() -> None:
    settings = parse_settings()
    assert settings.listen == settings.advertise == "127.0.0.1:4001"
    assert settings.join == ()
    assert settings.node_id is None


def test_flags_override_environment_which_overrides_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('priority = 1\nnode_id = 1\nelection_timeout_ms = 900\njoin = ["a:1", "b:2"]\n')
    settings = parse_settings(
        "--config", str(file), "--priority", "3", RAFTSQL_PRIORITY="2", RAFTSQL_NODE_ID="2"
    )
    assert (settings.priority, settings.node_id, settings.election_timeout_ms) == (3, 2, 900)
    assert settings.join == ("a:1", "b:2")


def test_reads_file_named_by_environment(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text("insecure = true\n")
    assert parse_settings(
        "--listen", "0.0.0.0:1", "--advertise", "h:1", RAFTSQL_CONFIG=str(file)
    ).insecure


@pytest.mark.parametrize("setting", SETTINGS, ids=lambda s: s.name)
def test_every_setting_has_help_and_a_field(setting) -> None:  # type: ignore[no-untyped-def]
    assert setting.help
    assert hasattr(parse_settings(), setting.name)


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("max_log_bytes", "512MB", 512 << 20),
        ("max_log_bytes", "1.5 gib", 3 << 29),
        ("max_log_bytes", "0.1KB", 102),
        ("max_log_bytes", "4096", 4096),
        ("election_timeout_ms", "2s", 2_000),
        ("election_timeout_ms", "900", 900),
        ("verify_interval_seconds", "1.5h", 5_400),
        ("verify_interval_seconds", "0", 0),
        ("archive_retention_days", "48h", 2),
    ],
)
def test_sizes_and_durations_accept_units(tmp_path: Path, name: str, text: str, value: int) -> None:
    file = tmp_path / "node.toml"
    file.write_text(f'{name} = "{text}"')
    assert getattr(parse_settings("--config", str(file)), name) == value
    assert getattr(parse_settings("--" + name.replace("_", "-"), text), name) == value


@pytest.mark.parametrize(
    ("flag", "text", "hint"),
    [
        ("--max-log-bytes", "MB", "512MB"),
        ("--max-log-bytes", "2s", "512MB"),
        ("--max-log-bytes", "1.5", "512MB"),
        ("--max-log-bytes", "9" * 30 + "TB", "the maximum is"),
        ("--max-read-memory-bytes", "1MB", "the minimum is 64MiB"),
        ("--lease-ms", "2MB", "2s"),
        ("--lease-ms", "-2s", "the minimum is 1ms"),
        ("--verify-interval-seconds", "500ms", "whole number of seconds"),
    ],
)
def test_rejects_invalid_size_or_duration_with_hint(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], flag: str, text: str, hint: str
) -> None:
    assert main(["serve", "--data-dir", str(tmp_path / "node"), f"{flag}={text}"]) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert error.startswith(f"raftsql serve: {flag}: ")
    assert hint in error
    assert not (tmp_path / "node").exists()


def test_defaults_in_help_are_valid_values() -> None:
    for setting in SETTINGS:
        if setting.kind.metavar in ("SIZE", "DURATION"):
            assert setting.kind.read(setting.kind.format(setting.default)) == setting.default


def test_groups_list_every_setting_once_with_common_ones_first() -> None:
    groups = [[setting.name for setting in group] for group in grouped_settings().values()]
    assert sorted(chain(*groups)) == sorted(setting.name for setting in SETTINGS)
    assert {"data_dir", "listen", "join"} <= set(groups[0])
    assert all(groups)


def test_error_names_source_of_invalid_value(tmp_path: Path) -> None:
    assert settings_error("--election-timeout-ms", "x").startswith("--election-timeout-ms: ")
    assert settings_error(RAFTSQL_ELECTION_TIMEOUT_MS="0").startswith(
        "RAFTSQL_ELECTION_TIMEOUT_MS: "
    )
    file = tmp_path / "node.toml"
    file.write_text('listen = "nowhere"\n')
    assert "listen in " in settings_error("--config", str(file))
    file.write_text("color = 3\n")
    assert "unknown setting 'color'" in settings_error("--config", str(file))
    file.write_text("= 3\n")
    assert "invalid TOML" in settings_error("--config", str(file))


@pytest.mark.parametrize(
    "address", ["localhost", "localhost:", ":4001", "localhost:0", "localhost:65536", "h:x"]
)
def test_rejects_address_without_host_or_valid_port(address: str) -> None:
    assert "expected host:port" in settings_error("--listen", address)


def test_rejects_url_as_node_address() -> None:
    assert "expected host:port" in settings_error("--join", "raftsql://127.0.0.1:4001")


def test_rejects_inconsistent_timeouts() -> None:
    assert "heartbeat_interval_ms" in settings_error("--lease-ms", "150")
    assert "election_timeout_ms" in settings_error("--lease-ms", "800")
    assert "less than lease_ms" in settings_error("--max-drift-ms", "300")


@pytest.mark.parametrize("host", ["0.0.0.0", "10.0.0.1", "[::]", "example.org"])
def test_non_loopback_address_requires_tls_or_insecure(host: str) -> None:
    assert "--insecure" in settings_error("--listen", f"{host}:4001")


@pytest.mark.parametrize("host", ["127.0.0.1", "127.3.2.1", "localhost", "[::1]"])
def test_accepts_loopback_address(host: str) -> None:
    assert parse_settings("--listen", f"{host}:4001").listen == f"{host}:4001"


def test_rejects_advertising_wildcard_address() -> None:
    assert "--advertise" in settings_error("--listen", "0.0.0.0:4001", "--insecure")


def test_bootstrap_expect_requires_join() -> None:
    assert "--join" in settings_error("--bootstrap-expect", "3")
    assert parse_settings("--bootstrap-expect", "1").bootstrap_expect == 1


def test_console_requires_loopback_address_or_tls() -> None:
    assert "--console requires --http" in settings_error("--console")
    assert parse_settings("--console", "--http", "127.0.0.1:4080").console
    assert "without encryption" in settings_error("--console", "--http", "10.0.0.1:4080")
    assert parse_settings("--console", "--http", "10.0.0.1:4080", "--insecure").console


def test_console_on_non_loopback_address_requires_login() -> None:
    tls = ("--tls-cert", "c", "--tls-key", "k", "--tls-ca", "a", "--console")
    assert not requires_login(parse_settings(*tls, "--http", "127.0.0.1:4080"))
    assert requires_login(parse_settings(*tls, "--http", "10.0.0.1:4080"))
    assert not requires_login(parse_settings(*tls, "--http", "10.0.0.1:4080", "--insecure"))
