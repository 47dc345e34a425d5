"""Sealing and verifying block records."""

import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.cache.prefixes.blocks import (
    HEADER_BYTES,
    CorruptRecordError,
    make_key,
    make_layout_digest,
    unseal,
)
from paceline.cache.prefixes.record import PAGE_BYTES, PAYLOAD_OFFSET, Record, footprint
from paceline.cache.prefixes.store import RecordLocation

from tests.support.waiting import PATIENCE_S

LAYOUT = make_layout_digest("bfloat16", (3, 64), 4)
KEY = make_key(b"c" * 32, LAYOUT)
KEY_OF_A_PROMPT = """
from paceline.cache.prefixes.blocks import make_key, make_layout_digest
from paceline.engine.kv_cache.prefix import hash_pages, make_salt

*_, chain = hash_pages(make_salt("class", "tenant", page=16), range(64), page=16)
print(make_key(chain, make_layout_digest("bfloat16", None, ("kernels", (3, 64)), 4), "projector").hex())
"""


@given(st.binary(max_size=200))
def test_a_payload_round_trips(payload: bytes) -> None:
    record = Record.of(KEY, payload)
    assert len(record.data) == HEADER_BYTES + len(payload)
    assert bytes(unseal(KEY, bytes(record.data))) == payload


@pytest.mark.parametrize(
    ("payload_bytes", "num_pages"), [(0, 1), (PAGE_BYTES - PAYLOAD_OFFSET, 1), (PAGE_BYTES - PAYLOAD_OFFSET + 1, 2)]
)
def test_a_record_takes_whole_pages(payload_bytes: int, num_pages: int) -> None:
    record = Record(KEY, payload_bytes)
    assert len(record.pages) == footprint(payload_bytes) == num_pages * PAGE_BYTES
    assert len(record.payload) == payload_bytes


def test_a_record_is_filled_only_once_it_has_been_verified() -> None:
    record, stored = Record(KEY, len(b"state")), bytes(Record.of(KEY, b"state").data)
    record.data[:] = stored.replace(b"state", b"stale")
    with pytest.raises(CorruptRecordError):
        record.verify()
    assert not record.is_filled
    record.data[:] = stored
    record.verify()
    assert record.is_filled


def test_sealing_again_does_not_hide_later_damage() -> None:
    record = Record.of(KEY, b"state")
    record.payload[:] = b"stale"
    record.seal()
    with pytest.raises(CorruptRecordError):
        unseal(KEY, record.data)


@given(st.data())
def test_any_corruption_or_truncation_is_detected(data: st.DataObject) -> None:
    record = bytearray(Record.of(KEY, b"some bytes of state").data)
    if data.draw(st.booleans()):
        record[data.draw(st.integers(0, len(record) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    else:
        del record[data.draw(st.integers(0, len(record) - 1)) :]
    with pytest.raises(CorruptRecordError):
        unseal(KEY, bytes(record))


def test_a_record_under_another_key_is_rejected() -> None:
    """LMCache #4385: returning sessions were given another request's KV state."""
    other = make_key(b"d" * 32, LAYOUT)
    with pytest.raises(CorruptRecordError, match="expected the record of"):
        unseal(other, Record.of(KEY, b"state").data)


def test_keys_differ_by_chain_layout_and_segment() -> None:
    """LMCache #4463: an engine with a different KV layout found blocks under the same keys."""
    chains, layouts, segments = (
        (b"c" * 32, b"d" * 32),
        (LAYOUT, make_layout_digest("float32", (3, 64), 4)),
        ("", "projector"),
    )
    keys = {make_key(chain, layout, segment) for chain in chains for layout in layouts for segment in segments}
    assert len(keys) == 8


def test_keys_are_the_same_in_every_process() -> None:
    """LMCache #2979: keys built with Python's hash() differed between processes."""
    keys = {
        subprocess.run(
            [sys.executable, "-c", KEY_OF_A_PROMPT], env={"PYTHONPATH": ":".join(sys.path), "PYTHONHASHSEED": seed},
            capture_output=True, text=True, timeout=PATIENCE_S, check=True,
        ).stdout
        for seed in ("0", "1", "random")
    }  # fmt: skip
    assert len(keys) == 1
    assert len(keys.pop().strip()) == 2 * 32


def test_a_location_fits_an_index_entry() -> None:
    location = RecordLocation(folder=2**64 - 1, segment=7, offset=2**40, length=4 << 20)
    assert len(location.pack()) == 32
    assert RecordLocation.unpack(location.pack()) == location
    assert RecordLocation.unpack(b"something else") is None
