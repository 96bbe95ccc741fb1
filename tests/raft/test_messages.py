"""Tests that messages are immutable values, and that the `Message` union is complete."""

from typing import get_args

import msgspec
import pytest

from raftsql.raft import messages
from raftsql.raft.messages import ORIGIN, Entry, EntryKind, Heartbeat, Message, Position


def test_every_message_type_is_in_union_and_has_term() -> None:
    values = {"Entry", "HardState", "Position", "SnapshotMeta", "Envelope"}
    classes = {
        name
        for name, value in vars(messages).items()
        if isinstance(value, type)
        and issubclass(value, msgspec.Struct)
        and value is not msgspec.Struct
    } - values
    assert {kind.__name__ for kind in get_args(Message)} == classes
    for kind in get_args(Message):
        assert "term" in kind.__struct_fields__


def test_messages_are_immutable() -> None:
    heartbeat = Heartbeat(1, 0, 0)
    with pytest.raises(AttributeError, match="immutable"):
        heartbeat.term = 2  # type: ignore[misc]


def test_entries_compare_by_value() -> None:
    assert Entry(1, 2, EntryKind.COMMAND, b"x") == Entry(1, 2, EntryKind.COMMAND, b"x")
    assert Entry(1, 2, EntryKind.COMMAND, b"x") != Entry(2, 2, EntryKind.COMMAND, b"x")


def test_entry_kind_numbers_are_stable() -> None:
    """The numbers of the entry kinds are stored on disk and sent over the network."""
    assert {kind.name: int(kind) for kind in EntryKind} == {
        "NOOP": 0,
        "COMMAND": 1,
        "MEMBERSHIP": 2,
    }


def test_origin_precedes_first_entry() -> None:
    assert Position(0, 0) == ORIGIN
