"""The tokenizer and the statement splitter agree with SQLite."""

import sqlite3

import apsw
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql.sql import classify
from raftsql.sql.classify import StatementKind
from raftsql.sql.request_checks import statement_info
from raftsql_common import tokens
from raftsql_common.tokens import KEYWORDS, TokenKind, split, tokenize

W, Q, S, B, N, V, P, X = (
    TokenKind.WORD,
    TokenKind.QUOTED,
    TokenKind.STRING,
    TokenKind.BLOB,
    TokenKind.NUMBER,
    TokenKind.VARIABLE,
    TokenKind.OPERATOR,
    TokenKind.ILLEGAL,
)


def shape(text: str) -> list[tuple[TokenKind, str]]:
    return [(token.kind, token.key) for token in tokenize(text)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a A_1 é$ _", [(W, "A"), (W, "A_1"), (W, "é$"), (W, "_")]),
        ("ſelect", [(W, "ſELECT")]),  # noqa: RUF001 - SQLite does not fold a long s
        ("a\u00a0b", [(W, "A\u00a0B")]),
        ("\ufeffa\ufeff", [(W, "A\ufeff")]),
        ("'it''s' ''", [(S, "it's"), (S, "")]),
        ('"a""b" `c``d` [e f]', [(Q, 'A"B'), (Q, "C`D"), (Q, "E F")]),
        ("'a\\' b", [(S, "a\\"), (W, "B")]),
        ("x'00' X'aB' x''", [(B, "x'00'"), (B, "X'aB'"), (B, "x''")]),
        ("x '00'", [(W, "X"), (S, "00")]),
        ("x'0' x'0g'", [(X, "x'0'"), (X, "x'0g'")]),
        ("1 1.5 .5 1. 1e5 1.e-5", [(N, n) for n in ("1", "1.5", ".5", "1.", "1e5", "1.e-5")]),
        ("1_000 0x1F 0xAB_CD", [(N, n) for n in ("1_000", "0x1F", "0xAB_CD")]),
        ("1abc 0xg 1e 0x", [(X, n) for n in ("1abc", "0xg", "1e", "0x")]),
        ("1.5.5", [(N, "1.5"), (N, ".5")]),
        ("a.b", [(W, "A"), (P, "."), (W, "B")]),
        ("? ?12 :a @b $c #d", [(V, v) for v in ("?", "?12", ":a", "@b", "$c", "#d")]),
        ("$a::b(c) :::a $a::", [(V, "$a::b(c)"), (V, ":::a"), (V, "$a::")]),
        ("$ : $a(b c", [(X, "$"), (X, ":"), (X, "$a(b"), (W, "C")]),
        ("a->b->>'c'", [(W, "A"), (P, "->"), (W, "B"), (P, "->>"), (S, "c")]),
        ("<<>><=>=<>==!=||", [(P, o) for o in ("<<", ">>", "<=", ">=", "<>", "==", "!=", "||")]),
        ("! ^ \\ { }", [(X, c) for c in "!^\\{}"]),
        ("a--b\nc", [(W, "A"), (W, "C")]),
        ("a--b", [(W, "A")]),
        ("a/*b*/c/**/d/*/e*/f", [(W, c) for c in "ACDF"]),
        ("a/* open", [(W, "A")]),
        ("a/*", [(W, "A"), (P, "/"), (P, "*")]),
        ("a /* -- */ b -- /*\n c", [(W, "A"), (W, "B"), (W, "C")]),
        ("'open", [(X, "'open")]),
        ("'a''b", [(X, "'a''b")]),
        ('"open', [(X, '"open')]),
        ("[open", [(X, "[open")]),
        ("a \v b", [(W, "A"), (W, "B")]),
        ("a\vb", [(W, "A"), (X, "\v"), (W, "B")]),
        ("select'x'from", [(W, "SELECT"), (S, "x"), (W, "FROM")]),
    ],
)
def test_tokenizes_like_sqlite(text: str, expected: list[tuple[TokenKind, str]]) -> None:
    assert shape(text) == expected


@pytest.mark.parametrize(
    ("rows", "rest"),
    [
        ("(1)", ""),
        ("(1, -2.5, +3e5, 'it''s', x'00', NULL, ?)", ""),
        ("(1), (2) , /* ) */ (3) -- (\n, ('), (')", ""),
        ("('a;b')", " RETURNING a"),
        ("(1), (2)", ", (random())"),
        ("(1)", ", (x'0')"),
        ("(1)", ", (1_000), (2)"),
        ("(1)", ", ('open)"),
        ("", "(random(), 1)"),
        ("", "(?1)"),
        ("", "(1 + 1)"),
        ("", "(nullable)"),
        ("", "()"),
        ("", "(1.5.5)"),
        ("", "((1))"),
    ],
)
def test_literal_rows_are_part_of_values_token(rows: str, rest: str) -> None:
    text = f"INSERT INTO t Values {rows}{rest}"
    values = tokenize(text)[3]
    assert (values.kind, values.key) == (W, "VALUES")
    assert text[values.start : values.end] == f"Values {rows}".rstrip()


def test_name_starting_with_values_is_not_keyword() -> None:
    assert shape("values1 values$ (1)")[:2] == [(W, "VALUES1"), (W, "VALUES$")]


PARTS = st.sampled_from(
    [
        *"abcxX019_.$@:#?'\"`[]()-+*/%<>=!|&~,;^\\{} \n\t\v\f\ufeff\u00a0é",
        "--", "/*", "*/", "::", "0x", "1e", "x'", "''", "random(", "now", "select ", "_1",
    ]
)  # fmt: skip


@given(st.lists(PARTS, max_size=30).map("".join))
def test_only_whitespace_and_comments_separate_tokens(text: str) -> None:
    end = 0
    for token in tokenize(text):
        between = text[end : token.start].strip(" \t\n\f\r\v\ufeff")
        assert not between or between.startswith(("--", "/*"))
        assert token.start < token.end <= len(text)
        end = token.end


@given(st.lists(PARTS, max_size=12).map("".join))
def test_illegal_tokens_match_sqlite(text: str) -> None:
    """The tokenizer and SQLite agree on which SQL contains an illegal token.

    If SQLite reports an unrecognized token, the tokenizer must find an illegal token. If SQLite
    accepts the SQL, the tokenizer must find none.
    """
    text = "EXPLAIN SELECT " + text  # A vertical tab is whitespace only after other whitespace.
    if any(token.kind is TokenKind.SEMICOLON for token in tokenize(text)):
        return
    illegal = [token for token in tokenize(text) if token.kind is TokenKind.ILLEGAL]
    connection = apsw.Connection(":memory:")
    try:
        connection.execute(text)
    except apsw.Error as error:
        if "unrecognized token" in str(error) and "_" not in str(error):
            assert illegal
    else:
        assert not illegal


TRIGGER = (
    "CREATE TRIGGER g AFTER INSERT ON t BEGIN"
    " UPDATE t SET a = CASE WHEN b THEN 1 ELSE 2 END; DELETE FROM u; END"
)
TEMPORARY = TRIGGER.replace("CREATE", "create/**/temp")


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("", []),
        (" ;; -- nothing\n; /* open", []),
        ("SELECT 1", ["SELECT 1"]),
        ("SELECT 1;", ["SELECT 1"]),
        ("a; b ;c", ["a", "b ", "c"]),
        ("SELECT ';' ; SELECT \";\", `;`, [;]", ["SELECT ';' ", 'SELECT ";", `;`, [;]']),
        ("a -- ; no\n; b /* ; */ ; c -- ;", ["a -- ; no\n", "b /* ; */ ", "c -- ;"]),
        ("BEGIN; DELETE FROM t; END; a", ["BEGIN", "DELETE FROM t", "END", "a"]),
        (f"{TRIGGER}; SELECT 1", [TRIGGER, "SELECT 1"]),
        (f"EXPLAIN {TRIGGER}; a", [f"EXPLAIN {TRIGGER}", "a"]),
        (f"EXPLAIN QUERY PLAN {TRIGGER}; a", [f"EXPLAIN QUERY PLAN {TRIGGER}", "a"]),
        (f"{TEMPORARY};b", [TEMPORARY, "b"]),
        ("SELECT CASE WHEN 1 THEN 2 END; b", ["SELECT CASE WHEN 1 THEN 2 END", "b"]),
        ("CREATE TABLE trigger(a); b", ["CREATE TABLE trigger(a)", "b"]),
        ("SELECT 'open; b", ["SELECT 'open; b"]),
        ("a; \ufeff b", ["a", "b"]),
    ],
)  # fmt: skip
def test_splits_script_into_statements(script: str, expected: list[str]) -> None:
    assert [statement.text for statement in split(script)] == expected
    assert all(
        script[statement.start : statement.end] == statement.text for statement in split(script)
    )


@pytest.mark.slow
def test_splits_long_script() -> None:
    assert len([*split("INSERT INTO t VALUES (1);\n" * 20_000)]) == 20_000


def test_rejects_statement_with_too_many_tokens(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The splitter truncates an overlong statement at the token limit, to limit memory use."""
    for module in (tokens, classify):
        monkeypatch.setattr(module, "MAX_TOKENS", 100)
    long = "SELECT 1 IN (" + "a, " * 10_000 + "a)"
    assert "at most 250000 tokens" in statement_info(long).message
    statements = [*split(long)]
    assert {len(tokenize(statement.text)) for statement in statements[:-1]} == {101}
    assert statement_info(statements[0].text).kind is StatementKind.REJECTED
    assert statement_info("SELECT 1 IN (" + "a, " * 40 + "a)").kind is StatementKind.READ


SPLITS = st.sampled_from(
    [
        ";",
        ";",
        ";",
        "'a'",
        '"b"',
        "`c`",
        "[d]",
        "';'",
        "--",
        "/*",
        "*/",
        "CREATE",
        "TRIGGER",
        "TEMP",
        "BEGIN",
        "END",
        "CASE",
        "EXPLAIN",
        "QUERY",
        "PLAN",
        "a",
        "1",
        "(",
        ")",
        ",",
        "x'00'",
        "'",
        '"',
        "é",
        "\n",
    ]
)


@given(st.lists(SPLITS, max_size=25).map(" ".join))
def test_only_semicolons_and_comments_separate_statements(script: str) -> None:
    end = 0
    for statement in [*split(script), None]:
        between = script[end : statement.start if statement else len(script)]
        assert all(token.kind is TokenKind.SEMICOLON for token in tokenize(between))
        end = statement.end if statement else end


@given(st.lists(SPLITS, max_size=15).map(" ".join))
def test_every_statement_but_last_is_complete(script: str) -> None:
    if any(token.kind is TokenKind.ILLEGAL for token in tokenize(script)):
        return
    for statement in [*split(script)][:-1]:
        assert sqlite3.complete_statement(statement.text + "\n;")


@given(st.lists(SPLITS, max_size=15).map(" ".join))
def test_no_split_statement_contains_two(script: str) -> None:
    """If the splitter leaves a semicolon inside a statement, SQLite must agree that the statement
    doesn't end at that semicolon.
    """
    for statement in split(script):
        for token in tokenize(statement.text):
            if token.kind is TokenKind.SEMICOLON:
                assert not sqlite3.complete_statement(statement.text[: token.end])


def test_keywords_match_bundled_sqlite() -> None:
    assert set(apsw.keywords) == KEYWORDS


def test_values_token_spans_rows_of_several_matches() -> None:
    rows = "VALUES " + ", ".join(["(1, 'a')"] * 250)
    actual = tokenize(f"{rows}, (random())")
    assert (actual[0].end, [token.key for token in actual[1:4]]) == (
        len(rows),
        [",", "(", "RANDOM"],
    )


@pytest.mark.parametrize("count", [499, 500, 1_000, 2_500])
@pytest.mark.parametrize("space", ["--'\n", "/*'*/", " \ufeff"])
def test_skips_any_number_of_comments(space: str, count: int) -> None:
    sql = (space * count).join(["", "VALUES", "(", "a", ")", ""])
    assert [token.key for token in tokenize(sql)] == ["VALUES", "(", "A", ")"]
    assert [each.text for each in split(f"{sql}; b")] == [sql[len(space) * count :], "b"]


@pytest.mark.parametrize(("opening", "closing"), [("'", "'"), ("--", "\n"), ("/*", "*/")])
def test_token_or_comment_that_fits_in_no_statement_makes_rest_illegal(
    opening: str, closing: str
) -> None:
    def script(length: int) -> str:
        return f"a;{opening}{';' * length}{closing};b"

    assert tokenize(script(tokens.MAX_STATEMENT_CHARACTERS - 10))[-1].key == "B"
    too_long = tokenize(script(tokens.MAX_STATEMENT_CHARACTERS + 10))
    assert [token.kind for token in too_long] == [W, TokenKind.SEMICOLON, X]
