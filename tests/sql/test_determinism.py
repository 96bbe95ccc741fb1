"""The validation result of each sample statement, in pinned and strict mode."""

import pytest

from raftsql.sql.classify import DeterminismMode, Deterministic, Pinned, Rejected, StatementKind
from raftsql.sql.request_checks import statement_info
from tests.sql import statements as s

DETERMINISTIC = [
    *((text, StatementKind.READ) for text in s.lines(s.PURE_READS)),
    *((text, StatementKind.WRITE) for text in s.lines(s.PURE_WRITES)),
    *((text, StatementKind.DDL) for text in s.lines(s.PURE_DEFINITIONS)),
    *((text, StatementKind.MAINTENANCE) for text in s.lines(s.MAINTENANCE)),
    *((text, StatementKind.TRANSACTION) for text in s.TRANSACTIONS),
    *((text, StatementKind.EMPTY) for text in ("", " ", ";", "-- x", "/* x", "/* x */;;\n")),
]
PINNED = [
    *((text, StatementKind.READ) for text in s.lines(s.PINNED_READS)),
    *((text, StatementKind.WRITE) for text in s.lines(s.PINNED_WRITES)),
    *((text, StatementKind.DDL) for text in s.lines(s.PINNED_DEFINITIONS)),
]


def test_has_enough_samples() -> None:
    assert len(DETERMINISTIC) + len(PINNED) + len(s.REJECTED) > 350


@pytest.mark.parametrize(("text", "kind"), DETERMINISTIC)
def test_pure_statement_is_deterministic(text: str, kind: StatementKind) -> None:
    info = statement_info(text)
    assert (info.kind, info.validation) == (kind, Deterministic()), info.message


@pytest.mark.parametrize(("text", "kind"), PINNED)
def test_statement_using_clock_or_random_is_pinned(text: str, kind: StatementKind) -> None:
    info = statement_info(text)
    assert info.kind is kind, info.message
    assert isinstance(info.validation, Pinned)
    for call in info.validation.calls:
        written = text[call.position :].lstrip('"[`').upper()
        assert written.startswith(call.name)


@pytest.mark.parametrize(("text", "kind"), PINNED)
def test_strict_mode_rejects_pinned_writes_but_not_reads(text: str, kind: StatementKind) -> None:
    info = statement_info(text, DeterminismMode.STRICT)
    assert isinstance(info.validation, Rejected) == (kind is not StatementKind.READ)


@pytest.mark.parametrize(("text", "reason"), s.REJECTED.items())
def test_rejection_has_position_reason_and_alternative(text: str, reason: str) -> None:
    info = statement_info(text)
    assert info.kind is StatementKind.REJECTED
    assert isinstance(info.validation, Rejected)
    assert reason in f"{info.validation.subject}: {info.validation.reason}"
    assert 0 <= info.validation.position < len(text)
    assert 0 < info.validation.length <= len(text) - info.validation.position
    assert info.validation.alternative
    assert ". Instead, " in info.message


@pytest.mark.parametrize(("text", "kind"), DETERMINISTIC + PINNED)
def test_case_comments_and_whitespace_do_not_affect_result(text: str, kind: StatementKind) -> None:
    from raftsql_common.tokens import TokenKind, tokenize

    parts = [
        token_text.swapcase()
        if token.kind is TokenKind.WORD and token_text.isascii()
        else token_text
        for token in tokenize(text)
        for token_text in (text[token.start : token.end],)
    ]
    noisy = "/* ' */\ufeff " + ' -- "\n\t/**/ '.join(parts) + "\f; /* end"
    assert type(statement_info(noisy).validation) is type(statement_info(text).validation)
    assert statement_info(noisy).kind is kind


def test_rejection_points_at_offending_token() -> None:
    text = "INSERT INTO t(b)\nVALUES (1, sqlite_version())"
    validation = statement_info(text).validation
    assert isinstance(validation, Rejected)
    part = text[validation.position : validation.position + validation.length]
    assert part == "sqlite_version"
    assert "sqlite_version() is not allowed (line 2, column 12)" in statement_info(text).message


@pytest.mark.parametrize(
    "text",
    [
        "INSERT INTO t SELECT a FROM u LIMIT 1",
        "INSERT INTO t SELECT a FROM u WHERE a > 1 LIMIT 5 OFFSET 2",
        "INSERT INTO t SELECT a FROM u UNION SELECT b FROM u LIMIT 1",
        "INSERT INTO t SELECT a FROM (SELECT a FROM u LIMIT 1) ORDER BY a",
        "INSERT INTO t SELECT a FROM (SELECT a FROM u ORDER BY a) LIMIT 1",
        "UPDATE t SET a = (SELECT a FROM u LIMIT 1)",
        "UPDATE t SET a = 1 LIMIT 5",
        "DELETE FROM t WHERE a IN (SELECT a FROM u LIMIT 1)",
        "DELETE FROM t LIMIT 1",
        "WITH r AS (SELECT a FROM u LIMIT 1) INSERT INTO t SELECT a FROM r",
        "CREATE TABLE x AS SELECT a FROM t LIMIT 1",
        "CREATE VIEW x AS SELECT a FROM t LIMIT 1",
        "CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO u SELECT a FROM t ORDER BY a;"
        " DELETE FROM u WHERE a IN (SELECT a FROM t LIMIT 1); END",
        "INSERT INTO t SELECT sum(a) OVER (ORDER BY a) FROM u LIMIT 1",
    ],
)
def test_strict_mode_rejects_limit_without_order_by(text: str) -> None:
    validation = statement_info(text, DeterminismMode.STRICT).validation
    assert isinstance(validation, Rejected)
    assert validation.subject == "LIMIT"
    assert text[validation.position :].startswith("LIMIT")
    assert not isinstance(statement_info(text).validation, Rejected)


@pytest.mark.parametrize(
    "text",
    [
        "INSERT INTO t SELECT group_concat(c) FROM u",
        "INSERT INTO t SELECT string_agg(c, ',') FROM u",
        "UPDATE t SET a = (SELECT json_group_array(a) FROM u)",
        "INSERT INTO t SELECT json_group_object(a, b) FROM u ORDER BY a",
        "INSERT INTO t SELECT row_number() OVER () FROM u",
        "INSERT INTO t SELECT lag(a) OVER (PARTITION BY b) FROM u",
        "INSERT INTO t SELECT first_value(a) OVER w FROM u WINDOW w AS (PARTITION BY b)",
        'INSERT INTO t SELECT "group_concat"(c) FROM u',
        "INSERT INTO t SELECT group_concat((SELECT c FROM u ORDER BY a)) FROM u",
        "INSERT INTO t SELECT group_concat(c) FILTER (WHERE a > 1) FROM u",
    ],
)
def test_strict_mode_rejects_unordered_aggregate(text: str) -> None:
    validation = statement_info(text, DeterminismMode.STRICT).validation
    assert isinstance(validation, Rejected)
    assert validation.subject.endswith("()")
    assert not isinstance(statement_info(text).validation, Rejected)


@pytest.mark.parametrize(
    "text",
    [
        "INSERT INTO t SELECT a FROM u ORDER BY a LIMIT 1",
        "INSERT INTO t SELECT a FROM u UNION SELECT b FROM u ORDER BY 1 LIMIT 1",
        "UPDATE t SET a = (SELECT a FROM u ORDER BY a DESC LIMIT 1)",
        "DELETE FROM t WHERE EXISTS (SELECT 1 FROM u LIMIT 1)",
        "INSERT INTO t SELECT 1 LIMIT 1",
        "INSERT INTO t SELECT a FROM u LIMIT 0",
        "INSERT INTO t SELECT count(*), sum(a), max(a) FROM u",
        "INSERT INTO t SELECT group_concat(c ORDER BY a) FROM u",
        "INSERT INTO t SELECT json_group_array(c ORDER BY a DESC) FILTER (WHERE a > 1) FROM u",
        "INSERT INTO t SELECT row_number() OVER (PARTITION BY b ORDER BY a) FROM u",
        "INSERT INTO t SELECT lag(a) OVER w FROM u WINDOW w AS (ORDER BY a)",
        "INSERT INTO t SELECT lag(a) OVER (w ROWS 1 PRECEDING) FROM u WINDOW w AS (ORDER BY a)",
        "INSERT INTO t SELECT lag(a) OVER x FROM u WINDOW w AS (), x AS (ORDER BY a)",
        "INSERT INTO t SELECT group_concat(c) FILTER (WHERE a) OVER (ORDER BY a) FROM u",
        'INSERT INTO t SELECT "limit" FROM u',
        "INSERT INTO t VALUES ('LIMIT 1')",
        "INSERT INTO t(lag) VALUES (1)",
    ],
)
def test_strict_mode_accepts_ordered_or_order_independent_write(text: str) -> None:
    assert statement_info(text, DeterminismMode.STRICT).validation == Deterministic()


def test_strict_mode_does_not_restrict_reads() -> None:
    assert (
        statement_info("SELECT a FROM t LIMIT 1", DeterminismMode.STRICT).validation
        == Deterministic()
    )
