"""Every part of a sound body, at any depth, replaced by every kind of value that JSON has: taken or refused."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from paceline.types.errors import InvalidRequest

from tests.acceptance.hostile.bodies import SOUND
from tests.unit.router.test_http_api_table import BOTH, ENDPOINTS, rows
from tests.unit.router.test_http_around import client_of

KINDS: tuple[object, ...] = (None, True, -1, 10**400, 0.5, "", "\ud800", [], [[]], [None], {}, {"type": {}})


def variants(value: object) -> Iterator[Any]:
    """Copies, each with one of its parts replaced."""
    if isinstance(value, dict):
        for key, part in value.items():
            yield from (value | {key: other} for other in (*KINDS, *variants(part)))
    elif isinstance(value, list):
        for at, part in enumerate(value):
            yield from ([*value[:at], other, *value[at + 1 :]] for other in (*KINDS, *variants(part)))


@pytest.mark.parametrize(("path", "sound"), SOUND)
async def test_no_value_anywhere_is_an_internal_error(path: str, sound: dict[str, Any]) -> None:
    async with client_of() as client:

        async def status(body: object) -> int:
            answer = await client.post(path, content=json.dumps(body), headers={"content-type": "application/json"})
            return 500 if "internal_error" in answer.text else answer.status_code

        assert await status(sound) == 200
        assert [body for body in variants(sound) if await status(body) not in {200, 400}] == []


@pytest.mark.parametrize("heading", ENDPOINTS)
def test_no_value_in_a_documented_field_raises_anything_but_a_refusal(heading: str) -> None:
    endpoint = ENDPOINTS[heading]
    examples = [json.loads("{" + example + "}") for table, _, example, _ in rows() if table in {heading, BOTH}]
    assert examples
    for example in examples:
        for given in variants(example):
            with suppress(InvalidRequest):
                endpoint.parse(endpoint.body | given)
