"""Configuration sources, --print-config, reloading, and the generated reference table."""

import argparse
import tomllib
from pathlib import Path

import pytest
from pyrage.x25519 import Identity

from raftsql.cli import main
from raftsql.server.settings import (
    ADDRESS,
    SETTINGS,
    Setting,
    add_flags,
    as_toml,
    format_configuration,
    is_loopback,
    merge_reloaded,
    table,
)
from tests.support.archive import KEY, write_key_file
from tests.support.server import parse_configuration, parse_settings, settings_error

ROOT = Path(__file__).parent.parent.parent


def test_records_source_of_each_setting(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text("priority = 1\n")
    sources = parse_configuration(
        "--config", str(file), "--node-id", "3", RAFTSQL_ELECTION_TIMEOUT_MS="900"
    ).sources
    assert sources["priority"] == str(file)
    assert sources["node_id"] == "--node-id"
    assert sources["election_timeout_ms"] == "RAFTSQL_ELECTION_TIMEOUT_MS"
    assert sources["advertise"] == "same as listen"
    assert sources["nondeterminism"] == "default"


def test_mode_is_rejected_with_name_of_setting(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('mode = "strict"\n')
    assert "nondeterminism" in settings_error("--config", str(file))
    assert "nondeterminism" in settings_error("--mode", "strict")
    assert "nondeterminism" in settings_error(RAFTSQL_MODE="strict")


def test_printed_configuration_round_trips(tmp_path: Path) -> None:
    first = parse_configuration(
        "--join", "a:1,b:2", "--data-dir", 'odd "directory" ü', "--insecure", "--node-id", "7"
    )
    file = tmp_path / "printed.toml"
    file.write_text(format_configuration(first))
    assert parse_settings("--config", str(file)) == first.settings
    assert "# not set" in format_configuration(parse_configuration())


def test_expands_home_in_every_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    key = Path(write_key_file(tmp_path))
    flags = "--data-dir", "~/data", "--archive-key-file", f"~/{key.name}"
    settings = parse_settings(*flags, RAFTSQL_ARCHIVE_TO="~/archive", RAFTSQL_AUDIT_LOG="logs/~")
    assert settings.data_dir == tmp_path / "data"
    assert settings.archive_to == str(tmp_path / "archive")
    assert settings.archive_key_file == str(key)
    assert settings.secret_file == str(tmp_path / ".raftsql/secret")
    assert settings.audit_log == "logs/~"


def test_missing_home_directory_names_the_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    assert "secret_file" in settings_error()
    assert parse_settings("--secret-file", "/etc/secret").secret_file == "/etc/secret"


def test_redacts_password_in_url(tmp_path: Path) -> None:
    key = "--archive-key-file", write_key_file(tmp_path)
    text = format_configuration(
        parse_configuration("--archive-to", "https://user:hunter2@host/there", *key)
    )
    assert "hunter2" not in text
    assert "hunter2" not in settings_error("--archive-to", "file://user:hunter2@host/there")
    assert 'archive_to = "https://********@host/there"' in text


def test_archive_requires_valid_key_file(tmp_path: Path) -> None:
    archive, file = ("--archive-to", str(tmp_path)), tmp_path / "key"
    assert "archive_key_file" in settings_error(*archive)
    assert str(file) in settings_error(*archive, "--archive-key-file", str(file))
    for content in "", "too short", str(Identity.generate()), str(Identity.generate().to_public()):
        file.write_text(content)
        assert str(file) in settings_error(*archive, "--archive-key-file", str(file))


def test_error_does_not_repeat_key_that_was_given_as_path(tmp_path: Path) -> None:
    for key in KEY.decode(), str(Identity.generate()):
        assert key not in settings_error("--archive-to", str(tmp_path), "--archive-key-file", key)


def test_archive_recipients_must_be_public_keys() -> None:
    identity = Identity.generate()
    keys = str(identity.to_public()), str(Identity.generate().to_public())
    assert parse_settings("--archive-recipients", ",".join(keys)).archive_recipients == keys
    for invalid in "", keys[0][:-1], str(identity):
        message = settings_error("--archive-recipients", invalid)
        assert "--archive-recipients" in message
        assert str(identity) not in message


def test_print_config_prints_settings_and_exits(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(["serve", "--print-config", "--node-id", "4"]) == 0
    out = capsys.readouterr().out
    assert tomllib.loads(out)["node_id"] == 4
    assert "# --node-id" in out
    assert main.main(["serve", "--print-config", "--node-id", "x"]) == 2
    assert "--node-id: invalid value: 'x'" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("elektion_timeout_ms = 3", "did you mean 'election_timeout_ms'?"),
        ("election-timeout-ms = 3", "did you mean 'election_timeout_ms'?"),
        ("election_timeout_ms = true", "number of milliseconds"),
        ("election_timeout_ms = 1.5", "number of milliseconds"),
        ("archive_retention_days = 0", "minimum is 1"),
        ("max_drift_ms = -1", "minimum is 0"),
        ("priority = 3000000000", "maximum is 2147483647"),
        ("nondeterminism = 'loose'", "pinned or strict"),
        ("insecure = 'perhaps'", "true or false"),
        ("archive_to = 3", "quoted string"),
        ("data_dir = 3", "quoted string"),
        ("listen = 4001", "host:port"),
        ("join = 3", "host:port"),
    ],
)
def test_invalid_value_in_file_gets_hint(tmp_path: Path, line: str, hint: str) -> None:
    file = tmp_path / "node.toml"
    file.write_text(line)
    assert hint in settings_error("--config", str(file))


def test_warns_about_misspelled_variable_but_not_unrelated_one() -> None:
    (warning,) = parse_configuration(RAFTSQL_LISTNE="h:1", RAFTSQL_PORT="tcp://10.0.0.1:1").warnings
    assert warning.endswith("did you mean RAFTSQL_LISTEN?")
    assert parse_configuration(RAFTSQL_URL="raftsql://h:1/").warnings == ()


def test_reload_applies_only_reloadable_settings() -> None:
    running = parse_settings()
    wanted = parse_settings(
        "--log-level", "debug", "--election-timeout-ms", "900", "--archive-retention-days", "3"
    )
    merged, changed, need_restart = merge_reloaded(running, wanted)
    assert changed == ["archive_retention_days", "log_level"]
    assert (merged.log_level, merged.archive_retention_days, merged.election_timeout_ms) == (
        "debug",
        3,
        750,
    )
    assert need_restart == ["election_timeout_ms"]


def test_rejects_same_address_for_http_and_listen() -> None:
    assert "--http and --listen" in settings_error("--http", "127.0.0.1:4001")
    assert is_loopback("[::1]:1")
    assert not is_loopback("10.0.0.1:1")


def test_reference_table_is_up_to_date() -> None:
    assert table() in (ROOT / "docs/reference/configuration.md").read_text(), "run make generate"


@pytest.mark.parametrize("setting", SETTINGS, ids=lambda s: s.name)
def test_every_setting_has_flag_variable_and_table_row(setting: Setting) -> None:
    parser = argparse.ArgumentParser(prog="x")
    add_flags(parser)
    assert setting.flag in parser.format_help()
    assert setting.variable == "RAFTSQL_" + setting.name.upper()
    assert f"| `{setting.name}` |" in table()


def test_example_file_in_docs_is_valid(tmp_path: Path) -> None:
    page = (ROOT / "docs/reference/configuration.md").read_text()
    file = tmp_path / "example.toml"
    file.write_text(page.split("```toml\n")[1].split("```")[0])
    key = "--archive-key-file", write_key_file(tmp_path)
    assert parse_settings("--config", str(file), *key).bootstrap_expect == 3


def test_as_toml_round_trips() -> None:
    values = ("a\nb\\", ("x", "y"), True, 3, Path("/p"))
    for value in values:
        read = tomllib.loads(f"v = {as_toml(value)}")["v"]
        expected = list(value) if isinstance(value, tuple) else value
        assert read == (str(value) if isinstance(value, Path) else expected)


def test_rejects_binary_or_missing_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes(b"\xff\xfe")
    assert "not valid UTF-8" in settings_error("--config", str(file))
    absent = tmp_path / "absent"
    assert f"{absent}: No such file" in settings_error("--config", str(absent))


def test_parsing_address_does_not_resolve_it() -> None:
    assert ADDRESS.read("nowhere.invalid:1") == "nowhere.invalid:1"
