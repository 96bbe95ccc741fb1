"""A plain HOST:PORT selects one node of RAFTSQL_URL."""

from dataclasses import replace

import pytest

from raftsql_driver.conninfo import parse
from raftsql_shell.credentials import parse_and_prompt

CLUSTER = "raftsql://a%40b:p%2F%3F+@db1,[::1]:4002/x?sslrootcert=my%20ca.crt&host=db3&replica=data"


@pytest.mark.parametrize("url", ["db1", "db1:4001", "[::1]:4002", "db3:4001,db1"])
def test_listed_address_gets_credentials(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSQL_URL", CLUSTER)
    assert parse_and_prompt(url) == replace(parse(CLUSTER), nodes=parse(url).nodes, replica="")


@pytest.mark.parametrize(
    "url", ["other", "db1:4002", "db1,other", "raftsql://db1/", "ann:x@db1", "db1?host=other"]
)
def test_other_url_gets_no_credentials(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSQL_URL", CLUSTER)
    assert parse_and_prompt(url) == parse(url)


def test_invalid_default_url_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSQL_URL", "postgres://db1/")
    assert parse_and_prompt("db1") == parse("db1")
