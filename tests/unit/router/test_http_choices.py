"""Multiple choices and log probabilities, tested with the OpenAI client."""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Any

import openai
import pytest
from paceline.common.types.errors import Overloaded
from paceline.common.types.messages import RoundStats, TokenSource, Verdict
from paceline.common.types.requests import Chunk, Committed, Completed, Request, Started, StreamEvent

from tests.support.waiting import bounded
from tests.unit.router.scripted_router import MODEL, STOPPED, ScriptedRouter
from tests.unit.router.test_http_api import TEXT, client_of

CHAT: list[Any] = [{"role": "user", "content": "hi"}]


@dataclass(slots=True)
class PerChoiceRouter(ScriptedRouter):
    """Choice c generates c + 1 tokens with id c. The failing choice fails after its first token."""

    fails: int = -1

    async def _events(self, request: Request) -> AsyncGenerator[StreamEvent]:
        choice, sampling = request.choice, request.sampling
        prompt = request.tokens or (1, 2, 3)
        ids = (request.request_id, f"s{choice}", "fake", MODEL.fingerprint, MODEL.numerics_class)
        yield Started(*ids, prompt, sampling.seed or 0, 1)
        stats = RoundStats(rounds=choice + 1)
        for index in range(choice + 1):
            await asyncio.sleep(0.001 * (3 - choice))
            source = (TokenSource.TARGET_ONLY,)
            stats.by_source[source[0]] += 1
            verdict = Verdict((choice,), source, 0, 0, f"{choice} ", verifier_model_id="fake")
            yield Chunk.of([Committed(index, verdict, index, 1)])
            if choice == self.fails:
                raise Overloaded("no room for this one", retry_after_s=2)
        if self.fails >= 0:
            await asyncio.Event().wait()
        yield Completed(STOPPED, len(prompt), choice + 1, stats)


async def test_choices_are_in_order_and_their_usage_is_summed() -> None:
    router = PerChoiceRouter()
    async with client_of(router) as client:
        response = await client.completions.create(model="", prompt="x", n=3)
    assert [(entry.index, entry.text, entry.finish_reason) for entry in response.choices] == [
        (0, "0 ", "stop"),
        (1, "1 1 ", "stop"),
        (2, "2 2 2 ", "stop"),
    ]
    assert response.usage is not None
    assert (response.usage.prompt_tokens, response.usage.completion_tokens, response.usage.total_tokens) == (3, 6, 9)
    records = response.model_dump()["paceline"]["choices"]
    assert [entry["tokens"]["target_only"] for entry in records] == [1, 2, 3]
    assert sorted(request.choice for request in router.requests) == [0, 1, 2]
    (seed,) = {request.sampling.seed for request in router.requests}
    assert seed is not None
    assert [entry["seed"] for entry in records] == [seed] * 3


async def test_client_seed_applies_to_every_choice() -> None:
    router = PerChoiceRouter()
    async with client_of(router) as client:
        await client.chat.completions.create(model="", messages=CHAT, n=2, seed=5)
    assert [request.sampling.seed for request in router.requests] == [5, 5]


async def test_chunks_carry_their_choice_index() -> None:
    async with client_of(PerChoiceRouter()) as client:
        stream = await client.chat.completions.create(
            model="", messages=CHAT, n=3, stream=True, stream_options={"include_usage": True}
        )
        *chunks, last = [chunk async for chunk in stream]
    assert all(len(chunk.choices) == 1 for chunk in chunks)
    for choice in range(3):
        mine = [chunk.choices[0] for chunk in chunks if chunk.choices[0].index == choice]
        assert mine[0].delta.role == "assistant"
        assert "".join(entry.delta.content or "" for entry in mine) == f"{choice} " * (choice + 1)
        assert [entry.finish_reason for entry in mine] == [None] * (len(mine) - 1) + ["stop"]
    assert (last.choices, last.usage and last.usage.completion_tokens) == ([], 6)


async def test_an_error_in_one_choice_ends_all_of_them() -> None:
    router = PerChoiceRouter(fails=1)
    async with client_of(router) as client:
        with pytest.raises(openai.RateLimitError, match="no room for this one"):
            await client.completions.create(model="", prompt="x", n=3)
        assert router.closed.is_set(), "the choices that were under way are given back"
        router.closed.clear()
        stream = await client.completions.create(model="", prompt="x", n=3, stream=True)
        with pytest.raises(openai.APIError, match="no room for this one"):
            async for _ in stream:
                pass
        assert router.closed.is_set()


class RefusingRouter(ScriptedRouter):
    """Opens the first choice and refuses the second in the same iteration of the event loop."""

    async def _events(self, request):
        if request.choice:
            raise Overloaded("no room for this one", retry_after_s=2)
        yield Started(request.request_id, "s", "fake", MODEL.fingerprint, MODEL.numerics_class, (1, 2, 3), 0, 1)


async def test_a_refusal_keeps_its_status_if_another_choice_opens_at_that_moment():
    async with client_of(RefusingRouter()) as client:
        with pytest.raises(openai.RateLimitError) as refusal:
            await client.chat.completions.create(model="", messages=CHAT, n=2, stream=True)
    assert refusal.value.response.headers["retry-after"] == "2"


async def test_disconnect_cancels_every_choice() -> None:
    router = ScriptedRouter(hold=True)
    async with client_of(router) as client:
        stream = await client.completions.create(model="", prompt="x", n=2, stream=True)
        await anext(aiter(stream))
        await stream.close()
        await bounded(router.closed.wait())
    assert len(router.requests) == 2


# The tokens of the four scripted rounds. Token t has log probability -t, and the top tokens are 50 and 51.
TOKENS = [0, 0, 1, 2, 0, 1, 2, 3, 0]


async def test_completion_logprobs() -> None:
    async with client_of(ScriptedRouter()) as client:
        response = await client.completions.create(model="", prompt="x", logprobs=2)
    logprobs = response.choices[0].logprobs
    assert logprobs is not None
    assert logprobs.tokens == [f"t{token}" for token in TOKENS]
    assert logprobs.token_logprobs == [-token for token in TOKENS]
    assert logprobs.top_logprobs == [{"t50": 0, "t51": -0.5, f"t{token}": -token} for token in TOKENS]
    assert logprobs.text_offset == [2 * position for position in range(len(TOKENS))]


async def test_chat_logprobs() -> None:
    async with client_of(ScriptedRouter()) as client:
        response = await client.chat.completions.create(model="", messages=CHAT, logprobs=True, top_logprobs=1)
    logprobs = response.choices[0].logprobs
    assert logprobs is not None
    assert logprobs.content is not None
    assert [(entry.token, entry.logprob) for entry in logprobs.content] == [(f"t{token}", -token) for token in TOKENS]
    assert logprobs.content[3].bytes == list(b"t2")
    assert [(top.token, top.logprob, top.bytes) for top in logprobs.content[3].top_logprobs] == [("t50", 0, [*b"t50"])]


async def test_streamed_logprobs_match_non_streamed() -> None:
    async with client_of(ScriptedRouter()) as client:
        stream = await client.completions.create(model="", prompt="x", logprobs=0, stream=True)
        parts = [chunk.choices[0] async for chunk in stream]
        unstreamed = (await client.completions.create(model="", prompt="x", logprobs=0)).choices[0].logprobs
    assert unstreamed is not None
    result = [part.logprobs for part in parts if part.logprobs is not None]
    assert "".join(part.text for part in parts) == TEXT
    assert len(result) == 4
    assert [token for part in result for token in part.tokens or []] == unstreamed.tokens
    assert [offset for part in result for offset in part.text_offset or []] == unstreamed.text_offset


async def test_logprobs_are_null_by_default() -> None:
    async with client_of(ScriptedRouter()) as client:
        response = await client.chat.completions.create(model="", messages=CHAT)
    assert response.choices[0].logprobs is None
    assert "prompt_logprobs" not in response.model_dump()


async def test_prompt_logprobs_use_vllm_format() -> None:
    expected = [
        None,
        {
            "6": {"logprob": -6, "rank": 9, "decoded_token": "t6"},
            "50": {"logprob": 0, "rank": 1, "decoded_token": "t50"},
        },
    ]
    async with client_of(ScriptedRouter()) as client:
        extra = {"prompt_logprobs": 1}
        response = await client.completions.create(model="", prompt=[5, 6], extra_body=extra, n=2)
        assert [entry.model_dump()["prompt_logprobs"] for entry in response.choices] == [expected, expected]
        with pytest.raises(openai.BadRequestError, match="prompt_logprobs: expected at most"):
            await client.completions.create(model="", prompt=[5] * 4000, extra_body={"prompt_logprobs": 15}, n=3)
        chat = await client.chat.completions.create(model="", messages=CHAT, extra_body={"prompt_logprobs": 0})
        assert [entry and next(iter(entry)) for entry in chat.model_dump()["prompt_logprobs"]] == [None, "2", "3"]


async def test_token_ids_use_vllm_format() -> None:
    """Prompt token ids are sent once, and output token ids with each choice or chunk."""
    extra = {"return_token_ids": True}
    async with client_of(PerChoiceRouter()) as client:
        unstreamed = (await client.completions.create(model="", prompt=[7, 8], n=2, extra_body=extra)).model_dump()
        assert [(entry["prompt_token_ids"], entry["token_ids"]) for entry in unstreamed["choices"]] == [
            ([7, 8], [0]),
            ([7, 8], [1, 1]),
        ]
        chat = (await client.chat.completions.create(model="", messages=CHAT, extra_body=extra)).model_dump()
        assert (chat["prompt_token_ids"], chat["choices"][0]["token_ids"]) == ([1, 2, 3], [0])

        chunks = await client.completions.create(model="", prompt=[7, 8], n=2, extra_body=extra, stream=True)
        result = [chunk.model_dump()["choices"][0] async for chunk in chunks]
        assert [entry["prompt_token_ids"] for entry in result if "prompt_token_ids" in entry] == [[7, 8], [7, 8]]
        assert [[id_ for entry in result if entry["index"] == n for id_ in entry["token_ids"]] for n in (0, 1)] == [
            [0],
            [1, 1],
        ]
        stream = await client.chat.completions.create(model="", messages=CHAT, extra_body=extra, stream=True)
        first, *rest = [chunk.model_dump() async for chunk in stream]
        assert (first["prompt_token_ids"], first["choices"][0]["token_ids"]) == ([1, 2, 3], [])
        assert not any("prompt_token_ids" in chunk for chunk in rest)
        assert [chunk["choices"][0]["token_ids"] for chunk in rest] == [[0], []]

        echo = await client.completions.create(model="", prompt=[7, 8], echo=True, max_tokens=0, extra_body=extra)
        assert echo.choices[0].model_dump()["token_ids"] == []
