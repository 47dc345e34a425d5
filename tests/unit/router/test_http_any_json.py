"""Replacing any part of a valid body with any kind of JSON value never causes an internal error."""

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from paceline.common.types.errors import InvalidRequest

from tests.acceptance.hostile.bodies import VALID_BODIES
from tests.unit.router.test_http_api_table import ENDPOINTS, EXAMPLES
from tests.unit.router.test_http_endpoints import client_of

KINDS: tuple[object, ...] = (None, True, -1, 10**400, 0.5, "", "\ud800", [], [[]], [None], {}, {"type": {}})


def variants(value: object) -> Iterator[Any]:
    """Yield copies of ``value``, each with one part replaced."""
    if isinstance(value, dict):
        for key, part in value.items():
            yield from (value | {key: other} for other in (*KINDS, *variants(part)))
    elif isinstance(value, list):
        for index, part in enumerate(value):
            yield from ([*value[:index], other, *value[index + 1 :]] for other in (*KINDS, *variants(part)))


@pytest.mark.parametrize(("path", "valid_body"), VALID_BODIES)
async def test_no_json_value_causes_an_internal_error(path: str, valid_body: dict[str, Any]) -> None:
    async with client_of() as client:

        async def status(body: object) -> int:
            response = await client.post(path, content=json.dumps(body), headers={"content-type": "application/json"})
            return 500 if "internal_error" in response.text else response.status_code

        assert await status(valid_body) == 200
        assert [body for body in variants(valid_body) if await status(body) not in {200, 400}] == []


@pytest.mark.parametrize("name", ENDPOINTS)
def test_documented_fields_raise_only_invalid_request(name: str) -> None:
    endpoint = ENDPOINTS[name]
    examples = [example for table in ("common", name) for _, _, example in EXAMPLES[table]]
    assert examples
    for example in examples:
        for given in variants(example):
            with suppress(InvalidRequest):
                endpoint.parse(endpoint.body | given)
