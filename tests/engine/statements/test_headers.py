"""Tests for decoding command headers."""

from pathlib import Path

import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.statements.headers import HEADER_BYTES, header_of
from raftsql.raft.messages import Entry, EntryKind
from raftsql.sql.commands import CommandKind, decode_statement, encode, encode_command
from raftsql_common.stored_types import Settings, Statement

FIELDS = {
    "settings": Settings.FOREIGN_KEYS,
    "clock_ms": 8,
    "seed": 2**64 - 1,
    "session": 6,
    "sequence": 5,
    "acknowledged": 4,
}


def payload_of(sql: str, parameters: list[object]) -> bytes:
    return encode_command(CommandKind.VACUUM, encode(Statement(sql, parameters)), **FIELDS)  # type: ignore[arg-type]


def test_header_round_trips() -> None:
    payload = payload_of("SELECT 1", [])
    header = header_of(payload)
    assert header.kind == CommandKind.VACUUM
    assert {name: getattr(header, name) for name in FIELDS} == FIELDS
    assert header_of(payload).settings == Settings.FOREIGN_KEYS
    assert decode_statement(payload[HEADER_BYTES:]) == Statement("SELECT 1", [])


def test_rejects_unknown_version() -> None:
    payload = payload_of("SELECT 1", [])
    with pytest.raises(StateMachineStopped, match=f"unknown version {payload[0] + 1}"):
        header_of(bytes([payload[0] + 1]) + payload[1:])


def test_rejects_unknown_kind(tmp_path: Path) -> None:
    machine = StateMachine.open(tmp_path / "a.db")
    newest = max(CommandKind)
    payload = payload_of("SELECT 1", [])
    later = payload[:1] + bytes([newest + 1]) + payload[2:]
    with pytest.raises(StateMachineStopped, match=rf"unknown kind {newest + 1}"):
        machine.apply([Entry(1, 1, EntryKind.COMMAND, later)])
