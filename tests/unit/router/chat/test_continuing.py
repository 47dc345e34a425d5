"""Continuing an assistant's message."""

import json
from functools import partial

import pytest
from paceline.text.pool import INLINE_CHARACTERS
from paceline.text.prefill import ReasoningPrefill
from paceline.text.reasoning import MARKERS

from tests.support.scripted_model import (
    OPENING_TEMPLATE,
    TEMPLATE,
    Script,
    frontend,
    scripted_cluster,
    scripted_workers,
    tokenizer_files,
)
from tests.unit.router.chat.kit import ASK, CALL, PORT, SPECULATION, THOUGHT, chat, refusal, tool, warnings_of
from tests.unit.router.chat.test_anthropic import create

CONTINUE = {"continue_final_message": True, "add_generation_prompt": False}
COUNT = "One, two, three.\n\nFour."
SUM = "<think>\nAdd them.\n\nCheck.\n</think>\n\nFour."
AS_PORT = {"response_format": {"type": "json_schema", "json_schema": {"name": "port", "schema": PORT}}}
# Like Qwen3's, it gives the last message a reasoning block, even an empty one.
QWEN_TEMPLATE = TEMPLATE.replace("if message.reasoning_content", "if message.role == 'assistant' and loop.last")


def begun(content, **fields):
    return [*ASK, {"role": "assistant", "content": content, **fields}]


@pytest.mark.parametrize("template", [TEMPLATE, OPENING_TEMPLATE])
@pytest.mark.parametrize("beginning", ["One, two,", "One, two, ", "One, two, three."])
async def test_the_output_is_the_rest_of_the_text(template, beginning):
    rest = COUNT.removeprefix(beginning)
    async with scripted_cluster(Script(COUNT), tokenizer_files(template)) as served:
        for fields in (
            {"messages": begun(beginning), **CONTINUE},
            {"messages": begun([{"type": "text", "text": beginning}]), "continue_final_message": True},
            {"messages": begun(beginning, prefix=True), "reasoning_effort": "none"},
            {"messages": begun(beginning, partial=True), "thinking_token_budget": 2},
        ):
            answer = await chat(served, **fields)
            assert (answer["reasoning"], answer["content"]) == ("", rest)
        assert (await create(served, messages=begun(beginning)))["content"] == [{"type": "text", "text": rest}]


async def test_a_template_that_trims_text_gets_the_prompt_that_transformers_gives_it():
    files = tokenizer_files(TEMPLATE.replace("{{- message.content }}", "{{- message.content | trim }}"))
    async with scripted_cluster(Script(COUNT), files) as served:
        assert (await chat(served, messages=begun("One, two, "), **CONTINUE))["content"] == " three.\n\nFour."


async def test_reasoning_and_tool_calls_are_parsed_after_the_beginning():
    async with scripted_cluster(Script(THOUGHT + "One moment.\n" + CALL)) as served:
        within = await chat(served, messages=begun("<think>\nLook"), tools=[tool()], **CONTINUE)
        after = await chat(served, messages=begun("One", reasoning="Look it up."), tools=[tool()], **CONTINUE)
    assert (within["reasoning"], within["content"].strip(), len(within["calls"])) == (" it up.", "One moment.", 1)
    assert (after["reasoning"], after["content"].rstrip(), len(after["calls"])) == ("", " moment.", 1)


async def prompt_of(served, **fields):
    tokens = (await served.http.post("/tokenize", json=fields)).json()["tokens"]
    return (await served.http.post("/detokenize", json={"tokens": tokens})).json()["prompt"]


@pytest.mark.parametrize("template", [TEMPLATE, OPENING_TEMPLATE, QWEN_TEMPLATE], ids=["plain", "opening", "qwen"])
async def test_open_reasoning_resumes_in_one_block(template):
    async with scripted_cluster(Script(SUM), tokenizer_files(template)) as served:
        for messages in (begun("", reasoning_content="Add them."), begun("<think>\nAdd them.")):
            for fields in ({}, {"chat_template_kwargs": {"enable_thinking": False}}):
                prompt = await prompt_of(served, messages=messages, **CONTINUE, **fields)
                assert prompt.endswith("tide?<|im_end|>\n<|im_start|>assistant\n<think>\nAdd them.")
            answer = await chat(served, messages=messages, stop=["\n\n"], **CONTINUE)
            assert (answer["reasoning"], answer["content"]) == ("\n\nCheck.", "Four.")
            answer = await chat(served, messages=messages, reasoning_effort="none", **CONTINUE)
            assert (answer["reasoning"], answer["content"]) == ("", "Four.")
        for content, reasoning in (("", "Add them.\n\nCheck."), ("<think>\nAdd them.\n\nCheck.\n</think>", "")):
            answer = await chat(served, messages=begun(content), **CONTINUE)
            assert (answer["reasoning"], answer["content"]) == (reasoning, "Four.")


async def test_long_reasoning_resumes_when_a_subprocess_tokenises_it():
    reasoning = "Hm. " * INLINE_CHARACTERS
    async with scripted_cluster(Script()) as served:
        prompt = await prompt_of(served, messages=begun("", reasoning=reasoning), **CONTINUE)
    assert prompt.endswith("assistant\n<think>\n" + reasoning)


async def test_reasoning_resumes_in_messages_and_responses():
    async with scripted_cluster(Script(SUM)) as served:
        thinking = {"type": "thinking", "thinking": "Add them.", "signature": ""}
        resumed, answer = (await create(served, messages=begun([thinking])))["content"]
        assert (resumed["thinking"], answer["text"]) == ("\n\nCheck.", "Four.")
        item = {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "Add them."}]}
        body = {"input": [*ASK, item], "continue_final_message": True}
        output = (await served.http.post("/v1/responses", json=body)).json()["output"]
        assert [entry["content"][0]["text"] for entry in output] == ["\n\nCheck.", "Four."]


@pytest.mark.parametrize("name", MARKERS)
def test_every_format_opens_one_block_whatever_the_template_wrote(name):
    markers = MARKERS[name]
    opened = "turn" + markers.start + markers.empty[:1]
    for prompt in ("turn", opened, markers.close("turn"), markers.close("turn") + markers.answer_start):
        assert ReasoningPrefill(markers, "Hm", is_closed=False).after(prompt) == opened + "Hm"


async def test_a_structured_output_completes_the_beginning():
    script = Script()
    async with scripted_cluster(script) as served:
        for beginning, fields, rest in (
            ('{"port": "', AS_PORT, 'Vigo"}'),
            ('{"po', AS_PORT | {"tools": [tool()], "thinking_token_budget": 3}, 'rt": "Vigo"}'),
            ('\n{\r\n\t"port" :  "Vi', AS_PORT, 'go"}'),
            (THOUGHT + '{"port": "V', AS_PORT, 'igo"}'),
            ('{"port": "Vigo"}', AS_PORT, ""),
            ("é2", {"guided_regex": "é[0-9]{3}"}, "34"),
            ("Vi", {"guided_choice": ["Cork", "Vigo"]}, "go"),
            ("((", {"guided_grammar": 'start: "(" start ")" | "x"'}, "x))"),
        ):
            script.say = beginning + rest + ", and more"
            for speculation in (SPECULATION[0], SPECULATION[-1]):
                answer = await chat(served, messages=begun(beginning), speculation=speculation, **CONTINUE, **fields)
                assert (answer["content"], answer["finish"]) == (rest, "stop")
        script.say = THOUGHT + '{"port": "Vigo"}'
        answer = await chat(served, messages=begun("", reasoning="Look"), **CONTINUE, **AS_PORT)
        assert (answer["reasoning"], answer["content"]) == (" it up.", '{"port": "Vigo"}')
        body = {"messages": begun('{"port": "', reasoning="Hm."), "n": 2, **CONTINUE, **AS_PORT}
        for choice in (await served.http.post("/v1/chat/completions", json=body)).json()["choices"]:
            assert json.loads('{"port": "' + choice["message"]["content"])["port"] in ("Cork", "Vigo")
        assert (await served.sdk.generate("Vi", regex="Vigo|Cork", grammar_prefix="Vi")).text == "go"


async def test_a_beginning_that_the_structured_output_does_not_allow_is_refused():
    async with scripted_cluster(Script()) as served:
        for beginning in ("Sure: ", '{"port": "Hull', '{"port": "Vigo"}}'):
            for stream in (False, True):
                error = await refusal(served, messages=begun(beginning), stream=stream, **CONTINUE, **AS_PORT)
                assert error["param"] == "messages.1"
                assert "a beginning that the structured output allows" in error["message"]


async def test_an_older_verifier_is_not_asked_to_complete_a_structured_output():
    async with scripted_workers(Script(), old_verifier=True) as workers, frontend(workers) as served:
        assert "older release" in (await refusal(served, messages=begun("{"), **CONTINUE, **AS_PORT))["message"]


async def test_tokens_are_counted_as_they_are_served():
    async with scripted_cluster(Script(COUNT)) as served:
        prompt = partial(prompt_of, served, messages=begun("One,"))
        assert (await prompt(**CONTINUE)).endswith("<|im_end|>\n<|im_start|>assistant\nOne,")
        assert (await prompt(add_generation_prompt=False)).endswith("One,<|im_end|>\n")
        counted = (await served.http.post("/v1/messages/count_tokens", json={"messages": begun("One,")})).json()
        assert counted["input_tokens"] == (await create(served, messages=begun("One,")))["usage"]["input_tokens"]


async def test_without_the_field_a_new_turn_begins_with_a_warning():
    async with scripted_cluster(Script(COUNT)) as served:
        body = (await served.http.post("/v1/chat/completions", json={"messages": begun("One,")})).json()
        assert (body["choices"][0]["message"]["content"], warnings_of(body)) == (COUNT, [("closed_turn", "messages.1")])
        assert (await create(served, messages=begun("")))["content"][0]["text"] == COUNT


async def test_what_cannot_be_continued_is_refused():
    call = {"id": "1", "function": {"name": "tide", "arguments": "{}"}}
    async with scripted_cluster(Script(COUNT)) as served:
        for fields, param in (
            ({}, "messages.0.role"),
            ({"messages": begun("One", tool_calls=[call])}, "messages.1"),
            ({"messages": begun("One"), "add_generation_prompt": True}, "add_generation_prompt"),
        ):
            assert (await refusal(served, **CONTINUE | fields))["param"] == param
