"""Tests that the hybrid search example uses both of its rankings."""

from contextlib import closing

import pytest

import raftsql
from examples import search
from tests.support.admin_cluster import AdminCluster

pytestmark = [pytest.mark.e2e, pytest.mark.smoke]


def test_finds_documents_by_words_and_by_vector(nodes: AdminCluster) -> None:
    with closing(raftsql.connect(nodes.url, autocommit=True)) as connection:
        search.load(connection, [*search.DOCUMENTS, "Tries", "Retryable"])
        # No document contains this word.
        assert search.search(connection, "elektion", 1) == [search.DOCUMENTS[0]]
        # The nearest vector is that of "Retryable", but only FTS5 knows the stem of "retries".
        assert search.search(connection, "retrying", 1) == [search.DOCUMENTS[3]]
        assert search.search(connection, '"') == []

        connection.execute("BEGIN")
        connection.execute("INSERT INTO document VALUES (NULL, 'Zoo', ?)", [search.embed("Zoo")])
        assert search.search(connection, "zoo", 1) == ["Zoo"]
        connection.execute("COMMIT")
