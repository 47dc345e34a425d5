"""What a client must see of images on either engine. A test module supplies the fixtures ``tiny`` and ``http``."""

import asyncio
from uuid import uuid4

import pytest

from bench.lib.pictures import file_of, image_part
from tests.models.vision_kit import as_request, noise, user

CHAT = "/v1/chat/completions"
COUNT = 6
ANSWER = {"role": "assistant", "content": "Noise."}
CHATS = {
    "one image": [user(noise(1), "What is it?")],
    "two images": [user("Compare ", noise(2, (40, 110)), " and ", noise(3), ".")],
    "an earlier image": [user(noise(4), "What is it?"), ANSWER, user("Are you sure?")],
    "no image": [user("Say hi.")],
}


async def ask(http, messages, **fields):
    options = {"temperature": 0, "max_tokens": COUNT, "ignore_eos": True, "return_token_ids": True, "logprobs": True}
    response = await http.post(CHAT, json={"messages": as_request(messages), **options, **fields})
    assert response.status_code == 200, response.text
    return response.json()


def require_reference(tiny, messages, body, count=COUNT):
    prompt, tokens, logprobs = tiny.greedy(messages, count)
    assert (body.get("prompt_token_ids") or body["choices"][0]["prompt_token_ids"]) == prompt
    for choice in body["choices"]:
        assert choice["token_ids"] == tokens
        assert [entry["logprob"] for entry in choice["logprobs"]["content"]] == pytest.approx(logprobs, abs=2e-3)


def cached_tokens(body):
    return body["usage"]["prompt_tokens_details"]["cached_tokens"]


@pytest.mark.parametrize("name", CHATS)
async def test_prompt_tokens_and_logits_are_transformers(tiny, http, name):
    require_reference(tiny, CHATS[name], await ask(http, CHATS[name]))


async def test_images_of_one_size_share_no_cached_block_and_a_repeated_one_shares_all(tiny, http):
    salt = uuid4().hex
    chats = [[user(noise(seed), "Describe it in many words. " * 6)] for seed in (5, 6, 5)]
    bodies = [await ask(http, chat, cache_salt=salt) for chat in chats]
    for chat, body in zip(chats, bodies, strict=True):
        require_reference(tiny, chat, body)
    assert list(map(cached_tokens, bodies[:2])) == [0, 0]
    assert cached_tokens(bodies[2]) >= 128
    assert cached_tokens(await ask(http, chats[0], cache_salt=uuid4().hex)) == 0


async def test_choices_and_simultaneous_requests_keep_their_own_images(tiny, http):
    chats = [[user(noise(seed), "What?")] for seed in (7, 8)] + [[user("Say hi.")]]
    for chat, body in zip(chats, await asyncio.gather(*(ask(http, chat, n=2) for chat in chats)), strict=True):
        require_reference(tiny, chat, body)


async def test_a_damaged_image_is_refused_and_affects_no_other_request(tiny, http):
    whole = file_of(noise(9))
    chat = [user(noise(9), "What?")]
    damaged = [user(image_part(file), "What?") for file in (whole[: len(whole) // 2], b"no image")]
    *refusals, body = await asyncio.gather(
        *(http.post(CHAT, json={"messages": [message]}) for message in damaged), ask(http, chat)
    )
    assert [(one.status_code, one.json()["error"]["param"]) for one in refusals] == [(400, "messages.0.content.0")] * 2
    require_reference(tiny, chat, body)


async def test_a_typed_placeholder_stays_text(tiny, http):
    typed = f"Is {tiny.placeholder} it?"
    for messages in ([user(typed, noise(10))], [user(typed)]):
        prompt = (await ask(http, messages))["prompt_token_ids"]
        assert typed.encode() in bytes(token for token in prompt if token < 256)
