"""Batched prompts and ``echo``, which evaluation harnesses use."""

from typing import Any

import openai
import pytest

from tests.unit.router.scripted_router import ScriptedRouter
from tests.unit.router.test_http_api import TEXT, client_of
from tests.unit.router.test_http_choices import TOKENS


async def test_each_prompt_has_its_choices() -> None:
    router = ScriptedRouter()
    async with client_of(router) as client:
        response = await client.completions.create(model="", prompt=["a", "b"], n=2)
    assert [choice.index for choice in response.choices] == [0, 1, 2, 3]
    assert [(request.text, request.choice) for request in router.requests] == [("a", 0), ("a", 1), ("b", 0), ("b", 1)]
    seeds = [request.sampling.seed for request in router.requests]
    assert None not in seeds
    assert (seeds[0], seeds[2]) == (seeds[1], seeds[3])
    assert seeds[0] != seeds[2], "identical prompts would get identical completions"
    assert response.usage is not None
    assert (response.usage.prompt_tokens, response.usage.completion_tokens) == (6, 4 * len(TOKENS))


async def test_client_seed_applies_to_every_prompt() -> None:
    router = ScriptedRouter()
    async with client_of(router) as client:
        await client.completions.create(model="", prompt=[[5], [6, 7]], seed=3)
    assert [(request.tokens, request.sampling.seed) for request in router.requests] == [((5,), 3), ((6, 7), 3)]


async def test_prompts_beyond_the_concurrency_limit_wait() -> None:
    router = ScriptedRouter()
    async with client_of(router) as client:
        response = await client.completions.create(model="", prompt=["a"] * 200)
    assert [choice.text for choice in response.choices] == [TEXT] * 200


@pytest.mark.parametrize(("prompt", "result"), [("Tell: ", "Tell: "), ([5, 6], "t5t6")])
async def test_echo_prepends_the_prompt(prompt: str | list[int], result: str) -> None:
    async with client_of(ScriptedRouter()) as client:
        unstreamed = await client.completions.create(model="", prompt=prompt, echo=True)
        stream = await client.completions.create(model="", prompt=prompt, echo=True, stream=True)
        chunks = [chunk.choices[0].text async for chunk in stream]
    assert unstreamed.choices[0].text == "".join(chunks) == result + TEXT


@pytest.mark.parametrize("stream", [False, True])
async def test_echo_includes_prompt_and_output_logprobs(stream: bool) -> None:
    """The first prompt token has no log probability, because it has no context."""
    async with client_of(ScriptedRouter()) as client:
        asked: dict[str, Any] = {"model": "", "prompt": [5, 6], "echo": True, "logprobs": 1}
        if stream:
            parts = [chunk.choices[0].logprobs async for chunk in await client.completions.create(**asked, stream=True)]
        else:
            parts = [(await client.completions.create(**asked)).choices[0].logprobs]
    result = [part for part in parts if part is not None]
    tokens = [5, 6, *TOKENS]
    assert [token for part in result for token in part.tokens or []] == [f"t{token}" for token in tokens]
    logprobs = [logprob for part in result for logprob in part.token_logprobs or []]
    assert logprobs == [None, *(-token for token in tokens[1:])]
    top = [entry for part in result for entry in part.top_logprobs or []]
    assert top == [None, *({"t50": 0, f"t{token}": -token} for token in tokens[1:])]
    assert [offset for part in result for offset in part.text_offset or []] == [2 * at for at in range(len(tokens))]


async def test_echo_without_output() -> None:
    async with client_of(ScriptedRouter(rounds=ScriptedRouter().rounds[:1])) as client:
        response = await client.completions.create(model="", prompt=[5, 6], echo=True, logprobs=0, max_tokens=0)
        with pytest.raises(openai.BadRequestError, match="prompt_logprobs: expected at most"):
            await client.completions.create(model="", prompt=[[5] * 4000] * 17, echo=True, logprobs=1, max_tokens=0)
    [choice] = response.choices
    assert (choice.text, choice.finish_reason) == ("t5t6", "length")
    assert choice.logprobs is not None
    assert choice.logprobs.token_logprobs == [None, -6]
    assert response.usage is not None
    assert (response.usage.prompt_tokens, response.usage.completion_tokens) == (2, 0)


async def test_continuous_usage_stats() -> None:
    options = {"include_usage": True, "continuous_usage_stats": True}
    async with client_of(ScriptedRouter()) as client:
        stream = await client.completions.create(
            model="", prompt="x", stream=True, extra_body={"stream_options": options}
        )
        usage = [chunk.usage for chunk in [chunk async for chunk in stream]]
    assert [entry and entry.completion_tokens for entry in usage] == [1, 4, 8, 9, 9, 9]
    assert all(entry and entry.total_tokens == 3 + entry.completion_tokens for entry in usage)
