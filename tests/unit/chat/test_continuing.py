"""Continuing an assistant's message."""

import pytest

from tests.scripted_model import OPENING_TEMPLATE, TEMPLATE, Script, scripted_cluster, tokenizer_files
from tests.unit.chat.kit import ASK, CALL, THOUGHT, chat, refusal, tool, warnings_of
from tests.unit.chat.test_anthropic import create

CONTINUE = {"continue_final_message": True, "add_generation_prompt": False}
COUNT = "One, two, three.\n\nFour."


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


async def test_tokens_are_counted_as_they_are_served():
    async with scripted_cluster(Script(COUNT)) as served:

        async def prompt(**fields):
            tokens = (await served.http.post("/tokenize", json={"messages": begun("One,"), **fields})).json()["tokens"]
            return (await served.http.post("/detokenize", json={"tokens": tokens})).json()["prompt"]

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
