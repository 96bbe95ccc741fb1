"""The driver's frames have the fields that 0.1.0 knows (see `sample.py`)."""

from difflib import ndiff
from pathlib import Path
from typing import Final

from tests.formats.frame_fields import describe_frames

RULE: Final = """
The frames differ from those of 0.1.0. docs/internals/driver-protocol.md says:

    A receiver rejects a frame with an unknown tag, or with an unknown, missing or invalid field,
    also in a nested map. [...] A node may use a new field or frame only if the client has asked
    for it.

Until 0.1.0 is published, run `python -m tests.formats.sample`. After that, keep the record. Test
that an older peer never receives the addition unasked, and then allow that addition here.
"""


def test_frames_have_the_recorded_fields() -> None:
    recorded = Path(__file__).with_name("0.1.0-frames.txt").read_text().splitlines()
    changes = [line for line in ndiff(recorded, describe_frames()) if line.startswith(("+", "-"))]
    assert not changes, "\n".join([RULE, *changes])
