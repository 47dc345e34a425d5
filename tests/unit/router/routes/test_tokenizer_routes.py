"""The tokenizer endpoints use the model that answers for a route."""

import pytest

from tests.support.scripted_model import tokenizer_files
from tests.support.waiting import until
from tests.unit.router.routes.kit import WITH_FALLBACK, key_of, models_up, router, verifiers

SMALL_FILES = tokenizer_files("{{ messages[0].content }}")  # only these have <think> as a token


async def responses(served):
    alias = {"model": "assistant"}
    chat = alias | {"messages": [{"role": "user", "content": "<think>"}]}
    return [
        await served.http.post("/tokenize", json=alias | {"prompt": "<think>"}),
        await served.http.post("/tokenize", json=chat),
        await served.http.post("/detokenize", json=alias | {"tokens": [258]}),
        await served.http.get("/tokenizer_info", params=alias),
        await served.http.post("/v1/messages/count_tokens", json=chat),
    ]


async def uses_small(served):
    text, chat, decoded, info, counted = (response.json() for response in await responses(served))
    is_small_template = info["chat_template"].encode() == SMALL_FILES["chat_template.jinja"]
    return [
        text["count"] == 1,
        chat["count"] == 1,
        decoded["prompt"] == "<think>",
        is_small_template,
        counted["input_tokens"] == 1,
    ]


async def test_they_follow_the_fallback_when_the_model_goes_down(tmp_path):
    async with verifiers(files=SMALL_FILES) as workers, router(tmp_path, workers, WITH_FALLBACK) as served:
        assert not any(await uses_small(served))
        await workers[0].kill()
        await until(lambda: models_up(served) == {"small"})
        assert all(await uses_small(served))


@pytest.mark.parametrize("model", ["absent", "big"])
async def test_they_skip_a_model_that_was_never_up_or_is_not_permitted(tmp_path, model):
    route, tenants = WITH_FALLBACK | {"model": model}, {"ann": {"models": ["absent", "small"]}}
    async with verifiers(files=SMALL_FILES) as workers, router(tmp_path, workers, route, tenants) as served:
        served.http.headers["authorization"] = f"Bearer {key_of('ann')}"
        assert all(await uses_small(served))


async def test_only_a_count_follows_the_rules(tmp_path):
    route = {"model": "big", "rules": [{"name": "short", "max_prompt_chars": 99, "model": "small"}]}
    async with verifiers(files=SMALL_FILES) as workers, router(tmp_path, workers, route) as served:
        assert await uses_small(served) == [False, False, False, False, True]


async def test_a_route_without_a_known_model_is_unavailable(tmp_path):
    async with verifiers() as workers, router(tmp_path, workers, {"model": "absent"}) as served:
        assert {response.status_code for response in await responses(served)} == {503}
