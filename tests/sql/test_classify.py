"""Classifying statements by their leading keywords."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql.sql.classify import (
    DeterminismMode,
    Rejected,
    StatementKind,
    StatementRejected,
    classify,
    leading_word,
    line_and_column,
    rejection_message,
)
from raftsql.sql.request_checks import statement_info
from raftsql_common.tokens import Control, TokenKind, ascii_upper, parse_control, tokenize
from tests.sql.statements import TRANSACTIONS


@pytest.mark.parametrize(("text", "expected"), TRANSACTIONS.items())
def test_classifies_transaction_control_in_every_spelling(
    text: str, expected: tuple[str, str | None]
) -> None:
    info = statement_info(text)
    assert info.kind is StatementKind.TRANSACTION
    assert info.control is Control[expected[0]]
    tokens = [token for token in tokenize(text) if token.kind is not TokenKind.SEMICOLON]
    control, index = parse_control(tokens)
    argument = ascii_upper(tokens[index].key) if index else None
    assert (control, argument) == (Control[expected[0]], expected[1])


@pytest.mark.parametrize(
    ("text", "alternative"),
    [
        ("TRUNCATE TABLE t", "use DELETE FROM without a WHERE clause"),
        (
            "show tables",
            "use SELECT name FROM sqlite_schema, or the shell's .tables or .databases command",
        ),
        ("grant select ON t TO joe", "run `raftsql user grant`"),
        ("CREATE DATABASE orders", "run `raftsql database create NAME`"),
        ("drop database orders", "run `raftsql database drop NAME`"),
        ("FOO", "start with SELECT, INSERT, UPDATE, DELETE or CREATE"),
    ],
)
def test_suggests_alternative_for_statement_of_other_database(text: str, alternative: str) -> None:
    assert statement_info(text).message.endswith(f"Instead, {alternative}.")


PARTS = st.sampled_from(
    [
        "SELECT",
        "INSERT",
        "INTO",
        "VALUES",
        "WITH",
        "EXPLAIN",
        "QUERY",
        "PLAN",
        "PRAGMA",
        "foreign_keys",
        "journal_mode",
        "=",
        "(",
        ")",
        "ON",
        "BEGIN",
        "COMMIT",
        "ROLLBACK",
        "TO",
        "SAVEPOINT",
        "RELEASE",
        "TRANSACTION",
        "IMMEDIATE",
        "VACUUM",
        "ANALYZE",
        "REINDEX",
        "CREATE",
        "TEMP",
        "TABLE",
        "IF",
        "NOT",
        "EXISTS",
        "VIRTUAL",
        "USING",
        "fts5",
        "random",
        "date",
        "'now'",
        ";",
        ",",
        ".",
        "*",
        "t",
        '"q"',
        "[r]",
        "1",
        "?",
        ":v",
        "x'00'",
        "LIMIT",
        "ORDER",
        "BY",
        "OVER",
        "WINDOW",
        "w",
        "AS",
        "AND",
        "group_concat",
        "FILTER",
        "FROM",
        "JOIN",
        "WHERE",
        "UPDATE",
        "SET",
        "DELETE",
        "ATTACH",
        "--",
        "/*",
        "INDEX",
        "TRIGGER",
        "END",
        "main",
        "temp",
        "'",
        '"',
        "\x00",
        "�",
        "é",
        "(",
        ")",
        "(",
        ")",
    ]
)


@given(st.lists(PARTS, max_size=25).map(" ".join), st.sampled_from(DeterminismMode))
def test_classifies_any_token_sequence(text: str, mode: DeterminismMode) -> None:
    info = statement_info(text, mode)
    assert (info.message != "") == (info.kind is StatementKind.REJECTED)
    assert (info.control is not Control.NONE) == (info.kind is StatementKind.TRANSACTION)
    assert (info.setting is not None) == (info.kind is StatementKind.SETTING)


@pytest.mark.slow
@given(st.text(max_size=40), st.sampled_from(DeterminismMode))
def test_classifies_any_text(text: str, mode: DeterminismMode) -> None:
    assert statement_info(text, mode).text == text


@given(st.lists(PARTS, max_size=8))
def test_kind_depends_only_on_leading_verb(parts: list[str]) -> None:
    tokens = [t for t in tokenize("INSERT " + " ".join(parts)) if t.kind is not TokenKind.SEMICOLON]
    assert classify(tokens).kind is StatementKind.WRITE


@pytest.mark.parametrize(
    ("sql", "is_rejected"),
    [
        ('ALTER TABLE t ADD COLUMN "true" DEFAULT 0', True),
        ("ALTER TABLE main.t ADD False", True),
        ("ALTER TABLE t RENAME COLUMN a TO [TRUE]", True),
        ("ALTER TABLE main.t RENAME a TO 'false'", True),
        ("ALTER TABLE t ADD COLUMN a DEFAULT true", False),
        ('ALTER TABLE t RENAME TO "true"', False),
        ('ALTER TABLE t RENAME "true" TO a', False),
        ('ALTER TABLE t DROP COLUMN "true"', True),
        ("ALTER TABLE t ADD", False),
        ("ALTER", False),
    ],
)
def test_rejects_altering_column_named_true_or_false(sql: str, is_rejected: bool) -> None:
    """A column named `true` or `false` would change the meaning of that keyword in an index
    expression, and corrupt the index."""
    assert (statement_info(sql).kind is StatementKind.REJECTED) == is_rejected


def test_rejection_message_has_position_reason_and_alternative() -> None:
    rejected = Rejected("ATTACH", 2, 6, "no replica has it", "put the tables here")
    assert rejection_message("\n\nATTACH 'x'", rejected) == (
        "ATTACH is not allowed (line 3, column 1): no replica has it. Instead, put the tables here."
    )


def test_line_and_column_are_one_based() -> None:
    assert line_and_column("ab\ncd", 0) == (1, 1)
    assert line_and_column("ab\ncd", 2) == (1, 3)
    assert line_and_column("ab\ncd", 3) == (2, 1)


@pytest.mark.parametrize("blank", ["--\n", "/**/", "; ", "/*;*/ -- /*\n"])
def test_finds_leading_word_after_many_comments(blank: str) -> None:
    assert leading_word(blank * 2_500 + "delete FROM t") == "DELETE"


@pytest.mark.parametrize("text", ["PRAGMA statement_timeout = ?", "PRAGMA statement_timeout(:ms)"])
def test_rejects_parameter_in_setting_instead_of_ignoring_it(text: str) -> None:
    with pytest.raises(StatementRejected):
        classify(tokenize(text))
