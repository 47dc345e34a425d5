"""A schema in an API's wrapper is enforced through every option that takes one."""

import json

import pytest
from paceline.router.http.grammar import parse_grammar

from tests.support.scripted_model import Script, scripted_cluster
from tests.unit.common.files.test_schemas import WRAPPERS

NAMED = {"name": "port", "strict": True, "schema": {"type": "string", "enum": ["Cork"]}}
MESSAGES = [{"role": "user", "content": "Name a port."}]


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("spell", [dict, json.dumps], ids=["object", "text"])
def test_every_http_option_removes_the_wrapper(wrapper, spell):
    value = spell(WRAPPERS[wrapper])
    response_format = {"type": "json_schema", "json_schema": {"name": "port", "schema": value}}
    for options in ((response_format, None, {}), (None, {"json": value}, {}), (None, None, {"guided_json": value})):
        _, grammar = parse_grammar(*options)
        assert json.loads(grammar.source) == WRAPPERS["bare"]["schema"]


async def test_the_output_follows_the_wrapped_schema():
    async with scripted_cluster(Script('"Cobh"')) as served:
        for schema in (NAMED, {"type": "json_schema", "json_schema": NAMED}, "\ufeff" + json.dumps(NAMED)):
            assert (await served.sdk.generate(messages=MESSAGES, json_schema=schema)).text == '"Cork"'
            response = await served.http.post(
                "/v1/chat/completions", json={"messages": MESSAGES, "guided_json": schema}
            )
            assert response.json()["choices"][0]["message"]["content"] == '"Cork"'
