"""Media is refused until its question has been answered, and then becomes a note."""

import pytest
from paceline.router.http.body import MAX_BODY_BYTES
from paceline_client import InvalidRequestError, Message

from tests.support.scripted_model import Script, scripted_cluster
from tests.unit.router.chat.kit import warnings_of

CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
APIS = {CHAT: CHAT, "/tokenize": CHAT, RESPONSES: RESPONSES, MESSAGES: MESSAGES, f"{MESSAGES}/count_tokens": MESSAGES}
ANSWER = {"role": "assistant", "content": "A harbour."}
FOLLOW_UP = {"role": "user", "content": "Say hi."}
TOOL_LOOPS = {
    CHAT: [
        {"role": "assistant", "tool_calls": [{"id": "1", "function": {"name": "tide", "arguments": "{}"}}]},
        {"role": "tool", "tool_call_id": "1", "content": "Noon."},
    ],
    RESPONSES: [
        {"type": "function_call", "call_id": "1", "name": "tide", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "1", "output": "Noon."},
    ],
    MESSAGES: [
        {"role": "assistant", "content": [{"type": "tool_use", "id": "1", "name": "tide", "input": {}}]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": "Noon."}]},
    ],
}


def media(path, data="QUJD"):
    source = {"type": "base64", "data": data}
    return {
        CHAT: {
            "image": {"type": "image_url", "image_url": {"url": data}},
            "audio": {"type": "input_audio", "input_audio": {"data": data}},
            "file": {"type": "file", "file": {"file_data": data}},
        },
        RESPONSES: {
            "image": {"type": "input_image", "image_url": data},
            "file": {"type": "input_file", "file_data": data},
        },
        MESSAGES: {"image": {"type": "image", "source": source}, "document": {"type": "document", "source": source}},
    }[APIS[path]]


def asking_about(part):
    return {"role": "user", "content": [{"type": "text", "text": "What is it?"}, part]}


def key_of(path):
    return "input" if path == RESPONSES else "messages"


async def send(served, path, *messages):
    limit = {"max_tokens": 9} if path == MESSAGES else {}
    return await served.http.post(path, json={key_of(path): messages, **limit})


@pytest.mark.parametrize("path", APIS)
async def test_earlier_media_becomes_a_note(path):
    script = Script("A")
    async with scripted_cluster(script) as served:
        for medium, part in media(path).items():
            for rest in ([ANSWER, FOLLOW_UP], [*TOOL_LOOPS[APIS[path]], ANSWER, FOLLOW_UP, *TOOL_LOOPS[APIS[path]]]):
                response = await send(served, path, asking_about(part), *rest)
                assert warnings_of(response.json()) == [("omitted_content", f"{key_of(path)}.0.content.1")]
                if path in TOOL_LOOPS:
                    assert f"What is it?\n[The {medium} was left out" in script.prompts[-1]
        large = asking_about(media(path, "A" * MAX_BODY_BYTES)["image"])
        assert (await send(served, path, large, ANSWER, FOLLOW_UP)).status_code == 200
        assert (await send(served, path, large)).status_code == 400


@pytest.mark.parametrize("path", APIS)
async def test_media_since_the_last_answer_is_refused(path):
    loop = TOOL_LOOPS[APIS[path]]
    endings = (
        [],
        [{"role": "system", "content": "Be brief."}],
        [FOLLOW_UP],
        [ANSWER],
        [ANSWER | {"content": ""}, FOLLOW_UP],
        [*loop, *loop],
        [ANSWER, *loop],
    )
    async with scripted_cluster(Script("A")) as served:
        for part in media(path).values():
            for rest in endings:
                response = await send(served, path, asking_about(part), ANSWER, asking_about(part), *rest)
                assert response.status_code == 400
                assert response.json()["error"]["message"].startswith(f"{key_of(path)}.2.content.1.type: ")


@pytest.mark.parametrize("path", [CHAT, RESPONSES])
async def test_media_in_the_opening_system_message_is_refused_until_an_answer(path):
    system = asking_about(media(path)["image"]) | {"role": "system"}
    async with scripted_cluster(Script("A")) as served:
        for rest, status in (([FOLLOW_UP], 400), ([ANSWER, FOLLOW_UP], 400), ([FOLLOW_UP, ANSWER, FOLLOW_UP], 200)):
            assert (await send(served, path, system, *rest)).status_code == status


async def test_the_sdk_has_the_same_rule():
    question, again = Message("user", "What is it?", images=[b"ABC"]), Message("user", "Well?")
    async with scripted_cluster(Script("A")) as served:
        with pytest.raises(InvalidRequestError, match=r"chat\.messages\.0\.images"):
            await served.sdk.chat([question, again])
        assert (await served.sdk.chat([question, Message("assistant", "B"), again])).message.content == "A"


async def test_media_in_other_fields_and_the_text_of_a_document():
    script = Script("A")
    async with scripted_cluster(script) as served:
        with_images = FOLLOW_UP | {"images": ["QUJD"]}
        spoken = {"role": "assistant", "content": None, "audio": {"id": "a"}}
        warnings = warnings_of((await send(served, CHAT, with_images, spoken, FOLLOW_UP)).json())
        assert sorted(param for _, param in warnings) == ["messages.0.images", "messages.1.audio"]
        assert "Say hi.\n[The image was left out" in script.prompts[-1]
        assert (await send(served, CHAT, with_images)).json()["error"]["param"] == "messages.0.images"
        document = {"type": "document", "source": {"type": "text", "data": "High tide is at noon."}}
        assert warnings_of((await send(served, MESSAGES, asking_about(document))).json()) == []
        assert "High tide is at noon." in script.prompts[-1]
        assert (await send(served, CHAT, asking_about({"type": "tool_use"}), FOLLOW_UP)).status_code == 400
