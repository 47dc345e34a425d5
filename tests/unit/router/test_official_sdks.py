"""Every call of the official SDKs, for the APIs that are served, works or says that it is unsupported."""

import inspect
from contextlib import asynccontextmanager

import anthropic
import openai
import pytest
from openai.types.responses import ResponseItemList

from tests.support.scripted_model import MODEL_ID, Script, running_replica, scripted_workers

MESSAGES = [{"role": "user", "content": "Tell me about the tides of the Humber. " * 8}]
ARGUMENTS = {
    "model": MODEL_ID,
    "messages": MESSAGES,
    "input": "Hi",
    "prompt": "Hi",
    "max_tokens": 8,
    "metadata": {},
    "items": [],
    "requests": [],
}
# Helpers that make no request of their own kind. `connect` opens a WebSocket with the GET that is tested below.
HELPERS = {"with_raw_response", "with_streaming_response", "stream", "tool_runner", "thread", "connect"}


@asynccontextmanager
async def clients():
    async with (
        scripted_workers(Script("Hello there.")) as workers,
        running_replica(workers) as running,
        openai.AsyncOpenAI(base_url=f"{running.url}/v1", api_key="none", max_retries=0) as first,
        anthropic.AsyncAnthropic(base_url=running.url, api_key="none", max_retries=0) as second,
    ):
        yield first, second


def methods(resource, prefix):
    for name in sorted(set(dir(type(resource))) - HELPERS):
        if not name.startswith("_"):
            member = getattr(resource, name)
            yield from [(f"{prefix}.{name}", member)] if callable(member) else methods(member, f"{prefix}.{name}")


async def outcome(method, response_id):
    parameters = inspect.signature(method).parameters
    needed = [name for name, each in parameters.items() if each.default is each.empty or name in {"model", "input"}]
    known = ARGUMENTS | {"response_id": response_id, "model_id": MODEL_ID}
    try:
        await method(**{name: known.get(name, "some-id") for name in needed})
    except (openai.APIStatusError, anthropic.APIStatusError) as error:
        return "unsupported" if error.status_code == 400 and " not supported" in error.message else error.message
    return "works"


async def test_each_method_works_or_says_that_it_is_unsupported():
    async with clients() as (first, second):
        resources = {
            name: getattr(first, name) for name in ("chat", "completions", "responses", "conversations", "models")
        }
        resources |= {"claude.messages": second.messages, "claude.models": second.models}
        resources |= {"claude.beta.messages": second.beta.messages, "beta.responses": first.beta.responses}
        outcomes = {}
        for name, method in (found for prefix, resource in resources.items() for found in methods(resource, prefix)):
            outcomes[name] = await outcome(method, (await first.responses.create(input="Hi")).id)
        with pytest.raises(openai.BadRequestError, match="WebSocket connections are not supported"):
            await first.get("/responses", cast_to=object, options={"headers": {"upgrade": "websocket"}})
    assert {name: result for name, result in outcomes.items() if result not in {"works", "unsupported"}} == {}
    assert {name.replace("beta.", "") for name, result in outcomes.items() if result == "works"} == {
        *(f"chat.completions.{name}" for name in ("create", "parse")),
        "completions.create",
        *(f"responses.{name}" for name in ("create", "parse", "retrieve", "delete")),
        *("responses.input_items.list", "responses.input_tokens.count"),
        *(f"{vendor}models.{name}" for vendor in ("", "claude.") for name in ("list", "retrieve")),
        *(f"claude.messages.{name}" for name in ("create", "parse", "count_tokens")),
    }


async def test_input_items_are_paged_and_input_tokens_are_those_of_the_response():
    async with clients() as (client, _):
        first = await client.responses.create(input=[{"role": "user", "content": "One", "id": "same"}] * 2)
        request = {"previous_response_id": first.id, "input": "Two", "instructions": "Be brief."}
        second = await client.responses.create(**request)
        assert (await client.responses.input_tokens.count(**request)).input_tokens == second.usage.input_tokens

        items = [item async for item in client.responses.input_items.list(second.id, limit=1, order="asc")]
        assert [item.content[0].text for item in items] == ["One", "One", "Hello there.", "Two"]
        raw = await client.responses.input_items.with_raw_response.list(second.id)
        assert [item.id for item in ResponseItemList.model_validate_json(raw.text).data] == [i.id for i in items[::-1]]
        again = await client.responses.input_tokens.count(
            input=[item.to_dict() for item in items], instructions="Be brief."
        )
        assert again.input_tokens == second.usage.input_tokens

        for query in ({"limit": 0}, {"order": "up"}, {"after": "other"}):
            with pytest.raises(openai.BadRequestError, match=next(iter(query))):
                await client.responses.input_items.list(second.id, **query)
        with pytest.raises(openai.NotFoundError):
            await client.responses.input_items.list("resp_missing")


async def test_a_message_without_output_fills_the_cache_and_every_later_chunk_reports_it():
    async with clients() as (chat, claude):
        empty = await claude.messages.create(model=MODEL_ID, messages=MESSAGES, max_tokens=0)
        async with claude.messages.stream(model=MODEL_ID, messages=MESSAGES, max_tokens=0) as stream:
            streamed = await stream.get_final_message()
        for message in (empty, streamed):
            assert (message.content, message.stop_reason, message.usage.output_tokens) == ([], "max_tokens", 0)
        cached = streamed.usage.cache_read_input_tokens
        assert cached > empty.usage.cache_read_input_tokens == 0

        options = {"include_usage": True, "continuous_usage_stats": True}
        chunks = await chat.chat.completions.create(
            model=MODEL_ID, messages=MESSAGES, stream=True, stream_options=options
        )
        usages = [chunk.usage async for chunk in chunks if chunk.usage.completion_tokens]
        assert len(usages) > 2
        assert {usage.prompt_tokens_details.cached_tokens for usage in usages} == {cached}


async def test_models_have_the_fields_that_anthropics_types_require():
    async with clients() as (_, client):
        (model,) = [model async for model in client.models.list()]
        assert anthropic.types.ModelInfo.model_validate(model.to_dict()).display_name == MODEL_ID
