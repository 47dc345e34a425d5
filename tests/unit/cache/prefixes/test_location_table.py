"""The packed index behaves like a dict, also for a reader during its growth."""

import random

import pytest
from paceline.cache.prefixes.location_table import LocationTable
from paceline.cache.prefixes.store import RecordLocation

FOLDER_ID = 2**64 - 1


def location(number: int) -> RecordLocation:
    return RecordLocation(FOLDER_ID, 2**32 - 1 - number, 64 + 4096 * number, number)


def test_random_changes_match_a_dict() -> None:
    rng = random.Random(0)
    table, expected = LocationTable(FOLDER_ID), dict[bytes, RecordLocation]()
    for step in range(10_000):
        key = rng.randrange(2000).to_bytes(32)
        assert table.find(key) == expected.get(key)
        if rng.random() < 0.7:
            table[key] = expected[key] = location(step)
        else:
            assert table.pop(key, None) == expected.pop(key, None)
        assert len(table) == len(expected)
    assert dict(table) == expected


def test_a_key_does_not_match_across_fields() -> None:
    table = LocationTable(FOLDER_ID)
    table[b"\1" + bytes(31)] = RecordLocation(FOLDER_ID, 0, 0, 0)
    with pytest.raises(KeyError):
        del table[bytes(32)]
    table[bytes(32)] = location(1)
    assert table[bytes(32)] == location(1)


def test_a_key_is_found_if_the_table_grows_during_the_lookup() -> None:
    table = LocationTable(FOLDER_ID)

    class InterruptedKey(bytes):
        def __hash__(self) -> int:
            table.update({number.to_bytes(32): location(number) for number in range(1, 1000)})
            return super().__hash__()

    table[bytes(32)] = location(0)
    assert table.find(InterruptedKey(32)) == location(0)
