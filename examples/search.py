"""Hybrid search: one query that combines full-text search and vector search.

    python -m examples.search "leader elektion"

FTS5 finds documents that contain the query's words. Vector search finds similar documents, even if
no word matches. The scores of the two searches are not comparable, so the query merges the two
rankings with reciprocal rank fusion. A document scores 1 / (60 + rank) for each ranking that
contains it.

To avoid downloading a model, `embed` counts groups of three letters. Such vectors match misspelled
words, but not synonyms. In a real application, call an embedding model instead.
"""

import argparse
import re
import zlib
from array import array

import raftsql
from examples.cluster import cluster

DIMENSIONS = 384

SCHEMA = t"""
CREATE TABLE IF NOT EXISTS document(
    id INTEGER PRIMARY KEY,
    body TEXT NOT NULL UNIQUE,
    embedding BLOB NOT NULL CHECK (vec_length(vec_f32(embedding)) = {DIMENSIONS:l})
);
CREATE VIRTUAL TABLE IF NOT EXISTS document_text USING fts5(
    body, content = document, content_rowid = id, tokenize = porter
);
CREATE TRIGGER IF NOT EXISTS document_added AFTER INSERT ON document BEGIN
    INSERT INTO document_text(rowid, body) VALUES (new.id, new.body);
END;
"""

SEARCH = """
WITH by_words AS (
    SELECT rowid AS id, rank AS cost FROM document_text(:words) ORDER BY cost LIMIT 20
), by_vector AS (
    SELECT id, vec_distance_cosine(embedding, :vector) AS cost
    FROM document ORDER BY cost NULLS LAST LIMIT 20
), ranked AS (
    SELECT id, row_number() OVER (ORDER BY cost) AS position FROM by_words
    UNION ALL
    SELECT id, row_number() OVER (ORDER BY cost NULLS LAST) FROM by_vector
)
SELECT body FROM ranked JOIN document USING (id)
GROUP BY id ORDER BY sum(1.0 / (60 + position)) DESC, id LIMIT :count
"""

DOCUMENTS = [
    "If the leader fails, the followers hold an election.",
    "A write is acknowledged when a majority has stored it.",
    "A backup is a plain SQLite file.",
    "The driver retries a write without applying it twice.",
    "A learner replicates the log, but does not vote.",
]


def words_of(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


def embed(text: str) -> bytes:
    """Return a text's vector as float32 values."""
    vector = array("f", [0.0] * DIMENSIONS)
    for word in words_of(text):
        for start in range(len(word)):
            trigram = f" {word} "[start : start + 3]
            vector[zlib.crc32(trigram.encode()) % DIMENSIONS] += 1
    return vector.tobytes()


def load(connection: raftsql.Connection, documents: list[str]) -> None:
    """Create the tables, and add the documents that are missing."""
    connection.executescript(SCHEMA)
    connection.executemany(
        "INSERT INTO document(body, embedding) VALUES (?, ?) ON CONFLICT DO NOTHING",
        [(body, embed(body)) for body in documents],
    )


def search(connection: raftsql.Connection, query: str, count: int = 3) -> list[str]:
    """Return the documents that match a query best."""
    # Quoting each word keeps FTS5 from interpreting the user's input as query syntax.
    words = " OR ".join(f'"{word}"' for word in words_of(query))
    if not words:
        return []
    parameters = {"words": words, "vector": embed(query), "count": count}
    return [body for (body,) in connection.execute(SEARCH, parameters)]


def main() -> None:
    parser = argparse.ArgumentParser(description="Search a few documents by words and by vector.")
    parser.add_argument("query", nargs="?", default="leader elektion")
    query = parser.parse_args().query
    with cluster() as url:
        connection = raftsql.connect(url, autocommit=True)
        load(connection, DOCUMENTS)
        print("\n".join(search(connection, query)))
        connection.close()


if __name__ == "__main__":
    main()
