"""Tests of roles, grants, passwords and tokens on a single node."""

import json
from typing import Any

import pytest

import raftsql
from raftsql_proto import users_pb2
from raftsql_shell.output import CommandError
from tests.support.secure_cluster import PASSWORDS, Secured

pytestmark = pytest.mark.e2e

FORBIDDEN_FOR_ANN = [
    "SELECT * FROM secrets",
    "SELECT 1 FROM secrets",
    "SELECT count(*) FROM secrets",
    "SELECT * FROM orders, secrets",
    "SELECT (SELECT what FROM secrets)",
    "WITH s AS (SELECT * FROM secrets) SELECT * FROM s",
    "SELECT * FROM orders WHERE what IN (SELECT what FROM secrets)",
    "EXPLAIN SELECT * FROM secrets",
    "SELECT * FROM seen",
    "SELECT * FROM sqlite_stat1",
    "SELECT * FROM dbstat",
    "INSERT INTO prices VALUES ('b', 1)",
    "INSERT INTO orders SELECT 2, what FROM secrets",
    "UPDATE orders SET what = (SELECT what FROM secrets)",
    "UPDATE orders SET what = s.what FROM secrets s",
    "DELETE FROM prices",
    "DELETE FROM secrets WHERE what = 'x'",
    "INSERT INTO traced VALUES (1)",
    "CREATE TABLE more(a)",
    "CREATE TRIGGER t AFTER INSERT ON orders BEGIN DELETE FROM secrets; END",
    "CREATE VIEW v AS SELECT * FROM secrets",
    "CREATE INDEX i ON orders(what)",
    "ALTER TABLE orders ADD COLUMN more",
    "DROP TABLE orders",
    "REINDEX",
    "ANALYZE",
    "VACUUM",
    "PRAGMA user_version = 7",
]


@pytest.fixture(scope="module")
def traps(secured: Secured) -> Secured:
    """Add a view and a trigger that access a table for which ann has no permission."""
    with secured.connect("root") as root:
        root.executescript(
            "CREATE VIEW seen AS SELECT * FROM secrets; CREATE TABLE traced(a);"
            "CREATE TRIGGER trap AFTER INSERT ON traced BEGIN INSERT INTO secrets VALUES (new.a);"
            " END; CREATE INDEX by_price ON prices(price); ANALYZE"
        )
    secured.change("ann", grant=users_pb2.GrantPermission(role="ROLE_READ", table="seen"))
    secured.change("ann", grant=users_pb2.GrantPermission(role="ROLE_WRITE", table="traced"))
    return secured


def contents(secured: Secured) -> Any:
    with secured.connect("root") as root:
        tables = ("orders", "prices", "secrets", "traced", "sqlite_schema")
        return [root.execute(f"SELECT * FROM {table}").fetchall() for table in tables]


@pytest.mark.parametrize("sql", FORBIDDEN_FOR_ANN)
def test_rejects_every_access_without_permission(traps: Secured, sql: str) -> None:
    before = contents(traps)
    with traps.connect("ann") as ann:
        with pytest.raises(raftsql.ProgrammingError, match="user ann may not"):
            ann.execute(sql)
        if not sql.startswith("VACUUM"):
            ann.execute("BEGIN IMMEDIATE")
            with pytest.raises(
                raftsql.DatabaseError, match=r"user ann may not|dbstat is not allowed"
            ):
                ann.execute(sql)
            ann.execute("ROLLBACK")
    assert contents(traps) == before


@pytest.mark.smoke
def test_allows_access_with_permission(traps: Secured) -> None:
    with traps.connect("ann") as ann:
        assert ann.execute("SELECT price FROM prices").fetchall() == [(7,)]
        assert ann.execute("WITH c AS (SELECT 1) SELECT count(*) FROM c").fetchall() == [(1,)]
        assert ann.execute("SELECT value FROM json_each('[5]')").fetchall() == [(5,)]
        ann.execute("INSERT INTO orders VALUES (9, 'nine')")
        ann.executemany("INSERT INTO orders VALUES (?, ?)", [(n, "x") for n in range(20, 60)])
        ann.execute("BEGIN")
        ann.execute("UPDATE orders SET what = 'ten' WHERE id = 9")
        ann.execute("COMMIT")
        assert ann.execute("SELECT what FROM orders WHERE id = 9").fetchall() == [("ten",)]
        ann.execute("DELETE FROM orders WHERE id > 1")


def test_cached_statement_is_authorized_for_each_user(traps: Secured) -> None:
    text = "INSERT INTO secrets VALUES ('by root')"
    with traps.connect("root") as root, traps.connect("ann") as ann:
        for _ in range(4):
            root.execute(text)
            with pytest.raises(raftsql.ProgrammingError, match="ann may not write to secrets"):
                ann.execute(text)
        root.execute("DELETE FROM secrets WHERE what = 'by root'")


@pytest.mark.smoke
def test_revoke_takes_effect_immediately(traps: Secured) -> None:
    with traps.connect("ann") as ann:
        ann.execute("SELECT * FROM prices").fetchall()
        traps.change("ann", revoke=users_pb2.RevokePermission(table="prices"))
        with pytest.raises(raftsql.ProgrammingError):
            ann.execute("SELECT * FROM prices")
    traps.change("ann", grant=users_pb2.GrantPermission(role="ROLE_READ", table="prices"))


def test_open_transaction_does_not_block_revoke(traps: Secured) -> None:
    with traps.connect("ann", autocommit=False) as ann:
        ann.execute("INSERT INTO orders VALUES (77, 'held')")
        traps.change("ann", revoke=users_pb2.RevokePermission(table="orders"))
        with pytest.raises(raftsql.OperationalError, match="permissions are being changed"):
            ann.execute("INSERT INTO orders VALUES (78, 'held')")
        ann.rollback()
    traps.change("ann", grant=users_pb2.GrantPermission(role="ROLE_WRITE", table="orders"))
    with traps.connect("root") as root:
        assert root.execute("SELECT * FROM orders WHERE what = 'held'").fetchall() == []


@pytest.mark.smoke
def test_roles_apply_to_all_tables(secured: Secured) -> None:
    secured.change("rita", add=users_pb2.AddUser(password="rita's own word", role="ROLE_READ"))
    with secured.connect("rita", "rita's own word") as rita:
        assert rita.execute("SELECT what FROM secrets").fetchall() == [("hidden",)]
        with pytest.raises(raftsql.ProgrammingError):
            rita.execute("INSERT INTO secrets VALUES (1)")
        secured.change("rita", grant=users_pb2.GrantPermission(role="ROLE_WRITE"))
        rita.execute("CREATE TABLE of_rita(a)")
        rita.execute("DROP TABLE of_rita")
    with pytest.raises(CommandError, match="admin"):
        secured.change("eva", "eva", grant=users_pb2.GrantPermission(role="ROLE_ADMIN"))
    secured.change("rita", remove=True)


def test_password_change_and_removal_invalidate_connections(secured: Secured) -> None:
    secured.change("tom", add=users_pb2.AddUser(password="tom's first word", role="ROLE_READ"))
    with secured.connect("tom", "tom's first word") as tom:
        tom.execute("SELECT 1")
        secured.change("tom", password="tom's second word")
        with pytest.raises(raftsql.AuthenticationFailed):
            tom.execute("SELECT 1")
    with pytest.raises(raftsql.AuthenticationFailed):
        secured.connect("tom", "tom's first word")
    with secured.connect("tom", "tom's second word") as tom:
        secured.change("tom", remove=True)
        with pytest.raises(raftsql.AuthenticationFailed):
            tom.execute("SELECT 1")


def test_throttles_password_guessing(secured: Secured) -> None:
    errors = []
    for _ in range(8):
        with pytest.raises((raftsql.AuthenticationFailed, raftsql.Unavailable)) as raised:
            secured.connect("nobody-at-all", "a guess", connect_timeout=5)
        errors.append(str(raised.value))
    assert "invalid user name or password" in errors[0]
    assert any("too many failed logins" in text for text in errors)


def test_logs_contain_no_passwords_or_tokens(secured: Secured) -> None:
    with pytest.raises(raftsql.AuthenticationFailed):
        secured.connect("root", "almost root's own word")
    audit = secured.audit().read_text()
    everything = audit + secured.nodes[0].output() + json.dumps(secured.nodes[0].status())
    for secret in [*PASSWORDS.values(), "almost root's own word", "rt1."]:
        assert secret not in everything
    events = [json.loads(line) for line in audit.splitlines()]
    assert {"login", "user"} <= {event["event"] for event in events}
    assert any(e["event"] == "login" and e["outcome"].startswith("rejected") for e in events)
    keys = "action", "target_user", "role", "table"
    changes = [{k: e[k] for k in keys if k in e} for e in events]
    assert {"action": "add", "target_user": "root", "role": "admin"} in changes
    assert {"action": "grant", "target_user": "ann", "role": "write", "table": "orders"} in changes


def test_errors_and_reprs_contain_no_password(secured: Secured) -> None:
    secret = "a word to be kept"
    with pytest.raises(raftsql.AuthenticationFailed) as raised:
        secured.connect("root", secret)
    connection = secured.connect("root")
    assert secret not in str(raised.value) + repr(raised.value)
    assert PASSWORDS["root"] not in repr(connection) + str(vars(connection))
    connection.close()


def test_watch_shows_only_readable_tables(secured: Secured) -> None:
    with secured.connect("root") as root, secured.connect("ann") as ann:
        with pytest.raises(raftsql.ProgrammingError, match="ann may not read secrets"):
            ann.watch("secrets")
        everything, prices = ann.watch(), ann.watch("prices")
        root.execute("INSERT INTO secrets VALUES ('more')")
        root.execute("UPDATE prices SET price = 8")
        commit = next(everything)
        assert [change.table for change in commit] == ["prices"]
        secured.change("ann", revoke=users_pb2.RevokePermission(table="prices"))
        try:
            root.execute("UPDATE prices SET price = 9")
            with pytest.raises(raftsql.ProgrammingError, match="ann may not read prices"):
                next(prices)
        finally:
            secured.change("ann", grant=users_pb2.GrantPermission(role="ROLE_READ", table="prices"))
