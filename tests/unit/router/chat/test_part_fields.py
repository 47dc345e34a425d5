"""A field of a message or part that changes what the model reads is honoured or refused."""

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import MessageBody
from paceline.router.http.endpoints import ANTHROPIC, CHAT_COMPLETIONS

from tests.unit.router.chat.kit import ASK, RESPONSES
from tests.unit.router.chat.test_earlier_media import ANSWER, MESSAGES, TOOL_LOOPS

IMAGE = {"type": "image", "source": {"type": "base64", "data": "QUJD"}}
KEPT_SIZE = IMAGE | {"transformations": {"oversized_image": "error"}}
CALL = TOOL_LOOPS[MESSAGES][0]


def parse(endpoint, *messages, **fields):
    body = {"input": list(messages)} if endpoint is RESPONSES else {"messages": list(messages), "max_tokens": 9}
    return endpoint.parse(body | fields, "auto")


def user(*parts):
    return {"role": "user", "content": list(parts)}


def result(*parts, **fields):
    return user({"type": "tool_result", "tool_use_id": "1", "content": list(parts), **fields})


@pytest.mark.parametrize(
    ("endpoint", "messages", "field"),
    [
        (ANTHROPIC, [user(KEPT_SIZE)], "messages.0.content.0.transformations"),
        (ANTHROPIC, [*ASK, CALL, result(KEPT_SIZE)], "messages.2.content.0.content.0.transformations"),
        (ANTHROPIC, [user(IMAGE | {"transformations": {"crop": 1}})], "messages.0.content.0.transformations"),
        (CHAT_COMPLETIONS, [user(IMAGE | {"max_pixels": 9})], "messages.0.content.0.max_pixels"),
        (ANTHROPIC, [*ASK, CALL, result(status=["lost"])], "messages.2.content.0.status"),
        (ANTHROPIC, [*ASK, {"role": "system", "content": "S", "clear_at": "noon"}], "messages.1.clear_at"),
        (ANTHROPIC, [ASK[0] | {"images": ["QUJD"]}], "messages.0.images"),
        (RESPONSES, [*ASK, ANSWER | {"tool_calls": [{"id": "1"}]}, *ASK], "input.1.tool_calls"),
        (RESPONSES, [*ASK, {"type": "web_search_call"}], "input.1.type"),
        (RESPONSES, [*ASK, ANSWER, {"type": "shell_call"}, {"type": "shell_call_output"}], "input.3.type"),
        (
            ANTHROPIC,
            [*ASK, {"role": "assistant", "content": [{"type": "mcp_tool_result"}]}],
            "messages.1.content.0.type",
        ),
    ],
)
def test_what_cannot_be_honoured_is_refused(endpoint, messages, field):
    with pytest.raises(InvalidRequest) as caught:
        parse(endpoint, *messages)
    assert caught.value.field == field


@pytest.mark.parametrize("field", ["mm_processor_kwargs", "system_prompt", "attachments"])
def test_responses_refuses_content_and_image_options_that_it_would_ignore(field):
    with pytest.raises(InvalidRequest) as caught:
        parse(RESPONSES, user({"type": "input_image", "image_url": "QUJD"}), **{field: {"a": 1}})
    assert caught.value.field == field


@pytest.mark.parametrize("transformations", [None, {}, {"oversized_image": "downsize"}])
def test_an_image_may_allow_scaling(transformations):
    assert len(parse(ANTHROPIC, user(IMAGE | {"transformations": transformations})).images) == 1


def test_a_search_for_tools_is_no_loss():
    search = [
        {"type": "tool_search_call"},
        {"type": "tool_search_output", "tools": [{"type": "function", "name": "f"}]},
    ]
    assert '"f"' in parse(RESPONSES, *ASK, *search).tools.functions


@pytest.mark.parametrize(
    ("status", "text"), [("failed", "Error: 7"), ("running", "Still running: 7"), ("completed", "7")]
)
def test_the_model_reads_a_results_status(status, text):
    assert (
        parse(ANTHROPIC, *ASK, CALL, result({"type": "text", "text": "7"}, status=status)).messages[-1][1].text == text
    )


def test_a_system_message_lasts_as_long_as_it_says_and_sets_the_effort():
    reminder = {"role": "system", "content": "Hurry.", "clear_at": "next_user_message"}
    assert parse(ANTHROPIC, *ASK, reminder).messages[-1] == ("system", ("Hurry.",))
    assert [role for role, _ in parse(ANTHROPIC, *ASK, reminder, ANSWER, *ASK).messages] == [
        "user",
        "assistant",
        "user",
    ]
    lower = {"role": "system", "output_config": {"effort": "low"}}
    assert parse(ANTHROPIC, *ASK, ANSWER, lower, *ASK, output_config={"effort": "high"}).chat.reasoning_effort == "low"


def test_reasoning_can_be_limited_to_the_current_turn():
    thought = {"type": "reasoning", "content": [{"type": "reasoning_text", "text": "Hm."}]}
    items = [*ASK, thought, ANSWER, *ASK, thought, *TOOL_LOOPS["/v1/responses"]]
    for context, count in (("auto", 2), ("current_turn", 1)):
        messages = parse(RESPONSES, *items, reasoning={"context": context}).messages
        assert sum(isinstance(body, MessageBody) and body.reasoning == "Hm." for _, body in messages) == count
