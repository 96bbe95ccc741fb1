"""Validating statements whose lists differ only in their length."""

from random import Random
from unittest.mock import Mock

import pytest

from raftsql.sql import classify, repeats, request_checks
from raftsql.sql.classify import DeterminismMode, Pinned, Rejected
from raftsql.sql.normalize import normalize
from raftsql.sql.request_checks import StatementCache, statement_info

LISTS = [
    ("SELECT a FROM t WHERE a IN ({})", ", ", "?"),
    ("delete from t where a in({}) and b < random(); -- comment", ",", "?"),
    ("INSERT INTO t VALUES {} RETURNING id", ", ", "(?, ?)"),
    ("INSERT INTO t VALUES {}", ", ", "(?, CURRENT_TIMESTAMP, date('now'))"),
    ("DELETE FROM t WHERE (a, b) IN (VALUES {})", ", ", "(?, ?)"),
    ("UPDATE t SET a = CASE {} ELSE NULL END", " ", 'WHEN ("t"."id" = ?) THEN ?'),
    ("UPDATE t SET a = CASE id {} END", " ", "WHEN ? THEN NULL WHEN ? THEN ?"),
]

each_list = pytest.mark.parametrize(("template", "separator", "item"), LISTS)


@each_list
def test_all_lengths_share_one_validation_and_one_normalized_text(
    template: str, separator: str, item: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    validate = Mock(wraps=statement_info)
    monkeypatch.setattr(request_checks, "statement_info", validate)
    cache = StatementCache()
    texts = [template.format(separator.join([item] * length)) for length in (2, 1, 7, 3_000)]
    for text in texts:
        assert (cache.get(text).text, cache.get(text).message) == (text, "")
    assert validate.call_count == 1
    assert len(set(map(normalize, texts))) == 1


@each_list
def test_rejects_forbidden_call_inside_list(template: str, separator: str, item: str) -> None:
    cache = StatementCache()
    items = [item] * 200
    cache.get(template.format(separator.join(items)))
    items[100] = item.replace("?", "load_extension(?)", 1)
    text = template.format(separator.join(items))
    validation = cache.get(text).validation
    assert isinstance(validation, Rejected)
    assert validation.position == text.index("load_extension")


def test_repeats_count_toward_token_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (classify, repeats):
        monkeypatch.setattr(module, "MAX_TOKENS", 100)
    assert "tokens" in StatementCache().get(f"SELECT 1 IN ({'?,' * 50}?)").message


@pytest.mark.parametrize("mode", DeterminismMode)
def test_result_equals_that_of_whole_text(mode: DeterminismMode) -> None:
    rng = Random(0)
    cache = StatementCache(mode)
    noise = ["''", '""', "``", "[]", "()", ("/*", "*/"), ("--", "\n"), ("$a", "1"), ";\0", "' "]
    for _ in range(200):
        template, separator, item = rng.choice(LISTS)
        text = template.format(separator.join([item] * 5))
        start, end = sorted(rng.sample(range(len(text) + 1), 2))
        left, right = rng.choice(noise)
        text = text[:start] + left + text[start:end] + right + text[end:]
        actual, expected = cache.get(text), statement_info(text, mode)
        if isinstance(actual.validation, Pinned) and isinstance(expected.validation, Pinned):
            assert set(actual.validation.calls) <= set(expected.validation.calls)
            actual = actual._replace(validation=expected.validation)
        if classify.UNCLOSED_QUOTE in expected.message:  # Any item's last quote may get the blame.
            assert classify.UNCLOSED_QUOTE in actual.message
        else:
            assert actual == expected
