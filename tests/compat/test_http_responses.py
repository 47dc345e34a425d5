"""HTTP responses still have every JSON key that a release returned. ``record_http.py`` made the recordings."""

import json
from pathlib import Path

import pytest

from tests.compat.record_http import CASES, KeyTree, key_paths, record

RECORDINGS = Path(__file__).parent / "http_responses"


def load(release: str) -> dict[str, KeyTree]:
    return json.loads((RECORDINGS / f"{release}.json").read_text())


@pytest.mark.parametrize("release", ["6cae906", "82cfeeb", "58cdeba", "cc9e22e", "72f6b42", "7b9ca38", "c02a330"])
async def test_responses_keep_the_released_keys(release: str) -> None:
    released = key_paths(load(release))
    assert released
    assert sorted(released - key_paths(await record())) == []


def test_the_latest_recording_covers_every_case() -> None:
    assert load("c02a330").keys() >= CASES.keys()
