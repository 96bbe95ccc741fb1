"""Tests of request validation, which rejects invalid requests before they reach the replica."""

from contextlib import closing

import apsw
import pytest

from raftsql.session import admission
from raftsql.session.admission import Admission, AdmittedRequest
from raftsql.sql.classify import DeterminismMode, StatementKind
from raftsql.sql.commands import decode_script
from raftsql.sql.request_checks import RejectedValue, StatementCache
from raftsql_common.frames import Run, encode
from raftsql_common.stored_types import ErrorCode, Failed, Many, Statement, Work
from raftsql_common.tokens import Control


@pytest.fixture
def validator() -> Admission:
    return Admission(StatementCache())


def single(sql: str, *parameters: object) -> Run:
    return Run(1, Work.EXECUTE, encode(Statement(sql, list(parameters))))


def script(*texts: str) -> Run:
    return Run(1, Work.SCRIPT, encode([Statement(text) for text in texts]))


def admitted(validator: Admission, run: Run) -> AdmittedRequest:
    request = validator.admit(run)
    assert isinstance(request, AdmittedRequest), f"rejected: {request}"
    return request


def rejected(validator: Admission, run: Run) -> Failed:
    failed = validator.admit(run)
    assert isinstance(failed, Failed), f"admitted: {failed}"
    return failed


def test_write_keeps_encoded_body_from_client(validator: Admission) -> None:
    run = single("INSERT INTO t VALUES (?)", 1)
    request = admitted(validator, run)
    assert (request.kind, request.work, request.body) == (
        StatementKind.WRITE,
        Work.EXECUTE,
        run.body,
    )


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("DELETE FROM t; -- comment", "DELETE FROM t;"),
        ("DELETE FROM t;\f", "DELETE FROM t;"),
        ("DELETE FROM t -- comment\n;;\n", "DELETE FROM t -- comment\n;;\n"),
        ("SELECT '; -- text'", "SELECT '; -- text'"),
        ("ALTER TABLE t ADD b -- comment", "ALTER TABLE t ADD b"),
        ("ALTER TABLE t ADD b /* closed */ -- comment\n; /**/", "ALTER TABLE t ADD b"),
        ("ALTER TABLE t ALTER b SET NOT NULL /* open", "ALTER TABLE t ALTER b SET NOT NULL"),
        ("ALTER TABLE t ADD b /* closed */;", "ALTER TABLE t ADD b /* closed */;"),
    ],
)
def test_removes_harmful_end_of_statement(validator: Admission, sql: str, expected: str) -> None:
    assert admitted(validator, single(sql)).body == single(expected).body


@pytest.mark.parametrize("end", ["-- comment\n;", "/* comment", "/*;"])
@pytest.mark.parametrize("change", ["ADD b", "ALTER a SET NOT NULL"])
def test_comment_after_alter_keeps_constraints(validator: Admission, change: str, end: str) -> None:
    request = admitted(validator, script(f"ALTER TABLE t {change} {end}"))
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute("CREATE TABLE t(a, CHECK (a > 0) /**/\n)")
        connection.execute(decode_script(request.body)[0].sql)
        with pytest.raises(apsw.ConstraintError, match="CHECK"):
            connection.execute("INSERT INTO t(a) VALUES (0)")


def test_rejects_nondeterministic_statement_with_position(validator: Admission) -> None:
    failed = rejected(validator, single("ATTACH 'x' AS y"))
    assert failed.error_code is ErrorCode.NONDETERMINISTIC
    assert failed.position == 0


@pytest.mark.parametrize("work", [0, 4, 99])
def test_rejects_unknown_request_type(validator: Admission, work: int) -> None:
    with pytest.raises(RejectedValue, match="unknown request type"):
        validator.admit(Run(1, work, b""))


@pytest.mark.parametrize("body", [b"", b"\x01", b"\xc1", encode([1, 2]), encode(["x", 5])])
@pytest.mark.parametrize("work", [Work.EXECUTE, Work.MANY, Work.SCRIPT])
def test_rejects_malformed_body(validator: Admission, work: Work, body: bytes) -> None:
    with pytest.raises(RejectedValue):
        validator.admit(Run(1, work, body))


def test_rejects_too_many_parameters(validator: Admission) -> None:
    with pytest.raises(RejectedValue, match="32766"):
        validator.admit(single("INSERT INTO t VALUES (?)", *[1] * 1_000_000))


def test_rejects_oversized_body_before_decoding(
    validator: Admission, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "MAX_BODY_BYTES", 100)
    with pytest.raises(RejectedValue, match="maximum 100"):
        validator.admit(Run(1, Work.EXECUTE, b"\xc1" * 101))


def test_rejects_oversized_statement_before_parsing(
    validator: Admission, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftsql.sql.request_checks.MAX_STATEMENT_CHARACTERS", 20)
    long = "SELECT " + "1" * 20
    many = Run(1, Work.MANY, encode(Many(long, [])))
    for run in (single(long), many, script("SELECT 1", long)):
        with pytest.raises(RejectedValue, match="parameters"):
            validator.admit(run)
    with pytest.raises(RejectedValue, match=r"\b20\b"):
        validator.examine(long, DeterminismMode.PINNED)


def test_limits_total_script_length(validator: Admission, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "MAX_SCRIPT_CHARACTERS", 20)
    with pytest.raises(RejectedValue, match="script"):
        validator.admit(script("SELECT 1234", "SELECT 5678"))


def test_rejects_executemany_of_query(validator: Admission) -> None:
    failed = rejected(validator, Run(1, Work.MANY, encode(Many("SELECT ?", [[1]]))))
    assert "execute" in failed.message


@pytest.mark.parametrize("sql", ["DROP TABLE IF EXISTS t", "ANALYZE", "PRAGMA user_version = 1"])
def test_rejects_executemany_of_write_that_is_not_dml(validator: Admission, sql: str) -> None:
    failed = rejected(validator, Run(1, Work.MANY, encode(Many(sql, [[], []]))))
    assert "supports only" in failed.message


def test_limits_statements_per_script(
    validator: Admission, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A script with more than `MAX_STATEMENTS` statements is rejected.

    Every node applies the same limit when it decodes the script's log entry.
    """
    monkeypatch.setattr(admission, "MAX_STATEMENTS", 3)
    admitted(validator, script("SELECT 1; SELECT 2;", "SELECT 3"))
    with pytest.raises(RejectedValue, match="too many statements"):
        validator.admit(script("SELECT 1; SELECT 2; SELECT 3;", "SELECT 4"))


def test_splits_script_into_statements(validator: Admission) -> None:
    request = admitted(
        validator, script("INSERT INTO t VALUES (1); ; INSERT INTO t VALUES (2) -- end")
    )
    assert request.work is Work.SCRIPT
    assert [s.sql for s in decode_script(request.body)] == [s.sql for s in request.statements]
    assert len(request.statements) == 2


def test_drops_begin_and_commit_from_script(validator: Admission) -> None:
    request = admitted(validator, script("BEGIN; INSERT INTO t VALUES (1); COMMIT"))
    assert [s.sql for s in request.statements] == ["INSERT INTO t VALUES (1)"]
    assert request.info.control is Control.NONE, "a script must not end an enclosing transaction"


@pytest.mark.parametrize("text", ["ROLLBACK", "SAVEPOINT s", "RELEASE s"])
def test_rejects_rollback_and_savepoints_in_script(validator: Admission, text: str) -> None:
    assert "script" in rejected(validator, script("INSERT INTO t VALUES (1)", text)).message


def test_one_invalid_statement_rejects_whole_script(validator: Admission) -> None:
    failed = rejected(validator, script("INSERT INTO t VALUES (1); DETACH y"))
    assert failed.error_code is ErrorCode.NONDETERMINISTIC


def test_validates_in_either_mode(validator: Admission) -> None:
    text = "INSERT INTO t VALUES (random())"
    assert validator.examine(text, DeterminismMode.PINNED).kind is StatementKind.WRITE
    assert validator.examine(text, DeterminismMode.STRICT).kind is StatementKind.REJECTED
    assert admitted(validator, single(text)).kind is StatementKind.WRITE


@pytest.mark.parametrize(
    ("sql", "prefix"),
    [
        ("\\d t", 'unrecognized token: "\\"'),
        ("SELECT 'open", 'unrecognized token: "\'open"'),
        ("FOO bar", 'near "FOO": syntax error'),
    ],
)
def test_syntax_errors_use_sqlite_wording(validator: Admission, sql: str, prefix: str) -> None:
    failed = rejected(validator, single(sql))
    assert (failed.error_code, failed.code) == (ErrorCode.SQL, 1)
    assert failed.message.startswith(prefix)


def test_syntax_error_has_hint_only_for_statement_of_another_database(validator: Admission) -> None:
    assert rejected(validator, single("selec 1")).message == 'near "selec": syntax error'
    assert "; use DELETE FROM" in rejected(validator, single("TRUNCATE t")).message
