"""Precedence and validation of settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftsql.server.settings import (
    SETTINGS,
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
