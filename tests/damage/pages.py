"""A sample database with every kind of page, and the ways in which a disk can damage a file."""

import os
import random
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import apsw

from raftsql.engine.files.snapshot import open_immutable

PAGE: Final = 4096

ACCOUNTS: Final = 400
DOCUMENTS: Final = 8

type Pages = dict[str, list[int]]
"""The offsets of the pages of each kind."""


def _text(seed: object, size: int) -> str:
    return random.Random(str(seed)).randbytes(size // 2).hex()


def create_sample(path: Path) -> None:
    """Write an ordinary SQLite file: short rows with an index, and texts of two overflow pages."""
    with closing(apsw.Connection(str(path), vfs="unix")) as connection:
        connection.execute(
            "PRAGMA auto_vacuum = INCREMENTAL; BEGIN;"
            "CREATE TABLE account(id INTEGER PRIMARY KEY, email TEXT, balance INT, note);"
            "CREATE INDEX account_email ON account(email); CREATE TABLE scratch(body);"
            "CREATE TABLE document(id INTEGER PRIMARY KEY, body TEXT)"
        )
        for n in range(ACCOUNTS):
            values = n, _text(n, 30), _text(-n, 60)
            connection.execute("INSERT INTO account VALUES (?, ?, 1000, ?)", values)
        for n in range(DOCUMENTS):
            connection.execute("INSERT INTO document VALUES (?, ?)", (n, _text(n, 9000)))
            connection.execute("INSERT INTO scratch VALUES (?)", (_text(-n, 9000),))
        connection.execute("COMMIT")


def change_sample(connection: Any, version: int) -> None:
    """Change pages of every kind, and free some."""
    connection.execute("UPDATE account SET balance = balance + 1")
    connection.execute("UPDATE document SET body = hex(randomblob(4500))")
    connection.execute("UPDATE account SET email = email || 'x' WHERE id % 20 = ?", (version,))
    connection.execute("DELETE FROM scratch WHERE rowid % 3 = ?", (version,))


def table_rows(connection: Any) -> list[Any]:
    tables = "account", "document", "scratch"
    return [connection.execute(f"SELECT * FROM {name} NOT INDEXED").fetchall() for name in tables]


def index_rows(connection: Any) -> list[Any]:
    query = "SELECT email, id FROM account INDEXED BY account_email ORDER BY email"
    return list(connection.execute(query))


def pages_of(path: Path) -> Pages:
    """Classify the pages of a closed sample database. Any other file has only blocks."""
    data = path.read_bytes()
    if not data.startswith(b"SQLite"):
        last = (len(data.rstrip(b"\0")) - 1) // PAGE
        return {"first block": [0], "middle block": [last // 2 * PAGE], "last block": [last * PAGE]}

    def number(at: int) -> int:
        return int.from_bytes(data[at : at + 4])

    pages = {"header": [0], "pointer map": [PAGE]}
    if (trunk := (number(32) - 1) * PAGE) > 0:
        leaves = [number(trunk + 8 + 4 * n) for n in range(number(trunk + 4))]
        pages |= {"freelist trunk": [trunk], "freelist leaf": [(n - 1) * PAGE for n in leaves]}
    names = {"account": "table", "account_email": "index", "sqlite_raftsql_position": "position"}
    with closing(open_immutable(path)) as connection:
        rows: list[Any] = connection.execute(
            "SELECT name, pagetype, pgoffset FROM dbstat"
        ).fetchall()
    for name, kind, at in rows:
        if name == "document" and kind == "overflow":
            pages.setdefault("middle overflow" if number(at) else "last overflow", []).append(at)
        elif name in names:
            pages.setdefault(f"{names[name]} {kind}", []).append(at)
    if len(data) > number(28) * PAGE:
        pages["label"] = [len(data) - PAGE]
    return pages


def _put(data: bytes, at: int, part: bytes) -> bytes:
    return data[:at] + part[: len(data) - at] + data[at + len(part) :]


def _block(data: bytes, at: int) -> bytes:
    return data[at : at + PAGE].ljust(PAGE, b"\0")


def _flip(data: bytes, at: int) -> bytes:
    at = min(at + PAGE - 100, (at + len(data)) // 2)
    return _put(data, at, bytes([data[at] ^ 4]))


DAMAGES: Final[dict[str, Callable[[bytes, bytes, int, int], bytes]]] = {
    "zeroed page": lambda new, old, at, other: _put(new, at, bytes(PAGE)),
    "hole": lambda new, old, at, other: _put(new, at, bytes(8 * PAGE)),
    "zeroed tail": lambda new, old, at, other: new[:at].ljust(len(new), b"\0"),
    "truncated": lambda new, old, at, other: new[:at],
    "swapped": lambda new, old, at, other: _put(
        _put(new, at, _block(new, other)), other, _block(new, at)
    ),
    "duplicated": lambda new, old, at, other: _put(new, at, _block(new, other)),
    "old page": lambda new, old, at, other: _put(new, at, _block(old, at)),
    "resumed download": lambda new, old, at, other: old[:at].ljust(at, b"\0") + new[at:],
    "flipped bit": lambda new, old, at, other: _flip(new, at),
}
"""Each takes a file, its previous version, the offset of a page, and that of a similar page."""


def damaged(damage: str, new: bytes, old: bytes, pages: Pages) -> Iterator[tuple[str, bytes]]:
    """Yield each kind of page, and the file with damage to the last such page that it changes."""
    for kind, offsets in pages.items():
        for n, at in reversed(list(enumerate(offsets))):
            other = offsets[n - 1] if len(offsets) > 1 else abs(at - PAGE)
            if (data := DAMAGES[damage](new, old, at, other)) != new:
                yield kind, data
                break


def overwrite(path: Path, at: int, data: bytes) -> None:
    """Change a file as a faulty disk does, without a new modification time."""
    before = path.stat()
    with path.open("r+b") as file:
        file.seek(at)
        file.write(data)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
