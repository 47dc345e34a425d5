"""The official OpenAI client against a real cluster."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Literal

import openai
import pytest
from openai import AsyncOpenAI
from openai.types import CompletionUsage
from openai.types.chat import ChatCompletionMessageParam, ChatCompletionNamedToolChoiceParam
from pydantic import BaseModel, ConfigDict, Field

from tests.e2e.hosting import ENDLESS_TOKENS, HostedCluster
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.e2e

MESSAGES: list[ChatCompletionMessageParam] = [{"role": "user", "content": "Why ride in a line?"}]
SAMPLED: dict[str, Any] = {"temperature": 0.8, "seed": 31, "max_tokens": 40}
IGNORE_EOS = {"ignore_eos": True}
FORCED_CALLS = 6


@pytest.fixture
async def client(fake_cluster: HostedCluster) -> AsyncIterator[AsyncOpenAI]:
    async with openai_client(fake_cluster) as instance:
        yield instance


def openai_client(hosted: HostedCluster) -> AsyncOpenAI:
    return AsyncOpenAI(base_url=f"{hosted.http}/v1", api_key="any", max_retries=0, timeout=PATIENCE_S)


async def served_model(client: AsyncOpenAI) -> str:
    """Return the id of the only served model."""
    models = await client.models.list()
    (model,) = models.data
    assert (await client.models.retrieve(model.id)).id == model.id
    return model.id


def token_counts(usage: CompletionUsage | None) -> tuple[int, int]:
    """Return the prompt and completion token counts. The cached count is left out because it varies."""
    assert usage is not None
    return usage.prompt_tokens, usage.completion_tokens


async def assert_completion_stream_matches(client: AsyncOpenAI) -> None:
    model = await served_model(client)
    response = await client.completions.create(model=model, prompt="In a line", extra_body=IGNORE_EOS, **SAMPLED)
    stream = await client.completions.create(
        model=model,
        prompt="In a line",
        stream=True,
        stream_options={"include_usage": True},
        extra_body=IGNORE_EOS,
        **SAMPLED,
    )
    chunks = [chunk async for chunk in stream]
    text = "".join(chunk.choices[0].text for chunk in chunks if chunk.choices)
    assert text == response.choices[0].text != ""
    finishes = [chunk.choices[0].finish_reason for chunk in chunks if chunk.choices]
    assert finishes[-1] == response.choices[0].finish_reason == "length"
    assert token_counts(chunks[-1].usage) == token_counts(response.usage)
    assert response.usage is not None
    assert response.usage.completion_tokens == SAMPLED["max_tokens"]
    assert {chunk.system_fingerprint for chunk in chunks} == {response.system_fingerprint}


async def assert_chat_stream_matches(client: AsyncOpenAI) -> None:
    model = await served_model(client)
    response = await client.chat.completions.create(model=model, messages=MESSAGES, extra_body=IGNORE_EOS, **SAMPLED)
    stream = await client.chat.completions.create(
        model=model,
        messages=MESSAGES,
        stream=True,
        stream_options={"include_usage": True},
        extra_body=IGNORE_EOS,
        **SAMPLED,
    )
    chunks = [chunk async for chunk in stream]
    text = "".join(chunk.choices[0].delta.content or "" for chunk in chunks if chunk.choices)
    assert text == response.choices[0].message.content != ""
    assert chunks[0].choices[0].delta.role == response.choices[0].message.role == "assistant"
    assert token_counts(chunks[-1].usage) == token_counts(response.usage)


async def test_streamed_and_non_streamed_responses_match(client: AsyncOpenAI) -> None:
    await assert_completion_stream_matches(client)
    await assert_chat_stream_matches(client)


@pytest.mark.model
async def test_streamed_and_non_streamed_responses_match_on_the_demo_model(demo_cluster: HostedCluster) -> None:
    async with openai_client(demo_cluster) as client:
        await assert_completion_stream_matches(client)
        await assert_chat_stream_matches(client)


class Report(BaseModel):
    """The arguments of the forced tool call."""

    model_config = ConfigDict(extra="forbid", strict=True)

    rider: Literal["ada", "grace", "joan"]
    place: int = Field(ge=1, le=40)
    remark: str = Field(max_length=24)
    laps: list[bool] = Field(min_length=1, max_length=3)


@pytest.mark.model
async def test_forced_calls_fit_their_schema_and_drafts_change_no_token(demo_cluster: HostedCluster) -> None:
    """``tool_choice`` alternates between a named function and "required"."""

    async def call(client: AsyncOpenAI, seed: int, speculation: dict[str, Any]) -> tuple[str, list[str]]:
        named: ChatCompletionNamedToolChoiceParam = {"type": "function", "function": {"name": "report"}}
        response = await client.chat.completions.create(
            model="",
            messages=[{"role": "user", "content": f"Rider {seed} has finished. Report it."}],
            tools=[{"type": "function", "function": {"name": "report", "parameters": Report.model_json_schema()}}],
            tool_choice="required" if seed % 2 else named,
            parallel_tool_calls=False,
            temperature=0.7,
            seed=seed,
            logprobs=True,
            extra_body={"speculation": speculation, "return_tokens_as_token_ids": True},
        )
        (choice,) = response.choices
        assert choice.finish_reason == "tool_calls"
        assert choice.message.content is None
        (tool_call,) = choice.message.tool_calls or []
        assert tool_call.type == "function"
        Report.model_validate_json(tool_call.function.arguments)
        assert choice.logprobs is not None
        return tool_call.function.arguments, [entry.token for entry in choice.logprobs.content or ()]

    async with openai_client(demo_cluster) as client:

        async def compiles() -> bool:
            try:
                await asyncio.gather(*(call(client, seed, {"mode": "off"}) for seed in range(4)))
            except (openai.BadRequestError, openai.RateLimitError) as error:
                if "compile" not in str(error):
                    raise
                return False
            return True

        await until(compiles, "both verifiers to load their tokenizers for their first grammar")
        for seed in range(FORCED_CALLS):
            plain, drafted = await asyncio.gather(
                call(client, seed, {"mode": "off"}), call(client, seed, {"mode": "fixed", "max_draft_tokens": 4})
            )
            assert plain == drafted


async def test_usage_and_metrics_agree(client: AsyncOpenAI) -> None:
    response = await client.completions.create(
        model="",
        prompt="In a line",
        extra_body=IGNORE_EOS | {"speculation": {"mode": "fixed", "max_draft_tokens": 4}},
        **SAMPLED,
    )
    extra = response.model_extra
    assert extra is not None
    paceline_stats, vllm_stats, usage = extra["paceline"], extra["metrics"]["speculative_decoding"], response.usage
    assert usage is not None
    assert usage.total_tokens == usage.prompt_tokens + usage.completion_tokens
    assert sum(paceline_stats["tokens"].values()) == usage.completion_tokens == SAMPLED["max_tokens"]
    assert paceline_stats["seed"] == SAMPLED["seed"]
    assert (
        paceline_stats["drafted"]
        >= paceline_stats["verified"]
        >= paceline_stats["accepted"]
        == paceline_stats["tokens"]["accepted"]
    )
    drafted, accepted = vllm_stats["per_step_drafted"], vllm_stats["per_step_accepted"]
    assert vllm_stats["num_spec_steps"] == paceline_stats["verify_rounds"] == len(drafted) == len(accepted) > 0
    assert vllm_stats["num_draft_tokens"] == paceline_stats["verified"] == sum(drafted)
    assert vllm_stats["num_accepted_draft_tokens"] == paceline_stats["accepted"] == sum(accepted)
    assert vllm_stats["num_spec_tokens"] == max(drafted) <= 4
    assert vllm_stats["acceptance_histogram"] == [accepted.count(n) for n in range(max(drafted) + 1)]
    assert vllm_stats["draft_acceptance_rate"] == pytest.approx(paceline_stats["acceptance_over_verified"])
    assert vllm_stats["mean_acceptance_length"] == pytest.approx(1 + sum(accepted) / len(accepted))
    assert paceline_stats["rounds"] >= paceline_stats["verify_rounds"]
    assert paceline_stats["tokens"]["corrected"] + paceline_stats["tokens"]["bonus"] <= paceline_stats["verify_rounds"]


async def test_closing_a_stream_frees_its_session(client: AsyncOpenAI, fake_cluster: HostedCluster) -> None:
    stream = await client.completions.create(
        model="", prompt="In a line", max_tokens=ENDLESS_TOKENS, stream=True, extra_body=IGNORE_EOS
    )
    async for chunk in stream:
        assert chunk.choices[0].finish_reason is None
        break

    async def is_running() -> bool:
        stats = (await fake_cluster.status())["stats"]
        sessions = [worker["sessions"] for worker in stats["workers"]]
        return [stats["under_way"], *sessions] == [1, 1, 1]

    await until(is_running, "the request to be running", fake_cluster.log_tails)
    await stream.close()
    await fake_cluster.until_idle()


async def test_errors_name_the_invalid_parameter(client: AsyncOpenAI) -> None:
    with pytest.raises(openai.NotFoundError, match="nobody/nothing") as unknown:
        await client.completions.create(model="nobody/nothing", prompt="x")
    assert unknown.value.code == "model_not_found"
    with pytest.raises(openai.BadRequestError, match="temperature") as invalid:
        await client.chat.completions.create(model="", messages=MESSAGES, temperature=-1)
    assert (invalid.value.param, invalid.value.code) == ("temperature", "invalid_value")
    with pytest.raises(openai.BadRequestError, match="modalities") as unsupported:
        await client.chat.completions.create(model="", messages=MESSAGES, modalities=["text", "audio"])
    assert (unsupported.value.param, unsupported.value.code) == ("modalities", "unsupported_parameter")
    with pytest.raises(openai.NotFoundError):
        await client.models.retrieve("nobody/nothing")
    await assert_completion_stream_matches(client)
