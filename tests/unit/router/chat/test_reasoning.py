"""Reasoning models behind chat completions and the Responses API."""

import json
from typing import get_args

import pytest
from openai.types.responses import ResponseStreamEvent
from paceline.common.config.router import RouterConfig
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.router.chat.turn import EFFORT_BUDGETS
from paceline.text.reasoning import MARKERS
from pydantic import TypeAdapter

from tests.support.scripted_model import OPENING_TEMPLATE, TEMPLATE, Script, scripted_cluster, tokenizer_files
from tests.unit.router.chat.kit import ASK, CALL, PORT, SPECULATION, THOUGHT, TIDE, TOKENIZERS, chat, events, tool

AS_PORT = {"type": "json_schema", "json_schema": {"name": "port", "schema": PORT}}
CORK = ("tide", '{"port": "Cork"}')
each_tokenizer = pytest.mark.parametrize("files", TOKENIZERS.values(), ids=TOKENIZERS)


@each_tokenizer
async def test_a_call_within_reasoning_is_not_a_call(files):
    considered = 'I could send <tool_call>{"name": "wipe", "arguments": {}}</tool_call> but no.'
    async with scripted_cluster(Script(f"<think>{considered}</think>\n{CALL}"), files) as served:
        for parallel in (True, False):
            result = await chat(served, tools=[tool("wipe", {}), tool()], parallel_tool_calls=parallel)
            assert (result["reasoning"], result["content"]) == (considered, "")
            assert (result["calls"], result["finish"]) == ([CORK], "tool_calls")


@each_tokenizer
async def test_grammars_start_after_the_reasoning_whatever_is_drafted(files):
    script = Script()
    cases = [
        ('{"port": "Vigo"}', {"response_format": AS_PORT}),
        ("a/b", {"guided_regex": "[a-z]/[a-z]"}),
        ("no", {"guided_choice": ["yes", "no"]}),
    ]
    async with scripted_cluster(script, files) as served:
        for answer, constraint in cases:
            script.say = THOUGHT + answer
            for speculation in SPECULATION:
                result = await chat(served, speculation=speculation, **constraint)
                assert (result["reasoning"], result["content"], result["finish"]) == ("Look it up.", answer, "stop")
        script.say = THOUGHT + "Not JSON."
        assert json.loads((await chat(served, response_format=AS_PORT))["content"])["port"] in {"Cork", "Vigo"}
        script.say = '{"port": "Vigo"}'
        assert (await chat(served, response_format=AS_PORT))["content"] == script.say


async def test_the_reasoning_can_end_in_the_middle_of_a_draft():
    end_id = 259
    async with scripted_cluster(Script(THOUGHT + '{"port": "Vigo"}')) as served:
        inside = []
        for speculation in SPECULATION[1:]:
            body = {"messages": ASK, "response_format": AS_PORT, "speculation": speculation, "stream": True}
            response = await served.http.post("/v1/chat/completions", json=body | {"return_token_ids": True})
            inside += [end_id in chunk["choices"][0]["token_ids"][1:-1] for chunk in events(response)]
        assert any(inside)


@pytest.mark.parametrize("markers", [("<think>", "</think>"), ()])
async def test_a_template_may_open_the_reasoning(markers):
    script = Script(f"<think>\nLook it up.</think>[{TIDE}]")
    async with scripted_cluster(script, tokenizer_files(OPENING_TEMPLATE, markers)) as served:
        for choice in ("auto", "required"):
            result = await chat(served, tools=[tool()], tool_choice=choice)
            assert (result["reasoning"], result["calls"]) == ("Look it up.", [CORK])
        script.say = THOUGHT + "Noon."
        cut = await chat(served, max_tokens=4)
        assert (cut["reasoning"], cut["content"], cut["finish"], cut["reasoning_tokens"]) == ("Look", "", "length", 4)
        without = await chat(served, reasoning_effort="none")
        assert (without["reasoning"], without["content"]) == ("", "Noon.")


async def test_effort_none_is_the_templates_own_switch():
    async with scripted_cluster(Script(THOUGHT + "Noon.")) as served:

        async def prompt(**fields):
            body = {"messages": ASK, "return_token_ids": True, **fields}
            return (await served.http.post("/v1/chat/completions", json=body)).json()["prompt_token_ids"]

        switched_off = await prompt(chat_template_kwargs={"enable_thinking": False})
        assert await prompt(reasoning_effort="none") == await prompt(thinking_token_budget=0) == switched_off
        assert await prompt(reasoning_effort="high") == await prompt() != switched_off


@pytest.mark.parametrize("template", [TEMPLATE, OPENING_TEMPLATE], ids=["model opens", "template opens"])
async def test_a_budget_ends_the_reasoning(template):
    script = Script(f"<think>\n{'x' * 600}\n</think>\n\n" + '{"port": "Vigo"}')
    async with scripted_cluster(script, tokenizer_files(template)) as served:
        for speculation in SPECULATION:
            for constraint in ({}, {"response_format": AS_PORT}):
                result = await chat(served, thinking_token_budget=9, speculation=speculation, **constraint)
                assert (result["reasoning_tokens"], result["content"]) == (9, '{"port": "Vigo"}')
        minimal = await chat(served, reasoning_effort="minimal", max_tokens=700, speculation=SPECULATION[-1])
        assert minimal["reasoning_tokens"] == EFFORT_BUDGETS["minimal"]


async def test_reasoning_options_leave_the_answer_of_a_model_that_does_not_reason_alone():
    async with scripted_cluster(Script("Noon."), fake_tokenizer_files()) as served:
        for options in ({"reasoning_effort": "high"}, {"thinking_token_budget": 2}, {"reasoning_effort": "none"}):
            assert (await chat(served, **options))["content"] == "Noon."


@each_tokenizer
async def test_clients_can_keep_the_raw_text(files):
    script = Script(THOUGHT + "Noon.")
    async with scripted_cluster(script, files, reasoning_format="raw") as served:
        unparsed = (await served.sdk.generate(messages=ASK)).text
        raw = await chat(served)
        assert (raw["content"], raw["reasoning"]) == (unparsed, "")
        assert "Look it up." in unparsed
        assert (await chat(served, reasoning_format="separate"))["content"] == "Noon."
        hidden = await chat(served, include_reasoning=False)
        assert (hidden["content"], hidden["reasoning"]) == ("Noon.", "")
        assert hidden["reasoning_tokens"] == raw["reasoning_tokens"] >= len("Look it up.")
        assert json.loads((await chat(served, response_format=AS_PORT))["content"])  # nothing precedes the JSON
        script.say = f"<think>{CALL}</think>\n{CALL}"
        called = await chat(served, tools=[tool()])
        assert (called["content"], called["calls"]) == (f"<think>{CALL}</think>\n", [CORK])


async def test_the_parser_can_be_chosen_or_turned_off():
    script = Script("[THINK]Hm.[/THINK]Noon.")
    async with scripted_cluster(script, reasoning_parser="mistral") as served:
        assert (await chat(served))["reasoning"] == "Hm."
    script.say = THOUGHT
    async with scripted_cluster(script, reasoning_parser="none") as served:
        assert (await chat(served))["content"] == THOUGHT
    assert set(get_args(RouterConfig.model_fields["reasoning_parser"].annotation)) == {"", "none", *MARKERS}


async def test_responses_return_reasoning_as_an_item_and_take_it_back():
    script = Script(THOUGHT + "One moment.\n" + CALL)
    body = {"input": ASK, "tools": [{"type": "function", "name": "tide", "parameters": PORT}]}
    async with scripted_cluster(script) as served:
        stream = events(await served.http.post("/v1/responses", json=body | {"stream": True}))
        for event in stream:
            TypeAdapter(ResponseStreamEvent).validate_python(event)
        response = stream[-1]["response"]
        reasoning, message, call = output = response["output"]
        assert [event["item"] for event in stream if event["type"] == "response.output_item.done"] == output
        assert reasoning["content"] == [{"type": "reasoning_text", "text": "Look it up."}]
        assert (message["content"][0]["text"], call["status"]) == ("One moment.", "completed")
        assert response["usage"]["output_tokens_details"]["reasoning_tokens"] == len("\nLook it up.\n")
        result = {"type": "function_call_output", "call_id": call["call_id"], "output": "noon"}
        await served.http.post("/v1/responses", json=body | {"input": [*ASK, *output, result]})
        turn = f"<|im_start|>assistant\n{THOUGHT}One moment.<tool_call>{TIDE}</tool_call><|im_end|>"
        assert turn in script.prompts[-1]
