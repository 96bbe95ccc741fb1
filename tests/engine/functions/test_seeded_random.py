"""The output of the seeded generator must never change, because old logs depend on it."""

import hashlib

import pytest

from raftsql.engine.functions.seeded_random import SeededRandom


def test_matches_published_splitmix64_values() -> None:
    rng = SeededRandom(1234567)
    assert [rng.word() for _ in range(5)] == [
        6457827717110365317,
        3203168211198807973,
        9817491932198370423,
        4593380528125082431,
        16408922859458223821,
    ]
    assert SeededRandom(0).word() == 0xE220A8397B1DCDAF


def test_sequence_depends_only_on_seed() -> None:
    first, again, other = SeededRandom(7), SeededRandom(7), SeededRandom(8)
    values = [first.random() for _ in range(100)]
    assert values == [again.random() for _ in range(100)]
    assert values != [other.random() for _ in range(100)]


def test_random_returns_both_signs_within_range() -> None:
    rng = SeededRandom(1)
    values = [rng.random() for _ in range(1000)]
    assert 300 < sum(number < 0 for number in values) < 700
    assert all(-(1 << 63) < number < 1 << 63 for number in values)


def test_random_never_returns_minimum_integer() -> None:
    class Lowest(SeededRandom):
        def word(self) -> int:
            return 1 << 63

    assert Lowest(0).random() == 0


def test_short_blob_consists_of_little_endian_words() -> None:
    assert SeededRandom(0).blob(4).hex() == "afcd1d7b"
    assert SeededRandom(0).blob(20)[:8] == (0xE220A8397B1DCDAF).to_bytes(8, "little")


def test_long_blob_is_shake128_of_two_words() -> None:
    expected = hashlib.shake_128(SeededRandom(5).blob(16)).digest(5_000)
    assert SeededRandom(5).blob(5_000) == expected


@pytest.mark.parametrize("size", [0, -5, 1])
def test_blob_has_at_least_one_byte(size: int) -> None:
    assert len(SeededRandom(3).blob(size)) == 1
