"""Which images of a conversation reach the model, when there are many."""

import pytest
import pytest_asyncio
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig

from bench.lib.pictures import image_part
from tests.integration.image_cases import ANSWER, CHAT, ask
from tests.integration.test_images import serving
from tests.models.vision_kit import as_request, noise, save_qwen, user
from tests.unit.router.chat.kit import warnings_of

pytestmark = pytest.mark.asyncio(loop_scope="module")

CONTEXT_LENGTH = 2048  # room for only one image of the largest size
LARGE = (400, 320)  # 502 tokens


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def http(tmp_path_factory):
    folder = str(save_qwen(tmp_path_factory.mktemp("qwen")).folder)
    engine = TargetEngineConfig(model=folder, dtype="float32", kv_tokens=8192, threads=1, context_length=CONTEXT_LENGTH)
    async with serving(VerifierConfig(engine=engine), max_images=6) as served:
        yield served.http


def calls(*ids):
    return ANSWER | {"tool_calls": [{"id": one, "function": {"name": "f", "arguments": "{}"}} for one in ids]}


def result(call_id, *parts):
    return user(*parts) | {"role": "tool", "tool_call_id": call_id}


def step(*parts):
    return [calls("1"), result("1", *parts)]


async def omitted(http, messages):
    """Return the index of the message of each image that became a note."""
    return [int(param.split(".")[1]) for _, param in warnings_of(await ask(http, messages, max_tokens=1))]


async def refusal(http, messages):
    response = await http.post(CHAT, json={"messages": as_request(messages), "max_tokens": 1})
    assert response.status_code == 400
    return response.json()["error"]


async def test_images_count_by_their_real_tokens(http):
    pages = list(map(noise, range(5)))
    for messages in (
        [user("Read."), *step(*pages)],
        [user(*pages), user("What is the total?")],
        [user("Read."), *step(*pages), *step("Noon.")],
        [user(*pages), ANSWER, user("Sure?")],
    ):
        assert await omitted(http, messages) == []


async def test_images_that_the_model_has_not_seen_are_refused_if_they_do_not_fit(http):
    many, large = list(map(noise, range(7))), [noise(seed, LARGE) for seed in range(5)]
    for messages in ([user(*many[:4]), user(*many[4:]), user("Well?")], [user(many[0]), *step(*many[1:])]):
        assert "at most 6 images" in (await refusal(http, messages))["message"]
    for messages in ([user(*large), user("Well?")], [user("Read."), *step(*large)]):
        assert (await refusal(http, messages))["code"] == "context_length_exceeded"
    assert await omitted(http, [user(noise(9)), ANSWER, user(*large[:3]), user("Well?")]) == [0]


async def test_a_long_loop_keeps_the_questions_image_and_its_latest_screenshots(http):
    def loop(count, size=(96, 64)):
        return [user(noise(99), "Find this."), *(one for seed in range(count) for one in step(noise(seed, size)))]

    assert [await omitted(http, loop(count)) for count in (5, 6, 8)] == [[], [2, 4, 6], [2, 4, 6]]
    assert await omitted(http, loop(4, LARGE)) == [2, 4]
    in_messages = [
        user(noise(99), "Find this."),
        *(one for seed in range(6) for one in (*step("."), user(noise(seed)))),
    ]
    assert await omitted(http, in_messages) == [3, 6, 9]


async def test_answered_images_give_way_first_and_take_none_of_the_current_turn_along(http):
    messages = [user(noise(9)), ANSWER, user("Read."), *step(*map(noise, range(5))), *step(noise(5))]
    assert await omitted(http, messages) == [0]


async def test_a_damaged_image_is_refused_unless_a_tool_returned_it(http):
    damaged = image_part(b"not an image")
    assert (await refusal(http, [user(damaged), user("Well?")]))["param"] == "messages.0.content.0"
    assert await omitted(http, [user("Look."), *step(damaged)]) == [2]


async def test_images_move_with_their_results(http):
    async def answer(*results):
        body = await ask(http, [user("Look."), calls("1", "2"), *results], max_tokens=1)
        return body["prompt_token_ids"], body["choices"][0]["logprobs"]["content"][0]["logprob"]

    first, second = result("1", noise(1)), result("2", noise(2, (40, 110)))
    (prompt, logprob), (reordered, same) = await answer(first, second), await answer(second, first)
    assert (reordered, same) == (prompt, pytest.approx(logprob, abs=1e-3))
