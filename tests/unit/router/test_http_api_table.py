"""Checks docs/api.md against the parsers: every row's example behaves as stated, and every field has a row."""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.router.http.anthropic import request as anthropic
from paceline.router.http.requests import CHAT_FIELDS, COMPLETION_FIELDS, parse_chat, parse_completion
from paceline.router.http.responses import request as responses

TABLES = Path(__file__).parents[3] / "docs" / "api.md"
_ROW = re.compile(r"\| `(\w+)` \| `(.+?)` \| (accepted|rejected) \| .*\|")


class Endpoint(NamedTuple):
    """The parser, minimal body and known fields of an endpoint."""

    parse: Callable[[Mapping[str, Any]], object]
    body: dict[str, Any]
    fields: frozenset[str]


ENDPOINTS = {
    "`POST /v1/completions`": Endpoint(parse_completion, {"prompt": "x"}, frozenset(COMPLETION_FIELDS)),
    "`POST /v1/chat/completions`": Endpoint(
        parse_chat, {"messages": [{"role": "user", "content": "x"}]}, frozenset(CHAT_FIELDS)
    ),
    "`POST /v1/responses`": Endpoint(
        responses.parse_response, {"input": "x"}, frozenset(responses.FIELDS - set(responses.CHAT_PASSTHROUGH))
    ),
    "`POST /v1/messages`": Endpoint(
        anthropic.parse_message_request,
        {"messages": [{"role": "user", "content": "x"}], "max_tokens": 9},
        frozenset(anthropic.FIELDS - anthropic.CHAT_PASSTHROUGH),
    ),
}
COMMON = "All generation endpoints"


def rows() -> Iterator[tuple[str, str, str, str]]:
    """Yield the section heading, field, example and status of each row."""
    for section in TABLES.read_text(encoding="utf-8").split("\n## ")[1:]:
        heading = section.partition("\n")[0]
        for line in section.splitlines():
            if heading in {COMMON, *ENDPOINTS} and line.startswith("| `"):
                row = _ROW.fullmatch(line)
                assert row, f"malformed row: {line}"
                yield heading, row[1], row[2], row[3]


@pytest.mark.parametrize(("heading", "field", "example", "status"), list(rows()))
def test_row_matches_the_parser(heading: str, field: str, example: str, status: str) -> None:
    given = json.loads("{" + example + "}")
    assert field in given
    first, second, *_ = ENDPOINTS.values()
    for endpoint in (first, second) if heading == COMMON else (ENDPOINTS[heading],):
        if status == "accepted":
            endpoint.parse(endpoint.body | given)
            continue
        with pytest.raises(InvalidRequest) as caught:
            endpoint.parse(endpoint.body | given)
        assert caught.value.field.split(".")[0] == field


def test_every_field_is_in_its_table() -> None:
    documented: dict[str, set[str]] = {}
    for heading, field, _, _ in rows():
        documented.setdefault(heading, set()).add(field)
    for heading, endpoint in ENDPOINTS.items():
        known = documented[heading] | (documented[COMMON] if "completions" in heading else set())
        assert known == endpoint.fields, heading
