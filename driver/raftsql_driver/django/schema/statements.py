"""Finds the tables and columns that a statement changes. All names are returned in uppercase.

The statements may be invalid, in which case the results are meaningless, but nothing is raised.
"""

from collections.abc import Iterator

from raftsql_common.tokens import OPERATOR, WORD, Token, ascii_upper, word


def keywords(tokens: list[Token]) -> set[str]:
    """Return the bare words of a statement."""
    return {token.key for token in tokens if token.kind is WORD}


def name_at(tokens: list[Token], index: int) -> str:
    """Return the name that begins at `index`, without its schema."""
    index = _skip_schema(tokens, index)
    return ascii_upper(tokens[index].key) if index < len(tokens) else ""


def _skip_schema(tokens: list[Token], index: int) -> int:
    is_qualified = index + 1 < len(tokens) and tokens[index + 1][:2] == (OPERATOR, ".")
    return index + 2 if is_qualified else index


def dropped_name(tokens: list[Token]) -> str:
    """Return the name of the object in a DROP statement."""
    return name_at(tokens, 4 if (word(tokens, 2), word(tokens, 3)) == ("IF", "EXISTS") else 2)


def owning_table(tokens: list[Token]) -> str:
    """Return the table of a CREATE INDEX or a CREATE TRIGGER."""
    after_on = (index + 1 for index in range(len(tokens)) if word(tokens, index) == "ON")
    return name_at(tokens, next(after_on, len(tokens)))


def alteration(tokens: list[Token]) -> tuple[str, str, list[Token]]:
    """Split an ALTER TABLE into its table, its verb, and the rest without the keyword COLUMN."""
    verb = _skip_schema(tokens, 2) + 1
    rest = verb + 1 + (word(tokens, verb + 1) == "COLUMN")
    return name_at(tokens, 2), word(tokens, verb), tokens[rest:]


def drops_column(verb: str, rest: list[Token]) -> bool:
    """Return whether the verb and the rest of an `alteration` drop a column."""
    return verb == "DROP" and word(rest, 0) != "CONSTRAINT"


def written_tables(tokens: list[Token]) -> Iterator[tuple[str, str]]:
    """Yield the verb and the table of each INSERT, UPDATE and DELETE in a statement or a trigger.

    The verb of an INSERT or a REPLACE is INTO. An upsert or a trigger's event also yields a keyword
    as if it were a table.
    """
    for index in range(len(tokens)):
        verb = word(tokens, index)
        match verb, word(tokens, index + 1):
            case "UPDATE", "OR":
                yield verb, name_at(tokens, index + 3)
            case "UPDATE" | "INTO", _:
                yield verb, name_at(tokens, index + 1)
            case "DELETE", "FROM":
                yield verb, name_at(tokens, index + 2)


def assigned_columns(tokens: list[Token]) -> set[str]:
    """Return the columns that an UPDATE assigns, and possibly other names."""
    names, depth, is_target = set(), 0, False
    for token in tokens:
        operator = token.key if token.kind is OPERATOR else ""
        depth += (operator == "(") - (operator == ")")
        if depth == 0 and (operator == "," or token[:2] == (WORD, "SET")):
            is_target = True
        elif depth == 0 and operator in ("=", "=="):
            is_target = False
        elif is_target:
            names.add(ascii_upper(token.key))
    return names
