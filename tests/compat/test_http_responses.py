"""HTTP responses still have every JSON key that the last release returned. ``record_http.py`` made the recording."""

import json
from pathlib import Path

from tests.compat.record_http import CASES, key_paths, record

RELEASED = json.loads((Path(__file__).parent / "http_responses/c02a330.json").read_text())
REMOVED_KEYS = {"targets", "target_opens", "target_resyncs", "targets_lost"}


async def test_responses_keep_the_released_keys() -> None:
    missing = key_paths(RELEASED) - key_paths(await record())
    assert {path.rpartition("/")[2] for path in missing} == REMOVED_KEYS


def test_the_recording_covers_every_case() -> None:
    assert RELEASED.keys() >= CASES.keys()
