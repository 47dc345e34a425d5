"""The conversation that stored responses make up has each item once, and a continued message as one turn."""

import pytest
from paceline.common.types.requests import MessageBody
from paceline.router.http.responses.request import parse_response

from tests.support.scripted_model import Script, scripted_cluster
from tests.unit.router.chat.kit import ASK, CALL, THOUGHT
from tests.unit.router.chat.test_stored_responses import AGAIN, TOOLS, references, respond


async def prompt_of(served, script, **fields):
    script.prompts.clear()
    response = await respond(served, **fields)
    assert not response["error"], response
    return script.prompts[-1], response


@pytest.mark.parametrize("stream", [False, True])
async def test_a_continued_message_is_one_turn(stream):
    script = Script("One, two, three.")
    begun = [*ASK, {"role": "assistant", "content": "One, two,"}]
    async with scripted_cluster(script) as served:
        whole = [*ASK, {"role": "assistant", "content": script.say}, AGAIN]
        expected, _ = await prompt_of(served, script, input=whole)
        first = await respond(served, input=begun, continue_final_message=True, stream=stream)
        cut = await respond(served, max_output_tokens=4)
        for limit in (3, 99):
            cut = await respond(
                served, input=[], previous_response_id=cut["id"], continue_final_message=True, max_output_tokens=limit
            )
        for fields in (
            {"input": [AGAIN], "previous_response_id": first["id"]},
            {"input": [AGAIN], "previous_response_id": cut["id"]},
            {"input": [*begun, *references(first), AGAIN]},
            {"input": [*begun, *first["output"], AGAIN], "store": False},
        ):
            assert (await prompt_of(served, script, **fields))[0] == expected


@pytest.mark.parametrize(
    "begun",
    [
        {"role": "assistant", "content": "<think>\nAdd"},
        {"type": "reasoning", "content": [{"type": "reasoning_text", "text": "Add"}]},
    ],
)
def test_continued_reasoning_is_one_block(begun):
    output = [
        {"type": "reasoning", "id": "rs_a_0c", "content": [{"type": "reasoning_text", "text": " them."}]},
        {"type": "message", "id": "msg_a_1c", "role": "assistant", "content": "Four."},
    ]
    messages = parse_response({"input": [*ASK, begun, *output, AGAIN]}).messages
    assert messages[1:-1] == (("assistant", MessageBody("Four.", reasoning="Add them.")),)


async def test_a_response_cut_in_its_reasoning_is_one_turn_with_its_continuation():
    script = Script(THOUGHT + "Noon.")
    async with scripted_cluster(script) as served:
        whole = await respond(served)
        cut = await respond(served, max_output_tokens=6)
        assert [item["type"] for item in cut["output"]] == ["reasoning"]
        rest = await respond(served, input=[], previous_response_id=cut["id"], continue_final_message=True)
        expected, _ = await prompt_of(served, script, input=[AGAIN], previous_response_id=whole["id"])
        assert (await prompt_of(served, script, input=[AGAIN], previous_response_id=rest["id"]))[0] == expected


async def test_items_that_the_previous_response_has_are_read_once():
    script = Script(THOUGHT + "One moment.\n" + CALL)
    async with scripted_cluster(script) as served:
        first = await respond(served, tools=TOOLS)
        *_, message, call = first["output"]
        result = {"type": "function_call_output", "call_id": call["call_id"], "output": "12:00"}
        chained = {"tools": TOOLS, "previous_response_id": first["id"]}
        expected, _ = await prompt_of(served, script, input=[result], **chained)
        question = {"role": "user", "content": [{"type": "input_text", "text": ASK[0]["content"]}]}
        for repeated in (references(first), first["output"], [call | {"id": None}], [question, *references(first)]):
            prompt, second = await prompt_of(served, script, input=[*repeated, result], **chained)
            assert prompt == expected
        third, _ = await prompt_of(served, script, input=ASK, tools=TOOLS, previous_response_id=second["id"])
        assert third.startswith(expected)
        assert (third.count("Look it up."), third.count(ASK[0]["content"])) == (2, 2)
        edited = await respond(served, input=[message | {"content": "No."}, result], **chained)
        assert edited["error"]["param"] == "input.0.id"
        for twice in (references(first), first["output"]):
            refused = await respond(served, input=[*ASK, *twice, *references(first), result])
            assert refused["error"]["param"] == "input.4.id"
