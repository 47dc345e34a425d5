"""Detects the unit of a traffic trace's numeric times."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from paceline.common.files.tables import normalise_name
from paceline.common.files.trace_columns import TimeUnit, unit_in_name

UNITS_PER_SECOND: dict[TimeUnit, float] = {
    "s": 1,
    "ms": 1e3,
    "us": 1e6,
    "ns": 1e9,
    "min": 1 / 60,
    "h": 1 / 3600,
    "days": 1 / 86400,
}
_UNIX_TIMES_S = (9e8, 1e10)  # from 1998 on
_SERIAL_DATES = (40_000, 55_000)  # a spreadsheet's day numbers for 2009 to 2050
_MAX_SERIAL_DAYS = 32
_BURSTGPT = ("timestamp", "requesttokens", "responsetokens")
_MOONCAKE = ("timestamp", "inputlength", "outputlength")
_MOONCAKE_BLOCK_TOKENS = 512
# Spans and mean gaps are in the file's unit.
_LONG_SPAN = 12 * 3600
_WIDE_GAP = 100  # rare in seconds, and usual in milliseconds
_NARROW_GAP = 10  # the reverse


class AmbiguousUnit(Exception):
    """Its argument lists what the times could be."""


def detect_unit(
    times: NDArray[np.float64], columns: Sequence[str], blocks: Sequence[tuple[int, int]]
) -> tuple[TimeUnit, str]:
    """Return the unit and the evidence for it. Raises AmbiguousUnit.

    Args:
        columns: the names of the time, prompt and output columns; empty without a header.
        blocks: the numbers of prompt tokens and of block ids, for each request that has ids.
    """
    unix_unit = _unix_time_unit(times)
    if columns and (named := unit_in_name(columns[0])):
        if unix_unit and UNITS_PER_SECOND[named] < UNITS_PER_SECOND[unix_unit]:  # they would be centuries from now
            raise AmbiguousUnit(f"in {named}, as their name says, or Unix times in {unix_unit}")
        return named, "from the column's name"
    if unix_unit:
        return unix_unit, "Unix time"
    if _may_be_serial_dates(times):
        raise AmbiguousUnit("seconds, or a spreadsheet's dates in days")
    names = tuple(map(normalise_name, columns))
    if names == _BURSTGPT:
        return "s", "BurstGPT's format"
    span = times.max() - times.min()
    gap = span / len(times)
    is_whole = not (times % 1).any()
    if names == _MOONCAKE and is_whole and gap >= _WIDE_GAP and _has_mooncake_blocks(blocks):
        return "ms", "Mooncake's format"
    # Traces that borrow Mooncake's fields come in both units. Alibaba's Qwen traces have fractional seconds.
    resembles_mooncake = names == _MOONCAKE or bool(blocks)
    is_sparse = span > _LONG_SPAN and gap > _WIDE_GAP
    if names and span and (is_sparse or (resembles_mooncake and (is_whole or gap >= _NARROW_GAP))):
        raise AmbiguousUnit("seconds or milliseconds")
    return "s", "assumed; otherwise set workload.time_unit"


def _has_mooncake_blocks(blocks: Sequence[tuple[int, int]]) -> bool:
    """A prompt's last, partial block may or may not have an id."""
    surplus = sum(num_ids - num_tokens / _MOONCAKE_BLOCK_TOKENS for num_tokens, num_ids in blocks)
    return abs(surplus) < len(blocks)


def _unix_time_unit(times: NDArray[np.float64]) -> TimeUnit | None:
    """Return the unit in which all times are plausible Unix times, if there is one."""
    units: tuple[TimeUnit, ...] = ("s", "ms", "us", "ns")
    low, high = _UNIX_TIMES_S
    for unit in units:
        if low <= times.min() / UNITS_PER_SECOND[unit] and times.max() / UNITS_PER_SECOND[unit] < high:
            return unit
    return None


def _may_be_serial_dates(times: NDArray[np.float64]) -> bool:
    first, last = times.min(), times.max()
    return bool(_SERIAL_DATES[0] <= first < _SERIAL_DATES[1] and last - first < _MAX_SERIAL_DAYS and (times % 1).any())
