"""docs/api.md is true: each row of its tables is sent, and no field is missing from them."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from paceline.router.http import responses
from paceline.router.http.requests import CHAT_FIELDS, COMPLETION_FIELDS, parse_chat, parse_completion
from paceline.types.errors import InvalidRequest

TABLES = Path(__file__).parents[3] / "docs" / "api.md"
_ROW = re.compile(r"\| `(\w+)` \| `(.+?)` \| (same|refused) \| .*\|")


class Endpoint(NamedTuple):
    """How a table's rows are tried."""

    parse: Callable[[Mapping[str, Any]], object]
    body: dict[str, Any]
    fields: frozenset[str]


ENDPOINTS = {
    "`POST /v1/completions`": Endpoint(parse_completion, {"prompt": "x"}, frozenset(COMPLETION_FIELDS)),
    "`POST /v1/chat/completions`": Endpoint(
        parse_chat, {"messages": [{"role": "user", "content": "x"}]}, frozenset(CHAT_FIELDS)
    ),
    "`POST /v1/responses`": Endpoint(
        responses.parse_response, {"input": "x"}, frozenset(responses.FIELDS - set(responses.AS_CHATS))
    ),
}
BOTH = "All generation endpoints"


def rows() -> Iterator[tuple[str, str, str, str]]:
    """Heading, field, example, and what becomes of it."""
    for section in TABLES.read_text(encoding="utf-8").split("\n## ")[1:]:
        heading = section.partition("\n")[0]
        for line in section.splitlines():
            if heading in {BOTH, *ENDPOINTS} and line.startswith("| `"):
                row = _ROW.fullmatch(line)
                assert row, f"no row as the others are: {line}"
                yield heading, row[1], row[2], row[3]


@pytest.mark.parametrize(("heading", "field", "example", "here"), list(rows()))
def test_a_row_is_true(heading: str, field: str, example: str, here: str) -> None:
    given = json.loads("{" + example + "}")
    assert field in given
    first, second, _ = ENDPOINTS.values()
    for endpoint in (first, second) if heading == BOTH else (ENDPOINTS[heading],):
        if here == "same":
            endpoint.parse(endpoint.body | given)
            continue
        with pytest.raises(InvalidRequest) as caught:
            endpoint.parse(endpoint.body | given)
        assert caught.value.field.split(".")[0] == field


def test_every_field_is_in_its_table() -> None:
    told: dict[str, set[str]] = {}
    for heading, field, _, _ in rows():
        told.setdefault(heading, set()).add(field)
    for heading, endpoint in ENDPOINTS.items():
        known = told[heading] if heading == "`POST /v1/responses`" else told[heading] | told[BOTH]
        assert known == endpoint.fields, heading
