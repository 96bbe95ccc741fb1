"""Limits the number of values in msgpack data, which msgspec can't do for the map of a struct."""

from typing import Final

from msgspec import DecodeError

_NUMBER_BYTES: Final = dict(zip(range(0xCA, 0xD4), (4, 8, 1, 2, 4, 8, 1, 2, 4, 8), strict=True))
"""The size of a float or an integer, by the marker that precedes it."""

_COUNT_BYTES: Final = {0xDC: 2, 0xDD: 4, 0xDE: 2, 0xDF: 4}
"""The size of the length of an array or a map, by marker."""

_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
"""The size of the length of a binary value or a string, by marker."""

_SHORT_STRINGS: Final = range(0xA0, 0xC0)

_EXTENSIONS: Final = frozenset({*range(0xC7, 0xCA), *range(0xD4, 0xD9)})


def check_value_count(data: memoryview, maximum: int) -> None:
    """Raise DecodeError if `data` has more than `maximum` values, including nested ones and keys.

    The time depends only on `maximum`, not on the size of the data.
    """
    offset = count = 0
    while offset < len(data):
        count += 1
        if count > maximum:
            raise DecodeError(f"too many values (the maximum is {maximum})")
        marker = data[offset]
        offset += 1
        if marker in _EXTENSIONS:
            raise DecodeError("unexpected msgpack extension type")
        if marker in _SHORT_STRINGS:
            offset += marker - _SHORT_STRINGS.start
        elif size := _LENGTH_BYTES.get(marker):
            offset += size + int.from_bytes(data[offset : offset + size])
        else:
            offset += _NUMBER_BYTES.get(marker) or _COUNT_BYTES.get(marker, 0)
