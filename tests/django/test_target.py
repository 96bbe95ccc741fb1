"""The target that an entry in `DATABASES` selects."""

from typing import Any

import pytest

pytest.importorskip("django")

from raftsql_driver.conninfo import ConnInfo, parse
from tests.django.conftest import configured

from django.core.exceptions import ImproperlyConfigured  # isort: skip
from django.db.utils import ConnectionHandler  # isort: skip

REAL = "raftsql://root:secret@real:1/shop?sslrootcert=ca.crt"


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    configured()
    monkeypatch.setenv("RAFTSQL_URL", REAL)


def target(entry: Any) -> ConnInfo:
    """Return the target of a connection, and check that `dbshell` gets the same one."""
    database = ConnectionHandler({"default": {"ENGINE": "raftsql.django", **entry}})["default"]
    options = database.get_connection_params()
    address = parse(options.pop("url"), options | {"autocommit": None, "check_same_thread": None})
    command, environment = database.client.settings_to_cmd_args_env(database.settings_dict, ["-q"])
    assert command == ["raftsql", "-q"], "other users can see a command line"
    assert parse(environment["RAFTSQL_URL"]) == address
    return address


@pytest.mark.parametrize(
    ("entry", "url"),
    [
        ({"NAME": "raftsql://"}, REAL),
        ({"NAME": "orders"}, REAL.replace("shop", "orders")),
        ({"NAME": "orders", "HOST": "a"}, "a/orders"),
        ({"NAME": "orders", "HOST": "::1", "PORT": 5}, "[::1]:5/orders"),
        ({"NAME": "orders", "OPTIONS": {"host": "a,b"}}, "a,b/orders"),
        ({"NAME": "main", "HOST": "a", "OPTIONS": {"host": ["b", "c"]}}, "a,b,c"),
        ({"NAME": "raftsql://a/", "OPTIONS": {"host": "b", "timeout": None}}, "b"),
        ({"NAME": "raftsql://a/", "USER": "ada", "PASSWORD": "p&q"}, "ada:p%26q@a"),
    ],
)
def test_settings_select_target(entry: dict[str, Any], url: str) -> None:
    assert target(entry) == parse(url)


@pytest.mark.parametrize(
    ("entry", "setting"),
    [
        ({}, "NAME"),
        ({"NAME": None}, "NAME"),
        ({"NAME": "", "HOST": "a"}, "NAME"),
        ({"NAME": "ada:secret@a"}, "NAME"),
        ({"NAME": REAL, "HOST": "a"}, "HOST"),
        ({"NAME": "main", "PORT": 5}, "PORT"),
        ({"NAME": "raftsql://test/", "OPTIONS": {"url": REAL}}, "OPTIONS"),
    ],
)
def test_error_names_setting(entry: dict[str, Any], setting: str) -> None:
    with pytest.raises(ImproperlyConfigured, match=setting) as caught:
        target(entry)
    assert "secret" not in str(caught.value)


DATABASE_URL = "raftsql://app:p%40%2F%3A+%25%23@a:1/orders?host=b:2,c:3&sslrootcert=/ca&timeout=5"


def test_dj_database_url_keeps_whole_url() -> None:
    helper = pytest.importorskip("dj_database_url")
    helper.register("raftsql", "raftsql.django")
    assert target(helper.parse(DATABASE_URL)) == parse(DATABASE_URL)


def test_django_environ_keeps_whole_url() -> None:
    entry = pytest.importorskip("environ").Env.db_url_config(DATABASE_URL, engine="raftsql.django")
    assert target(entry) == parse(DATABASE_URL)
