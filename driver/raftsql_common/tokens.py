"""A SQL tokenizer for nodes and clients, with helpers to split scripts and parse simple statements.

If the tokenizer overlooked a call to a nondeterministic function, replicas could diverge. This
module therefore matches SQLite's tokenizer exactly. For example, an unterminated comment extends to
the end of the input, every character above U+007F is a letter, and `$a(b)` is one variable.
sqlglot's tokenizer differs in these cases. All positions are character offsets.
"""

import re
from collections.abc import Iterable, Iterator
from enum import Enum, IntEnum, auto
from typing import Any, Final, NamedTuple


class TokenKind(IntEnum):
    """The kind of a token in SQLite's grammar."""

    WORD = 1
    """A bare name or a keyword."""
    QUOTED = 2
    """A name in "double quotes", `backticks` or [brackets]. It is never a keyword."""
    STRING = 3
    BLOB = 4
    NUMBER = 5
    VARIABLE = 6
    OPERATOR = 7
    """An operator, a comma, a dot or a parenthesis."""
    SEMICOLON = 8
    ILLEGAL = 9
    """Input that SQLite can't tokenize, such as an unterminated string or a stray character."""


WORD: Final = TokenKind.WORD

QUOTED: Final = TokenKind.QUOTED

STRING: Final = TokenKind.STRING

OPERATOR: Final = TokenKind.OPERATOR

SEMICOLON: Final = TokenKind.SEMICOLON
"""Aliases of the common token kinds, which save an attribute lookup in hot loops."""


class Token(NamedTuple):
    """A token and its position in the SQL."""

    kind: TokenKind
    key: str
    """The normalized text, for comparisons. Names are unquoted and converted to ASCII uppercase,
    and strings are unquoted. Other tokens are unchanged."""
    start: int
    end: int


# The pattern matches at every position: first whitespace and comments, then one token or the end of
# the input. A match therefore never starts inside a comment. The alternatives are in SQLite's
# order: for example, a word may begin with x, but x'00' is a blob. One match holds the GIL, so it
# covers a limited number of comments. If more follow, the match has no token.
_ONE_SPACE: Final = r"(?: [ \t\n\f\r][ \t\n\v\f\r]* | \ufeff | --[^\n]* | /\*(?=.)(?:.*?\*/|.*\Z) )"

_SPACE: Final = rf"{_ONE_SPACE}{{0,1000}}+"

# Letters are defined as the complement of this set, because Python takes ten times longer to
# compile a range that extends to U+10FFFF.
_OTHERS: Final = r"\x00-\#%-\-/:-@\[-^`{-\x7f"
"""All ASCII characters except letters, digits, `_`, `$` and the dot, as regex ranges."""

_LETTER: Final = rf"[^.{_OTHERS}]"

_LITERAL: Final = rf"""
    (?: [-+]?[0-9]++(?:\.[0-9]*+)?(?:[eE][+-]?[0-9]++)?(?![^{_OTHERS}])
      | '[^']*+(?:''[^']*+)*+' | [xX]'(?:[0-9a-fA-F][0-9a-fA-F])*+' | (?i:null)(?!{_LETTER})
      | \?(?![0-9])
    )"""

# One match holds the GIL, so it covers a limited number of rows. SQLite allows 2,000 columns.
_ROW: Final = rf"\( {_SPACE} {_LITERAL} {_SPACE} (?: , {_SPACE} {_LITERAL} {_SPACE} ){{0,2000}}+ \)"

_MORE_ROWS: Final = re.compile(
    rf"(?: {_SPACE} , {_SPACE} {_ROW} ){{1,100}}+", re.VERBOSE | re.DOTALL
)

_PATTERN: Final = re.compile(
    rf"""
    {_SPACE}
    (?:
      (?= {_ONE_SPACE} )
    | ( [xX]'[^']*'? )
    | ( (?i:values)(?!{_LETTER}) ) (?: {_SPACE} {_ROW} )?
    | ( [^.$0-9{_OTHERS}]{_LETTER}* )
    | ( ->>? | \|\| | << | >> | <> | <= | >= | == | != | [-+*/%&|~<>=,()] | \.(?![0-9]) )
    | ( '[^']*+(?:''[^']*+)*+' )
    | ( "[^"]*+(?:""[^"]*+)*+" | `[^`]*+(?:``[^`]*+)*+` | \[[^\]]*+\] )
    | ( (?: 0[xX][0-9a-fA-F][0-9a-fA-F_]*
          | (?: [0-9][0-9_]*(?:\.[0-9_]*)? | \.[0-9][0-9_]* ) (?: [eE][+-]?[0-9][0-9_]* )?
        )
        {_LETTER}* )
    | ( \?[0-9]*
      | [$@:\#](?:::)*+{_LETTER} (?: {_LETTER}++ | :: )*+ (?: \([^)\t-\r\ ]*\)? )?
      | [$@:\#](?:::)*+ )
    | ( ; )
    | ( ['"`\[].*\Z | . )
    | \Z
    )
    """,
    re.VERBOSE | re.DOTALL,
)

_VALUES_GROUP: Final = 2

_KINDS: Final = (
    None,
    TokenKind.BLOB,
    WORD,
    WORD,
    OPERATOR,
    STRING,
    QUOTED,
    TokenKind.NUMBER,
    TokenKind.VARIABLE,
    SEMICOLON,
    TokenKind.ILLEGAL,
)
"""The token kind for each capturing group of `_PATTERN`."""

_VALID_FORMS: Final = {
    TokenKind.NUMBER: re.compile(
        r"0[xX][0-9a-fA-F][0-9a-fA-F_]*+|"
        r"(?:[0-9][0-9_]*+(?:\.[0-9_]*+)?|\.[0-9][0-9_]*+)(?:[eE][+-]?[0-9][0-9_]*+)?"
    ),
    TokenKind.BLOB: re.compile(r"[xX]'(?:[0-9a-fA-F][0-9a-fA-F])*+'"),
}
"""Patterns for valid number and blob literals. `_PATTERN` deliberately matches malformed literals
too, so that a malformed literal becomes a single illegal token."""

MAX_STATEMENT_CHARACTERS: Final = 4 << 20
"""Maximum length of a statement in characters. Validating a statement of this length takes about a
second."""

_WINDOW: Final = MAX_STATEMENT_CHARACTERS + 8
"""Maximum number of characters that one match may read, which limits how long it holds the GIL. A
match that fits in a statement is unaffected, because no pattern looks far ahead."""

MAX_TOKENS: Final = 250_000
"""Maximum number of tokens in a statement. Validating this many takes 70 MB and about a second."""


def tokenize(text: str) -> list[Token]:
    """Return the tokens of a SQL string, without whitespace and comments.

    This function never raises an exception. In a VALUES clause, rows that contain only literals are
    merged into the VALUES token. Such rows can't contain names, and tokenizing a large INSERT value
    by value would block the leader.
    """
    return list(iter_tokens(text))


def iter_tokens(text: str, position: int = 0) -> Iterator[Token]:
    """Yield the tokens from `position` on, without holding all of them in memory."""
    end = position
    while end < len(text) and (match := _PATTERN.match(text, end, end + _WINDOW)):
        if match.end() - end > MAX_STATEMENT_CHARACTERS:  # The window may have cut the match.
            yield Token(TokenKind.ILLEGAL, text[end:], end, len(text))
            return
        if not (group := match.lastindex):
            end = match.end()
            continue
        start, end = match.start(group), match.end()
        if group == _VALUES_GROUP and end > match.end(group):
            while rows := _MORE_ROWS.match(text, end, end + _WINDOW):
                end = rows.end()
        key = match[group]
        kind = _KINDS[group]
        if kind is WORD:
            key = key.upper() if key.isascii() else ascii_upper(key)
        elif kind is not OPERATOR:
            kind, key = _normalize(kind, key)
        yield _new(Token, (kind, key, start, end))


_new: Final = tuple.__new__
"""A shortcut that creates a `Token` in half the time that the constructor takes."""


def ascii_upper(name: str) -> str:
    """Convert a name to uppercase as SQLite does, which changes only the letters a to z."""
    if name.isascii():
        return name.upper()
    return name.encode(errors="surrogatepass").upper().decode(errors="surrogatepass")


def _normalize(kind: TokenKind | None, text: str) -> tuple[TokenKind, str]:
    """Return a token's final kind and key: remove its quotes, and detect malformed tokens."""
    assert kind is not None, "every group of the pattern has a kind"
    if kind is STRING:
        return kind, text[1:-1].replace("''", "'")
    if kind is QUOTED:
        quote = text[0]
        name = text[1:-1] if quote == "[" else text[1:-1].replace(quote * 2, quote)
        return kind, ascii_upper(name)
    if kind is TokenKind.VARIABLE:
        is_named = text.strip("$@:#") != "" and ("(" not in text or text.endswith(")"))
        return (kind if text[0] == "?" or is_named else TokenKind.ILLEGAL), text
    is_illegal = kind in _VALID_FORMS and _VALID_FORMS[kind].fullmatch(text) is None
    return (TokenKind.ILLEGAL if is_illegal else kind), text


class ScriptStatement(NamedTuple):
    """A statement of a script, without its semicolon. `text` equals `script[start:end]`."""

    text: str
    start: int
    end: int


def split(script: str) -> Iterator[ScriptStatement]:
    """Split a script into statements, each from its first token up to its semicolon.

    A comment before the semicolon is kept, because SQLite stores it in the schema.
    """
    for tokens in statements(iter_tokens(script)):
        following = next(iter_tokens(script, tokens[-1].end), None)
        start, end = tokens[0].start, len(script) if following is None else following.start
        yield ScriptStatement(script[start:end], start, end)


def statements(tokens: Iterable[Token]) -> Iterator[list[Token]]:
    """Group tokens into statements, omitting the semicolons between them.

    A statement that is too long is cut off after `MAX_TOKENS + 1` tokens.
    """
    group: list[Token] = []
    in_trigger = False
    for token in tokens:
        if token.kind is SEMICOLON:  # The statement's type is known by its first semicolon.
            in_trigger = in_trigger or _begins_trigger(group)
        if token.kind is not SEMICOLON or (in_trigger and not _ends_trigger(group)):
            group.append(token)
            if len(group) <= MAX_TOKENS:
                continue
        if group:
            yield group
        group, in_trigger = [], False
    if group:
        yield group


_TRIGGER_WORDS: Final = ("CREATE", "TEMP", "TEMPORARY", "TRIGGER", "END", "EXPLAIN")


def _begins_trigger(tokens: list[Token]) -> bool:
    """Return whether a statement is a CREATE TRIGGER, whose body contains semicolons.

    As in SQLite, arbitrary tokens may appear between EXPLAIN and CREATE.
    """
    index = 0
    if word(tokens, 0) == "EXPLAIN":
        candidates = (n for n in range(1, len(tokens)) if word(tokens, n) in _TRIGGER_WORDS)
        index = next(candidates, 0)
    words = [word(tokens, n) for n in range(index, index + 3)]
    if words[1] in ("TEMP", "TEMPORARY"):
        del words[1]
    return words[:2] == ["CREATE", "TRIGGER"]


def _ends_trigger(tokens: list[Token]) -> bool:
    """Return whether the tokens end with `; END`, which closes a trigger's body."""
    return len(tokens) > 1 and tokens[-2].kind is SEMICOLON and tokens[-1][:2] == (WORD, "END")


def word(tokens: list[Token], index: int) -> str:
    """Return the token at `index` in uppercase if it is a bare word, or else an empty string."""
    if index >= len(tokens) or tokens[index].kind is not WORD:
        return ""
    return tokens[index].key


def is_name(tokens: list[Token], index: int) -> bool:
    """Return whether the token at `index` can be a name: a bare word, or anything in quotes."""
    return index < len(tokens) and tokens[index].kind in (WORD, QUOTED, STRING)


def matching_parentheses(tokens: list[Token]) -> dict[int, int]:
    """Map the index of each opening parenthesis to the index of its closing parenthesis.

    A parenthesis that is never closed maps to the index of the last token.
    """
    ends = {}
    open_indexes = []
    for index, token in enumerate(tokens):
        if token.kind is OPERATOR:
            if token.key == "(":
                open_indexes.append(index)
            elif token.key == ")" and open_indexes:
                ends[open_indexes.pop()] = index
    for index in open_indexes:
        ends[index] = len(tokens) - 1
    return ends


class Control(Enum):
    """The effect of a statement on its connection."""

    NONE = auto()
    BEGIN = auto()
    COMMIT = auto()
    ROLLBACK = auto()
    SAVEPOINT = auto()
    RELEASE = auto()
    ROLLBACK_TO = auto()
    SETTING = auto()
    """A PRAGMA that the connection stores itself, such as `foreign_keys`."""


CONTROLS: Final = {
    "BEGIN": Control.BEGIN,
    "COMMIT": Control.COMMIT,
    "END": Control.COMMIT,
    "ROLLBACK": Control.ROLLBACK,
    "SAVEPOINT": Control.SAVEPOINT,
    "RELEASE": Control.RELEASE,
}
"""The keywords that begin transaction control statements."""

BEGIN_MODES: Final = ("DEFERRED", "IMMEDIATE", "EXCLUSIVE", "CONCURRENT")
"""The words that can follow BEGIN. CONCURRENT is an extension, and not a keyword of SQLite."""


def parse_control(tokens: list[Token]) -> tuple[Control, int]:
    """Parse a transaction control statement.

    Returns the statement's effect and the token index of its argument. The argument is the mode of
    a BEGIN or the name of a savepoint. The index is 0 if there is no argument. A malformed
    statement returns `Control.NONE`.
    """
    control, index, argument = CONTROLS[word(tokens, 0)], 1, 0
    if control is Control.BEGIN and word(tokens, 1) in BEGIN_MODES:
        index, argument = 2, 1
    takes_name = control in (Control.SAVEPOINT, Control.RELEASE)
    if not takes_name and word(tokens, index) == "TRANSACTION":
        # SQLite accepts a transaction name, and ignores it.
        index += 1 + (is_name(tokens, index + 1) and word(tokens, index + 1) != "TO")
    if control is Control.ROLLBACK and word(tokens, index) == "TO":
        control, index, takes_name = Control.ROLLBACK_TO, index + 1, True
    if takes_name:
        if control is not Control.SAVEPOINT and word(tokens, index) == "SAVEPOINT":
            index += is_name(tokens, index + 1)  # Otherwise the savepoint is named "savepoint".
        if not is_name(tokens, index):
            return Control.NONE, 0
        index, argument = index + 1, index
    return (control, argument) if index == len(tokens) else (Control.NONE, 0)


def parse_pragma(tokens: list[Token]) -> tuple[int, str | None]:
    """Parse a PRAGMA, and return the token index of its name and the text of its value.

    The value is written as `= value` or `(value)`, and includes its sign. The returned value is
    None if the PRAGMA has no value.
    """
    index = 3 if len(tokens) > 3 and tokens[2].key == "." else 1
    if index + 1 >= len(tokens):
        return index, None
    is_closed = tokens[index + 1].key == "(" and tokens[-1].key == ")"
    return index, "".join(token.key for token in tokens[index + 2 : len(tokens) - is_closed])


def verb_after_with(tokens: Iterable[Token]) -> str:
    """Return the keyword of the statement that follows a WITH clause, or an empty string."""
    depth, before = 0, ""
    for token in tokens:
        if token.kind is OPERATOR:
            depth += (token.key == "(") - (token.key == ")")
        elif depth == 0 and token.kind is WORD:
            if token.key in ("SELECT", "VALUES", "INSERT", "UPDATE", "DELETE"):
                return token.key
            if before == "REPLACE" and token.key == "INTO":
                return before
            before = token.key
    return ""


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def literal(value: Any) -> str:
    """Return a SQL expression that evaluates to exactly this value.

    In a str, lone surrogates stand for bytes that are not valid UTF-8 ("surrogateescape").
    """
    if value is None:
        return "NULL"
    if isinstance(value, str):
        if "\0" in value or not (value.isascii() or _UNDECODED.search(value) is None):
            return f"CAST(x'{value.encode(errors='surrogateescape').hex()}' AS TEXT)"
        return "'" + value.replace("'", "''") + "'"
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    if isinstance(value, float):
        return repr(value).replace("inf", "9.0e999")
    return str(value)


_UNDECODED: Final = re.compile("[\udc80-\udcff]")


def terminated(sql: str) -> str:
    """Append a semicolon to a statement, first closing any comment that the statement ends with."""
    ends = (";\n", "\n;\n", "*/;\n")
    return next((sql + end for end in ends if _ends_with_semicolon(sql + end)), f"{sql};\n")


def _ends_with_semicolon(sql: str) -> bool:
    tokens = tokenize(sql)
    return bool(tokens) and tokens[-1].kind is SEMICOLON


def words(text: str) -> frozenset[str]:
    """Split a string at whitespace into a set of uppercase words, to compare with token keys."""
    return frozenset(text.upper().split())


KEYWORDS: Final = words(
    """
    ABORT ACTION ADD AFTER ALL ALTER ALWAYS ANALYZE AND AS ASC ATTACH AUTOINCREMENT BEFORE BEGIN
    BETWEEN BY CASCADE CASE CAST CHECK COLLATE COLUMN COMMIT CONFLICT CONSTRAINT CREATE CROSS
    CURRENT CURRENT_DATE CURRENT_TIME CURRENT_TIMESTAMP DATABASE DEFAULT DEFERRABLE DEFERRED DELETE
    DESC DETACH DISTINCT DO DROP EACH ELSE END ESCAPE EXCEPT EXCLUDE EXCLUSIVE EXISTS EXPLAIN FAIL
    FILTER FIRST FOLLOWING FOR FOREIGN FROM FULL GENERATED GLOB GROUP GROUPS HAVING IF IGNORE
    IMMEDIATE IN INDEX INDEXED INITIALLY INNER INSERT INSTEAD INTERSECT INTO IS ISNULL JOIN KEY LAST
    LEFT LIKE LIMIT MATCH MATERIALIZED NATURAL NO NOT NOTHING NOTNULL NULL NULLS OF OFFSET ON OR
    ORDER OTHERS OUTER OVER PARTITION PLAN PRAGMA PRECEDING PRIMARY QUERY RAISE RANGE RECURSIVE
    REFERENCES REGEXP REINDEX RELEASE RENAME REPLACE RESTRICT RETURNING RIGHT ROLLBACK ROW ROWS
    SAVEPOINT SELECT SET TABLE TEMP TEMPORARY THEN TIES TO TRANSACTION TRIGGER UNBOUNDED UNION
    UNIQUE UPDATE USING VACUUM VALUES VIEW VIRTUAL WHEN WHERE WINDOW WITH WITHOUT
    """
)
"""SQLite's keywords. A test compares them with those of the SQLite version that nodes use."""
