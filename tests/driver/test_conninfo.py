"""Parsing of URLs and connection options, and the errors for invalid values."""

import ssl
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql_driver.conninfo import LEVELS, ConnInfo, parse, tls_context, to_url
from raftsql_driver.errors import InterfaceError, ProgrammingError
from tests.support.certificates import Authority


@pytest.fixture(autouse=True)
def _no_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAFTSQL_URL", raising=False)


@pytest.mark.parametrize(
    ("url", "nodes"),
    [
        ("raftsql://", ("127.0.0.1:4001",)),
        ("raftsql://db", ("db:4001",)),
        ("raftsql://db:5/", ("db:5",)),
        ("RAFTSQL://db:5", ("db:5",)),
        ("db:5", ("db:5",)),
        ("a:1,b:2", ("a:1", "b:2")),
        ("raftsql://a:1,b,c:3/", ("a:1", "b:4001", "c:3")),
        ("raftsql://[::1]:5,[fe80::1]/", ("[::1]:5", "[fe80::1]:4001")),
        ("raftsql:///?host=a:1&host=b:2", ("a:1", "b:2")),
        ("raftsql://a:1/?host=b:2,c:3", ("a:1", "b:2", "c:3")),
        ("raftsql://a:1,a:1/", ("a:1",)),
        ("raftsql://me:secret@a:1,b:2/?timeout=5", ("a:1", "b:2")),
    ],
)
def test_parses_all_host_formats(url: str, nodes: tuple[str, ...]) -> None:
    assert parse(url).nodes == nodes


def test_unescapes_user_and_password() -> None:
    address = parse("raftsql://m%40x:p%3A%2Fw@a:1/")
    assert (address.user, address.password) == ("m@x", "p:/w")


def test_repr_hides_password() -> None:
    address = parse("raftsql://me:secret@a:1/")
    assert "secret" not in repr(address) + str(address)
    assert str(address) == "raftsql://me@a:1/"


def test_keywords_override_url_options() -> None:
    address = parse(
        "raftsql://a:1/?consistency=stale&timeout=2.5&autocommit=true&max_staleness=3",
        {"consistency": "session", "timeout": None},
    )
    assert (address.consistency, address.timeout) == ("session", 2.5)
    assert (address.autocommit, address.max_staleness) == (True, 3.0)


def test_hosts_keyword_overrides_url() -> None:
    assert parse(None, {"host": "a:1,b"}).nodes == ("a:1", "b:4001")
    assert parse("raftsql://c:3/?host=d:4", {"host": "a:1"}).nodes == ("a:1",)
    with pytest.raises(ProgrammingError, match="not a list"):
        parse(None, {"host": ["a:1"]})


def test_isolation_level_none_means_autocommit_like_sqlite3() -> None:
    assert parse("raftsql://a:1/?isolation_level=IMMEDIATE", {"isolation_level": None}).autocommit
    assert not parse(None, {"isolation_level": None, "autocommit": False}).autocommit


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("port", "after the host"),
        ("dbname", "put the database in the URL"),
        ("database", "put the database in the URL"),
    ],
)
def test_option_of_another_driver_suggests_equivalent(option: str, expected: str) -> None:
    with pytest.raises(ProgrammingError, match=expected):
        parse(None, {option: 5})


def test_url_may_name_main_database() -> None:
    assert parse("raftsql://a:1/main?timeout=3") == parse("raftsql://a:1/?timeout=3")


def test_default_url_comes_from_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSQL_URL", "raftsql://db:7/?timeout=3")
    assert (parse(None).nodes, parse(None).timeout) == (("db:7",), 3.0)
    assert parse("other:8").nodes == ("other:8",)


REAL = "raftsql://root:secret@real:7/shop?sslrootcert=ca.crt&timeout=3"


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("raftsql://", REAL),
        ("raftsql:///orders", REAL.replace("shop", "orders")),
        ("raftsql://?timeout=4", REAL.replace("=3", "=4")),
        ("raftsql://ada@/", REAL.replace("root:secret", "ada")),
    ],
)
def test_url_without_node_overrides_parts_of_environment(
    monkeypatch: pytest.MonkeyPatch, url: str, expected: str
) -> None:
    monkeypatch.setenv("RAFTSQL_URL", REAL)
    assert parse(url) == parse(expected)


@pytest.mark.parametrize(
    ("url", "host"), [(None, "a"), ("raftsql://", "a"), ("a", None), ("raftsql://?host=a", None)]
)
def test_named_node_takes_nothing_from_environment(
    monkeypatch: pytest.MonkeyPatch, url: str | None, host: str | None
) -> None:
    monkeypatch.setenv("RAFTSQL_URL", REAL)
    assert parse(url, {"host": host}) == ConnInfo(nodes=("a:4001",))


@pytest.mark.parametrize("value", ["", "postgres://a/"])
def test_error_names_invalid_variable(monkeypatch: pytest.MonkeyPatch, value: str) -> None:
    monkeypatch.setenv("RAFTSQL_URL", value)
    with pytest.raises(ProgrammingError, match="RAFTSQL_URL"):
        parse(None)


def test_rejects_database_name_in_place_of_url() -> None:
    with pytest.raises(ProgrammingError, match="raftsql:///orders"):
        parse("orders", {"host": "a"})


@pytest.mark.parametrize(
    "url",
    [
        "raftsql://a:1/",
        "raftsql://a%40b:p%2F%3F%2B%20@[::1]:1/orders?host=b:2,c:3&sslrootcert=/my%20ca%26.crt",
        "raftsql://a:1/?timeout=2.5&autocommit=False&isolation_level=READ%20COMMITTED",
    ],
)
def test_to_url_reverses_parse(url: str) -> None:
    assert to_url(parse(url)) == url


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("", "the URL is empty"),
        (" ", "the URL is empty"),
        ("raftsql://:5000/", "invalid address"),
        ("raftsql://me:secret/", "invalid address"),
        ("host=a user=me password=secret", "invalid address"),
        ("raftsql://me@a:1/orders&password=secret", "invalid database name"),
        ("raftsql://me:secret?a=b@a:1/", "invalid address"),
        ("raftsql://me:5?secret=b@a:1/", "percent-encode"),
        ("raftsql://a:1/?user=me&password=a&secret", "percent-encode"),
        ("http://a:1/", "use raftsql://"),
        ("raftql://a:1/", "use raftsql://"),
        ("raftsql://a:x/", "host:port"),
        ("raftsql://a:0/", "1 to 65535"),
        ("raftsql://a..b/", "invalid address"),
        ("raftsql://a:70000/", "1 to 65535"),
        ("raftsql://a b:1/", "host:port"),
        ("raftsql://::1:5/", "[ipv6]:port"),
        ("raftsql://a:1,/", "host:port"),
        ("raftsql://a:1/../shop", "invalid database name"),
        ("raftsql://a:1/?timeot=5", "did you mean timeout"),
        ("raftsql://a:1/?zzz=5", "unknown option: 'zzz'"),
        ("raftsql://a:1/?timeout=soon", "timeout='soon': expected a non-negative"),
        ("raftsql://a:1/?connect_timeout=0", "positive"),
        ("raftsql://a:1/?timeout=-1", "seconds"),
        ("raftsql://a:1/?timeout=nan", "seconds"),
        ("raftsql://a:1/?consistency=eventual", "linearizable"),
        ("raftsql://a:1/?autocommit=perhaps", "true or false"),
        ("raftsql://a:1/?isolation_level=dirty", "IMMEDIATE"),
        ("raftsql://a:1/?sslmode=prefer", "skip encryption"),
        ("raftsql://a:1/?sslmode=maybe", "verify-full"),
        ("raftsql://a:1/?sslcert=x", "sslkey"),
        ("raftsql://a:1/?sslmode=disable&sslrootcert=x", "cannot be combined"),
        ("raftsql://:secret@a:1/", "without a user"),
        ("raftsql://me:5/secret@a:1/", "write %2F for /"),
        ("raftsql://me:secret?5@a:1/", "and %3F for ?"),
    ],
)
def test_invalid_url_error_includes_hint(url: str, expected: str) -> None:
    with pytest.raises(ProgrammingError) as caught:
        parse(url)
    assert expected in str(caught.value)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("name", ["app.db", ":memory:", "/srv/app", "./x", "file:a?mode=ro"])
def test_rejects_sqlite3_file_name(name: str) -> None:
    with pytest.raises(ProgrammingError, match="not a file name"):
        parse(name)


def test_rejects_non_string_url() -> None:
    with pytest.raises(ProgrammingError, match="not an int"):
        parse(5)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("query", "tls"),
    [
        ("", False),
        ("sslmode=disable", False),
        ("sslmode=require", True),
        ("sslmode=verify-full", True),
        ("sslrootcert=ca.pem", True),
        ("sslcert=c.pem&sslkey=k.pem", True),
    ],
)
def test_tls_is_enabled_by_option_or_certificate(query: str, tls: bool) -> None:
    assert parse(f"raftsql://a:1/?{query}").tls is tls


def test_only_equal_credentials_share_streams() -> None:
    keys = {parse(f"raftsql://{login}a:1/").key for login in ("", "me:x@", "me:y@", "you:x@")}
    assert len(keys) == 4
    assert parse("a:1").key == parse("raftsql://a:1/?timeout=5").key


def test_consistency_levels_map_to_protocol_values() -> None:
    assert list(LEVELS.values()) == [0, 1, 2, 3]
    with pytest.raises(ProgrammingError, match="linearizable, quorum, session, stale"):
        LEVELS["strong"]


@given(st.text())
def test_arbitrary_url_is_parsed_or_rejected(text: str) -> None:
    try:
        address: Any = parse(text)
    except ProgrammingError:
        return
    assert all(":" in node for node in address.nodes)


def test_tls_is_disabled_by_default() -> None:
    assert tls_context(parse("raftsql://db:4001/")) is None
    assert tls_context(parse("raftsql://db:4001/?sslmode=disable")) is None


def test_tls_verifies_certificate_and_host_name(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "ca")
    for url in (f"db:4001/?sslrootcert={authority.certificate}", "db:4001/?sslmode=verify-full"):
        context = tls_context(parse(f"raftsql://{url}"))
        assert context is not None
        assert context.verify_mode is ssl.CERT_REQUIRED
        assert context.check_hostname


def test_error_names_unusable_tls_file(tmp_path: Path) -> None:
    certificate, key = Authority(tmp_path, "ca").sign("program")
    for option in (
        f"sslrootcert={key}",
        f"sslrootcert={tmp_path}/missing",
        f"sslcert={certificate}&sslkey={tmp_path}/missing",
        f"sslcert={key}&sslkey={certificate}",
    ):
        with pytest.raises(InterfaceError, match=str(tmp_path)):
            tls_context(parse(f"raftsql://db:4001/?{option}"))


def test_path_selects_the_database() -> None:
    assert parse("a:1/main") == parse("a:1")
    assert str(parse("a:1/shop/?timeout=5")) == "raftsql://a:1/shop"
    assert parse("a:1/shop").key != parse("a:1").key
