"""Checks docs/api.md against the parsers: every field has a row, and behaves as that row states."""

import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.router.http.anthropic import request as anthropic
from paceline.router.http.requests import CHAT_FIELDS, COMPLETION_FIELDS, parse_chat, parse_completion
from paceline.router.http.responses import request as responses

TABLES = Path(__file__).parents[3] / "docs" / "api.md"
EXAMPLES = json.loads(Path(__file__).with_name("http_field_examples.json").read_text(encoding="utf-8"))


class Endpoint(NamedTuple):
    """The parser, minimal body and known fields of an endpoint."""

    parse: Callable[[Mapping[str, Any]], object]
    body: dict[str, Any]
    fields: frozenset[str]


ENDPOINTS = {
    "completions": Endpoint(parse_completion, {"prompt": "x"}, frozenset(COMPLETION_FIELDS)),
    "chat": Endpoint(parse_chat, {"messages": [{"role": "user", "content": "x"}]}, frozenset(CHAT_FIELDS)),
    "responses": Endpoint(
        responses.parse_response, {"input": "x"}, frozenset(responses.FIELDS - set(responses.CHAT_PASSTHROUGH))
    ),
    "messages": Endpoint(
        anthropic.parse_message_request,
        {"messages": [{"role": "user", "content": "x"}], "max_tokens": 9},
        frozenset(anthropic.FIELDS - anthropic.CHAT_PASSTHROUGH),
    ),
}
HEADINGS = {
    "common": "All generation endpoints",
    "completions": "`POST /v1/completions`",
    "chat": "`POST /v1/chat/completions`",
    "responses": "`POST /v1/responses`",
    "messages": "`POST /v1/messages`",
}
TEXT_AND_CHAT = ("completions", "chat")


def treatments(table: str) -> dict[str, str]:
    """Return what a table says of each field."""
    section = TABLES.read_text(encoding="utf-8").partition(f"\n## {HEADINGS[table]}\n")[2]
    rows = section.partition("| fields | treatment |\n| --- | --- |\n")[2].partition("\n\n")[0].splitlines()
    cells = [row.strip("| ").split(" | ") for row in rows]
    return {field: treatment for fields, treatment in cells for field in re.findall(r"\w+", fields)}


@pytest.mark.parametrize(
    ("table", "status", "field", "given"), [(table, *example) for table in EXAMPLES for example in EXAMPLES[table]]
)
def test_example_matches_the_parser(table: str, status: str, field: str, given: dict[str, Any]) -> None:
    assert field in given
    for endpoint in map(ENDPOINTS.__getitem__, TEXT_AND_CHAT if table == "common" else [table]):
        if status == "accepted":
            endpoint.parse(endpoint.body | given)
            continue
        with pytest.raises(InvalidRequest) as caught:
            endpoint.parse(endpoint.body | given)
        assert caught.value.field.split(".")[0] == field


@pytest.mark.parametrize("table", HEADINGS)
def test_a_table_rejects_the_fields_without_an_accepted_example(table: str) -> None:
    accepted = {field for status, field, _ in EXAMPLES[table] if status == "accepted"}
    expected = {field: field not in accepted for _, field, _ in EXAMPLES[table]}
    assert {field: treatment == "Rejected" for field, treatment in treatments(table).items()} == expected


@pytest.mark.parametrize("name", ENDPOINTS)
def test_every_field_is_in_its_table(name: str) -> None:
    assert {*treatments(name), *(treatments("common") if name in TEXT_AND_CHAT else ())} == ENDPOINTS[name].fields
