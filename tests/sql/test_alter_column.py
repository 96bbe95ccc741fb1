"""libSQL's ALTER COLUMN syntax gets a specific error, and SQLite's own ALTER COLUMN is allowed."""

import pytest

from raftsql.sql.classify import DeterminismMode, StatementKind, StatementRejected
from raftsql.sql.validator import validate


@pytest.mark.parametrize("target", ['`t` ALTER COLUMN "a"', "main.t ALTER a"])
def test_rejects_libsql_syntax(target: str) -> None:
    sql = f'ALTER TABLE {target} TO "a" text NOT NULL'
    with pytest.raises(StatementRejected) as raised:
        validate(sql, DeterminismMode.STRICT)
    assert raised.value.validation.position == sql.index("TO")


def test_allows_sqlite_syntax() -> None:
    classification, _ = validate(
        "ALTER TABLE t ALTER COLUMN a SET NOT NULL", DeterminismMode.STRICT
    )
    assert classification.kind is StatementKind.DDL
