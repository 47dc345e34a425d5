"""Images on the native engine, behind a real router: against transformers, and together with the other features."""

import asyncio
import base64
import json
from contextlib import AsyncExitStack, asynccontextmanager

import grpc
import pytest
import pytest_asyncio
from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import DraftConfig, HiddenDrafterConfig
from paceline.common.config.verifier import CacheConfig, ImagesConfig, TargetEngineConfig, VerifierConfig
from paceline.telemetry import names
from paceline.telemetry.provider import setup
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline.v1 import generation_pb2 as pb
from paceline.v1.generation_pb2_grpc import GenerationServiceStub
from paceline_client import InvalidRequestError, Message, Speculation
from paceline_client._options import build_request

from bench.lib.pictures import data_url, file_of, image_part
from bench.lib.small_cluster import served_verifier, small_cluster
from tests.integration.image_cases import *  # noqa: F403
from tests.integration.image_cases import ANSWER, CHAT, ask, cached_tokens, require_reference
from tests.models.vision_kit import as_request, noise, save_qwen, save_smolvlm, user
from tests.support.scripted_model import frontend
from tests.support.waiting import PATIENCE_S, PATIENT_ROUTER, until
from tests.unit.cli.provenance.kit import ended
from tests.unit.router.chat.kit import warnings_of
from tests.unit.router.routes import kit as routes
from tests.unit.telemetry.telemetry_collector import collecting

pytestmark = pytest.mark.asyncio(loop_scope="module")

GREEDY = {"temperature": 0.0, "ignore_eos": True}
SLOW_STEPS = ((1, 10.0), (64, 640.0))  # so that loading always beats computing
TOOL_CALL = {"role": "assistant", "tool_calls": [{"id": "1", "function": {"name": "look", "arguments": "{}"}}]}


def target(tiny, **settings):
    engine = TargetEngineConfig(model=str(tiny.folder), model_id="big", dtype="float32", kv_tokens=8192, threads=1)
    return VerifierConfig(engine=engine, **{"step_tokens": 24, **settings})  # so that chunks end within images


@asynccontextmanager
async def serving(config, cost_curve=(), **settings):
    async with (
        served_verifier(config, cost_curve=cost_curve) as address,
        frontend({**PATIENT_ROUTER, "verifiers": [address], **settings}) as served,
    ):
        yield served


@pytest.fixture(scope="module", params=[save_smolvlm, save_qwen], ids=["smolvlm", "qwen3_5"])
def tiny(request, tmp_path_factory):
    return request.param(tmp_path_factory.mktemp("vision"))


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    return save_qwen(tmp_path_factory.mktemp("qwen"))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def served(tiny):
    async with serving(target(tiny), max_images=4) as served:
        yield served


@pytest.fixture
def http(served):
    return served.http


async def test_every_api_and_token_counting_see_the_same_prompt(tiny, http):
    image = noise(11)
    expected = len(tiny.greedy([user(image, "What?")], 0)[0])
    source = {"type": "base64", "media_type": "image/jpeg", "data": base64.b64encode(file_of(image)).decode()}
    anthropic = {"messages": [user({"type": "image", "source": source}, "What?")], "max_tokens": 1}
    parts = [{"type": "input_image", "image_url": data_url(image)}, {"type": "input_text", "text": "What?"}]
    responses = {"input": [{"role": "user", "content": parts}], "max_output_tokens": 1}
    assert (await http.post("/v1/messages/count_tokens", json=anthropic)).json() == {"input_tokens": expected}
    usage = (await http.post("/v1/messages", json=anthropic)).json()["usage"]
    assert usage["input_tokens"] + usage["cache_read_input_tokens"] == expected
    assert (await http.post("/v1/responses", json=responses)).json()["usage"]["input_tokens"] == expected
    chat = {"messages": as_request([user(image, "What?" + " " * 5000)])}  # long enough for the pool
    assert (await http.post("/tokenize", json=chat)).json()["count"] == expected + 5000


async def test_a_stored_response_keeps_its_image(http):
    image = data_url(file_of(noise(16)) + bytes(5 << 20))  # so large that it is parsed apart from the body
    question = {"role": "user", "content": [{"type": "input_image", "image_url": image}]}
    options = {"max_output_tokens": 2, "temperature": 0, "include": ["message.output_text.logprobs"]}
    first = (await http.post("/v1/responses", json={"input": [question], **options})).json()
    again = {"role": "user", "content": "Are you sure?"}
    referring, whole = [
        (await http.post("/v1/responses", json=body | options)).json()
        for body in (
            {"input": [again], "previous_response_id": first["id"]},
            {"input": [question, *first["output"], again]},
        )
    ]
    assert not warnings_of(referring)
    assert referring["usage"]["input_tokens"] == whole["usage"]["input_tokens"]
    assert referring["output"][0]["content"][0]["text"] == whole["output"][0]["content"][0]["text"]


async def test_an_image_in_a_tool_result_is_seen(http):
    async def answer(seed):
        result = {"role": "tool", "tool_call_id": "1", "content": [image_part(noise(seed))]}
        return await ask(http, [user("Look."), TOOL_CALL | {"content": ""}, result])

    first, second = await answer(12), await answer(13)
    assert not warnings_of(first)
    assert first["prompt_token_ids"] == second["prompt_token_ids"]
    assert first["choices"][0]["logprobs"] != second["choices"][0]["logprobs"]


async def test_a_request_may_be_large_by_its_images_alone(tiny, served):
    image = noise(14)
    padded = file_of(image) + bytes(5 << 20)
    require_reference(tiny, [user(image, "What?")], await ask(served.http, [user(image_part(padded), "What?")]))
    response = await served.sdk.generate(messages=[Message("user", "What?", images=[padded])], max_tokens=4, **GREEDY)
    assert list(response.token_ids) == tiny.greedy([user(image, "What?")], 4)[1]
    with pytest.raises(InvalidRequestError, match=r"larger|limit"):
        await served.sdk.generate(messages=[Message("user", "x" * (5 << 20), images=[padded])])


async def test_the_oldest_images_become_notes_several_at_once(http):
    def chat(count):
        return [message for seed in range(count) for message in (user(noise(seed), "And this?"), ANSWER)][:-1]

    omitted = [[param for _, param in warnings_of(await ask(http, chat(count)))] for count in (4, 5, 6)]
    assert omitted == [[], *[["messages.0.content.0", "messages.2.content.0"]] * 2]
    refused = await http.post(CHAT, json={"messages": as_request([user(*map(noise, range(5)))])})
    assert "at most 4 images" in refused.json()["error"]["message"]


async def test_a_url_is_never_fetched_and_does_not_end_a_conversation(http):
    question = user({"type": "image_url", "image_url": {"url": "https://example.invalid/a.png"}}, "What?")
    refused = await http.post(CHAT, json={"messages": [question]})
    assert (refused.status_code, "send the image's data" in refused.text) == (400, True)
    assert warnings_of(await ask(http, [question, ANSWER, user("Hi.")])) == [
        ("omitted_content", "messages.0.content.0")
    ]


async def test_truncation_removes_an_image_whole(tiny, http):
    chat = [user(noise(15), "What?")]
    whole = tiny.greedy(chat, 0)[0]
    after = len(whole) - whole.index(ord("W"))
    assert (await ask(http, chat, truncate_prompt_tokens=after + 3))["prompt_token_ids"] == whole[-after:]
    kept = await ask(http, chat, truncate_prompt_tokens=len(whole) - 2)
    assert kept["prompt_token_ids"] == whole[2:]


async def test_a_resume_needs_the_images_and_continues_the_same_text(tiny, served):
    chat = [user("See ", noise(16), ".")]
    expected = tiny.greedy(chat, 8)[1]
    request = build_request(None, {"messages": as_request(chat), "max_tokens": 8, **GREEDY})
    request = pb.GenerateRequest.FromString(request.SerializeToString())
    async with grpc.aio.insecure_channel(served.address) as channel:
        generate = GenerationServiceStub(channel).Generate
        first, *_ = [response async for response in generate(request)]
        started = first.started
        request.ClearField("chat")
        fields = {name: getattr(started, name) for name in ("prompt_token_ids", "seed", "session_id", "images")}
        request.resume.CopyFrom(pb.Resume(**fields, lease_epoch=9, committed_token_ids=expected[:3]))
        assert [token async for one in generate(request) for token in one.tokens.token_ids] == expected[3:]
        request.resume.images[0].offset += 1
        with pytest.raises(grpc.aio.AioRpcError, match="does not have the tokens of image 0"):
            await generate(request).read()


async def test_the_operators_limit_scales_images_down(tiny):
    async with serving(target(tiny, images=ImagesConfig(max_tokens=20))) as served:
        without = len((await ask(served.http, [user("What?")]))["prompt_token_ids"])
        for size in ((2400, 1800), (8, 8), (900, 90)):
            body = await ask(served.http, [user(noise(1).resize(size), "What?")])
            assert 0 < len(body["prompt_token_ids"]) - without <= 20


async def test_another_verifier_loads_an_images_blocks_from_disk_and_never_those_of_another(qwen, tmp_path):
    config = target(qwen, cache=CacheConfig(folder=str(tmp_path), write="through"))
    first, other = ([user(noise(seed), "Describe it in many words. " * 80)] for seed in (1, 2))
    async with serving(config, SLOW_STEPS) as served:
        for _ in range(2):
            await ask(served.http, first)
        await until(lambda: sum(path.stat().st_size for path in tmp_path.rglob("*")) > 1 << 20, "blocks on disk")
    async with serving(config, SLOW_STEPS) as served:
        assert cached_tokens(await ask(served.http, other)) == 0
    async with serving(config, SLOW_STEPS) as served:
        body = await ask(served.http, first)
        assert cached_tokens(body) > 100
        require_reference(qwen, first, body)


async def test_a_failover_sends_the_image_again_and_keeps_the_text(qwen):
    chat = as_request([user(noise(1), "What?")])
    async with AsyncExitStack() as first, AsyncExitStack() as second:
        stacks = {await stack.enter_async_context(served_verifier(target(qwen))): stack for stack in (first, second)}
        settings = {**PATIENT_ROUTER, "verifiers": list(stacks), "credit": 1}
        async with frontend(settings) as served:
            client = served.sdk
            await until(lambda: served.router.models()[0].verifiers == 2)
            async with client.stream(messages=chat, max_tokens=400, **GREEDY) as stream:
                tokens = [token.id for token in (await anext(aiter(stream))).tokens]
                [busy] = [worker.address for worker in served.router.snapshot().workers if worker.sessions]
                await stacks[busy].aclose()
                tokens += [token.id async for chunk in stream for token in chunk.tokens]
            assert served.router.snapshot().rounds.verifiers_lost == 1
            assert tokens == list((await client.generate(messages=chat, max_tokens=400, **GREEDY)).token_ids)


async def test_a_full_store_evicts_images_which_are_then_sent_again(qwen):
    async with serving(target(qwen, images=ImagesConfig(cache_bytes=70_000))) as served:  # room for two
        for seed in (1, 2, 3, 1):
            chat = [user(noise(seed), "What?")]
            require_reference(qwen, chat, await ask(served.http, chat))
        too_large = await served.http.post(CHAT, json={"messages": as_request([user(noise(4, (200, 200)))])})
        assert (too_large.status_code, "images.cache_bytes" in too_large.text) == (400, True)
        too_many = await served.http.post(CHAT, json={"messages": as_request([user(*map(noise, range(5, 9)))])})
        assert (too_many.status_code, "at most 70000 bytes" in too_many.text) == (400, True)


async def test_budgets_the_audit_log_and_a_fallback_to_a_text_model(qwen, tmp_path):
    chat, file = [user(noise(1), "What?")], file_of(noise(1))
    tenants = {"a": {}, "poor": {"tokens_per_day": 40}}
    async with AsyncExitStack() as stack, routes.verifiers() as (_, small):
        big = type("Worker", (), {"address": await stack.enter_async_context(served_verifier(target(qwen)))})
        async with routes.router(tmp_path, [big, small], routes.WITH_FALLBACK, tenants, content="text") as served:

            async def post(tenant, **fields):
                body = {"model": "assistant", "messages": as_request(chat), "max_tokens": 2, **fields}
                return await served.http.post(CHAT, json=body, headers={"x-api-key": routes.key_of(tenant)})

            assert [(await post("poor")).status_code for _ in range(2)] == [200, 429]  # its text is only 25 tokens
            assert (await post("a", request_id="seen")).json()["model"] == "big"
            [record] = await ended(tmp_path / "audit", "seen")
            [image] = record.request["images"]
            assert (image["width"], image["height"], image["tokens"], len(image["digest"])) == (96, 64, 26, 64)
            assert base64.b64encode(file)[100:140].decode() not in json.dumps(record.request)
            assert (await post("a", model="small")).status_code == 400
            await stack.aclose()
            await until(lambda: routes.models_up(served) == {"small"})
            assert (await post("a")).status_code == 503  # its fallback cannot read the image
            body = (await post("a", messages=as_request([*chat, ANSWER, user("Sure?")]))).json()
            assert (body["model"], warnings_of(body)) == ("small", [("omitted_content", "messages.0.content.0")])


async def test_a_trace_describes_an_image_and_has_no_pixels(qwen):
    async with collecting() as collector, served_verifier(target(qwen)) as address:
        tracing = setup(collector.config(), "router", "i")
        settings = {**PATIENT_ROUTER, "verifiers": [address], "content": "text"}
        async with frontend(settings, spans=OtelRouterSpans(tracing)) as served:
            await until(lambda: routes.models_up(served) == {"big"})
            await ask(served.http, [user(noise(1), "What?")])
        await asyncio.to_thread(tracing.shutdown, PATIENCE_S)
    [[image]] = [json.loads(one.attributes[names.IMAGES]) for one in collector.spans if names.IMAGES in one.attributes]
    assert (image["width"], image["height"], image["tokens"], len(image["digest"])) == (96, 64, 26, 64)
    assert data_url(noise(1))[100:140] not in repr(collector.spans)


async def accepted_length(client, chat, drafter):
    options = {"messages": as_request(chat), "max_tokens": 120, "seed": 1, "temperature": 0.5, "ignore_eos": True}
    drafted, plain = await asyncio.gather(
        *(
            client.generate(**options, speculation=mode)
            for mode in (Speculation("fixed", 3, drafter), Speculation("off"))
        )
    )
    assert drafted.token_ids == plain.token_ids
    # Whether the first draft is in time for the prefill or the round after it depends on the machine's speed.
    metrics = drafted.speculation
    assert metrics.target_only_tokens <= 3
    return (len(drafted.tokens) - metrics.target_only_tokens) / metrics.verify_rounds


@pytest.mark.parametrize("drafter", ["mtp", "model"])
async def test_a_head_and_a_draft_model_are_accepted_as_often_after_an_image(drafter, tmp_path):
    tiny = save_qwen(tmp_path, damping=0.004) if drafter == "mtp" else save_smolvlm(tmp_path, damping=0.004)
    folder = str(tiny.folder)
    draft = DraftConfig(engine=EngineConfig(model=folder, dtype="float32", kv_tokens=2048, threads=1))
    if drafter == "mtp":
        draft = DraftConfig(
            hidden=HiddenDrafterConfig(checkpoint=folder, target=folder, context_tokens=2048, wait_ms=60_000)
        )
    async with small_cluster(target(tiny, projectors=(folder,) if drafter == "mtp" else ()), draft) as (_, client):
        without = await accepted_length(client, [user("Go on.")], drafter)
        assert without > 2
        assert await accepted_length(client, [user(noise(1, (200, 160)), "Go on.")], drafter) >= 0.9 * without
