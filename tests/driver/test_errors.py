"""The mapping from error codes to exception classes, and compatibility with sqlite3."""

import pickle
import sqlite3
from contextlib import closing

import pytest

from raftsql_common.frames import ErrorResponse
from raftsql_common.stored_types import ErrorCode, Failed
from raftsql_driver import errors
from raftsql_driver.errors import (
    CLASS_BY_ERROR_CODE,
    NAMES,
    TRANSIENT,
    from_error_response,
    from_failed,
    from_sqlite,
    hint,
)


def test_every_error_code_has_exception_class() -> None:
    assert set(CLASS_BY_ERROR_CODE) == set(ErrorCode)


@pytest.mark.parametrize(
    ("code", "kind", "name"),
    [
        (1, errors.OperationalError, "SQLITE_ERROR"),
        (18, errors.DataError, "SQLITE_TOOBIG"),
        (19, errors.IntegrityError, "SQLITE_CONSTRAINT"),
        (2067, errors.IntegrityError, "SQLITE_CONSTRAINT_UNIQUE"),
        (1299, errors.IntegrityError, "SQLITE_CONSTRAINT_NOTNULL"),
        (787, errors.IntegrityError, "SQLITE_CONSTRAINT_FOREIGNKEY"),
        (20, errors.IntegrityError, "SQLITE_MISMATCH"),
        (25, errors.ProgrammingError, "SQLITE_RANGE"),
        (11, errors.DatabaseError, "SQLITE_CORRUPT"),
        (9, errors.OperationalError, "SQLITE_INTERRUPT"),
        (99 << 8 | 19, errors.IntegrityError, "SQLITE_CONSTRAINT"),
    ],
)
def test_sqlite_codes_map_to_exception_classes(code: int, kind: type, name: str) -> None:
    error = from_sqlite(code, "no", 7)
    assert type(error) is kind
    assert (error.sqlite_errorcode, error.sqlite_errorname) == (code, name)
    assert (str(error), error.position) == ("no", 7)


def test_error_code_and_name_match_sqlite3() -> None:
    database = sqlite3.connect(":memory:")
    database.execute("CREATE TABLE t(a UNIQUE)")
    with pytest.raises(sqlite3.IntegrityError) as theirs:
        database.execute("INSERT INTO t VALUES(1), (1)")
    database.close()
    ours = from_sqlite(theirs.value.sqlite_errorcode, "")
    assert ours.sqlite_errorname == theirs.value.sqlite_errorname


@pytest.mark.parametrize(
    ("sql", "has_hint"), [("SELECT %s", True), ("SELECT %(name)s", True), ("SELECT )", False)]
)
def test_suggests_question_mark_for_percent_placeholder(sql: str, has_hint: bool) -> None:
    with closing(sqlite3.connect(":memory:")) as database, pytest.raises(sqlite3.Error) as caught:
        database.execute(sql)
    message = str(from_sqlite(sqlite3.SQLITE_ERROR, str(caught.value)))
    assert message.startswith(str(caught.value))
    assert ("?" in message) == has_hint


def test_error_includes_position_in_statement() -> None:
    failed = Failed(ErrorCode.NONDETERMINISTIC, 0, "nondeterministic function", 12)
    error = from_failed(failed)
    assert isinstance(error, errors.NotSupportedError)
    assert error.position == 12
    assert (
        from_error_response(ErrorResponse(1, ErrorCode.BAD_REQUEST, "no", position=3)).position == 3
    )


def test_exception_hierarchy_follows_pep_249() -> None:
    for name in ("DataError", "OperationalError", "IntegrityError", "InternalError"):
        assert issubclass(getattr(errors, name), errors.DatabaseError)
    assert issubclass(errors.DatabaseError, errors.Error)
    assert issubclass(errors.InterfaceError, errors.Error)
    assert not issubclass(errors.Warning, errors.Error)
    for name in ("OutcomeUnknown", "SerializationFailure", "Unavailable", "TimedOut"):
        assert issubclass(getattr(errors, name), errors.OperationalError)


def test_errors_can_be_pickled() -> None:
    error = pickle.loads(pickle.dumps(from_sqlite(2067, "UNIQUE constraint failed", 3)))
    assert isinstance(error, errors.IntegrityError)
    assert (error.sqlite_errorname, error.position) == ("SQLITE_CONSTRAINT_UNIQUE", 3)


def test_error_names_match_sqlite3() -> None:
    theirs = {
        getattr(sqlite3, name): name
        for name in dir(sqlite3)
        if name.startswith(("SQLITE_CONSTRAINT", "SQLITE_BUSY", "SQLITE_IOERR", "SQLITE_ERROR"))
    }
    assert len(theirs) > 40
    assert {code: NAMES.get(code) for code in theirs} == theirs


def test_transient_errors_guarantee_write_was_not_applied() -> None:
    assert ErrorCode.OUTCOME_UNKNOWN not in TRANSIENT
    assert ErrorCode.TIMEOUT not in TRANSIENT


def test_unknown_code_from_newer_server_is_an_error() -> None:
    assert isinstance(from_error_response(ErrorResponse(1, 99, "new")), errors.OperationalError)


def test_sqlite_failure_without_code_is_database_error() -> None:
    assert type(from_failed(Failed(ErrorCode.SQL, 0, "odd"))) is errors.DatabaseError


@pytest.mark.parametrize(
    ("details", "tls", "expected"),
    [
        ("the other side closed the connection before the handshake", False, "?sslrootcert=FILE"),
        ("Tls handshake failed: SSL_ERROR_SSL: WRONG_VERSION_NUMBER", True, "remove sslrootcert"),
        (
            "CERTIFICATE_VERIFY_FAILED: unable to get local issuer certificate",
            True,
            "set sslrootcert",
        ),
        ("CERTIFICATE_VERIFY_FAILED: certificate has expired", True, "has expired"),
        ("CERTIFICATE_VERIFY_FAILED: certificate is not yet valid", True, "clock"),
        (
            "CERTIFICATE_VERIFY_FAILED: Hostname mismatch, certificate is not valid for 'db'.",
            True,
            "not valid for this host name",
        ),
    ],
)
def test_connection_error_includes_tls_hint(details: str, tls: bool, expected: str) -> None:
    assert expected in hint(details, tls=tls)


def test_unreachable_node_has_no_tls_hint() -> None:
    for tls in (True, False):
        assert hint("Connection refused", tls=tls) == ""


def test_timeout_is_not_builtin_timeout_error() -> None:
    for kind in (errors.TimedOut, errors.PoolTimeout):
        error = kind("timed out")
        assert not isinstance(error, TimeoutError)
        assert str(pickle.loads(pickle.dumps(error))) == "timed out"
