"""The grammars of custom tools, through the HTTP APIs."""

import json
import re

from tests.support.scripted_model import Script, scripted_cluster
from tests.unit.router.chat.kit import ASK, SPECULATION, THOUGHT, refusal, tool, warnings_of
from tests.unit.text.test_input_grammars import PATCH, PATCH_GRAMMAR, custom


def call(text):
    return f"<tool_call>\n{json.dumps({'name': 'run', 'arguments': {'input': text}})}\n</tool_call>"


def responses_tool(definition, syntax):
    return {"type": "custom", "name": "run", "format": {"type": "grammar", "syntax": syntax, "definition": definition}}


async def post(served, path, **fields):
    body = (await served.http.post(path, json={"temperature": 0, **fields})).json()
    assert warnings_of(body) == []
    return body


async def test_an_input_matches_its_regex_whatever_the_model_prefers():
    pin = "^[0-9]{4}$"
    async with scripted_cluster(Script(THOUGHT + call("table"))) as served:
        for choice in ("auto", "required", {"type": "custom", "name": "run"}):
            tools = [responses_tool(pin, "regex")]
            item = (await post(served, "/v1/responses", input=ASK, tools=tools, tool_choice=choice))["output"][-1]
            assert (item["type"], item["status"]) == ("custom_tool_call", "completed")
            assert re.fullmatch(pin, item["input"])
        body = await post(served, "/v1/chat/completions", messages=ASK, tools=[tool(), custom(pin, "regex")])
        assert re.fullmatch(pin, body["choices"][0]["message"]["tool_calls"][0]["custom"]["input"])


async def test_a_patch_is_delivered_as_written_and_only_when_it_is_whole():
    patch = PATCH.replace("é", "e")
    script = Script(THOUGHT + "Patching.\n" + call(patch))
    request = {"input": ASK, "tools": [responses_tool(PATCH_GRAMMAR, "lark")], "speculation": SPECULATION[-1]}
    async with scripted_cluster(script) as served:
        _, message, item = (await post(served, "/v1/responses", **request))["output"]
        assert (message["content"][0]["text"], item["input"], item["status"]) == ("Patching.", patch, "completed")
        assert "must match this lark grammar" in script.prompts[0]
        for cut in ({"max_output_tokens": 100}, {"stop": ["@@"]}):
            item = (await post(served, "/v1/responses", **request, **cut))["output"][-1]
            assert (item["input"], item["status"]) == ("", "incomplete")
        script.say = "<think>" + call("table") + "!"
        output = (await post(served, "/v1/responses", **request, stop_token_ids=[ord("!")]))["output"]
        assert [item["type"] for item in output] == ["reasoning"]


async def test_a_bad_grammar_is_refused_under_its_field():
    async with scripted_cluster(Script()) as served:
        assert (await refusal(served, tools=[tool(), custom("start: a")]))["param"] == "tools.1.custom.format"
        tools = [{"type": "web_search"}, responses_tool("(", "regex")]
        assert (await refusal(served, "/v1/responses", tools=tools))["param"] == "tools.1.format"
        assert (await refusal(served, tools=[custom("a{2,1}", "regex")]))["param"] == "tools"
