"""A request whose first message was lost is billed once. An altered or replayed retry pays for what it computes."""

from contextlib import aclosing, asynccontextmanager
from dataclasses import replace

import grpc
import pytest
from paceline.common.types.errors import BudgetExceeded, StaleLease
from paceline.v1 import generation_pb2 as generation
from paceline_client import AsyncClient, OverloadedError

from tests.support.redis_servers import state_server
from tests.unit.router.router_kit import PROMPT, collect, tokens_of
from tests.unit.router.router_workers import plain
from tests.unit.router.routes.kit import WITH_FALLBACK, key_of, router, verifiers
from tests.unit.router.tenants.kit import break_off, budgeted, charged, read, reported, resuming

KEY = "0123456789abcdef"
GENERATE = "/paceline.v1.GenerationService/Generate"


def unseeded(max_tokens=10, **fields):
    request = budgeted(max_tokens, **{"idempotency_key": KEY} | fields)
    return replace(request, sampling=replace(request.sampling, seed=None))


def retry(request, number=1):
    return replace(request, retry_number=number)


@asynccontextmanager
async def losing_proxy(address):
    """Yield the address of a proxy that lets the router answer in full, and then fails without passing anything on."""
    async with grpc.aio.insecure_channel(address) as channel:

        async def generate(message, context):
            async for _ in channel.unary_stream(GENERATE)(message, metadata=tuple(context.invocation_metadata())):
                pass
            await context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")

        server = grpc.aio.server()
        methods = {"Generate": grpc.unary_stream_rpc_method_handler(generate)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(GENERATE.split("/")[1], methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            await server.stop(None)


@pytest.mark.parametrize("limit", [{"tokens_per_month": 4}, {"tokens_per_month": 1000, "requests_per_minute": 1}])
async def test_the_sdk_pays_once_although_the_lost_call_has_spent_its_limit(tmp_path, limit):
    async with (
        verifiers() as workers,
        router(tmp_path, workers, tenants={"acme": limit}) as served,
        losing_proxy(served.address) as proxy,
        AsyncClient([proxy, served.address], api_key=key_of("acme")) as client,
    ):
        response = await client.generate(list(PROMPT), model="big", max_tokens=10)
        assert response.token_ids == plain(PROMPT, 10, response.started.seed)
        assert workers[0].opened == 2
        if "requests_per_minute" in limit:
            with pytest.raises(OverloadedError, match="rate limit"):
                await client.generate(list(PROMPT), model="big")
    assert await charged(tmp_path) == reported(tmp_path) == (13, 1)


@pytest.mark.parametrize("limit", [{"tokens_per_month": 4}, {"tokens_per_minute": 4}, {"requests_per_minute": 1}])
async def test_the_sdk_pays_once_when_it_retries_on_another_machine(tmp_path, limit):
    async with verifiers() as workers, state_server() as state:
        settings = {"tenants": {"acme": limit}, "state_redis": state.url}
        async with (
            router(tmp_path, workers, budget_state_folder=str(tmp_path / "one"), **settings) as one,
            router(tmp_path, workers, budget_state_folder=str(tmp_path / "other"), **settings) as other,
            losing_proxy(one.address) as proxy,
            AsyncClient([proxy, other.address], api_key=key_of("acme")) as client,
        ):
            response = await client.generate(list(PROMPT), model="big", max_tokens=10)
            assert (len(response.token_ids), workers[0].opened) == (10, 2)
    assert reported(tmp_path) == (13, 1)


@pytest.mark.parametrize("num_lost", [(0,), (1,), (10,), (5, 0), (0, 0)], ids=str)
async def test_a_retry_on_another_router_is_billed_once_however_far_the_lost_calls_got(tmp_path, num_lost):
    request = unseeded(limit=4)
    async with verifiers() as workers:
        for number, num_tokens in enumerate(num_lost):
            async with router(tmp_path, workers) as served:
                started, _ = await break_off(served.router, retry(request, number), num_tokens)
        async with router(tmp_path, workers) as served:
            events = await collect(served.router, retry(request, len(num_lost)))
    assert tokens_of(events) == plain(PROMPT, 10, started.seed)
    assert await charged(tmp_path) == reported(tmp_path) == (13, 1)


async def test_a_second_retry_pays_again_if_the_first_had_output(tmp_path):
    """Routers cannot tell it from a replay, just as with two resumes from one position."""
    async with verifiers() as workers, router(tmp_path, workers) as served:
        await break_off(served.router, unseeded(), 0)
        await break_off(served.router, retry(unseeded(), 1), 5)
        await collect(served.router, retry(unseeded(), 2))
    assert await charged(tmp_path) == reported(tmp_path) == (8 + 13, 2)


async def test_a_retry_outranks_the_lease_of_a_router_that_still_runs_the_session(tmp_path):
    request = unseeded(90)
    async with verifiers() as workers, router(tmp_path, workers) as old, router(tmp_path, workers) as new:
        workers[0].script.pause = True
        async with aclosing(old.router.generate(request)) as stream:
            lost = await anext(stream)
            started, _ = await break_off(new.router, retry(request), 0)
        workers[0].script.pause = False
    assert started.session_id == lost.session_id
    assert started.lease_epoch > lost.lease_epoch


async def test_a_retry_takes_over_a_live_stream_and_can_be_resumed(tmp_path):
    request = unseeded(limit=4)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        stream = served.router.generate(request)
        await read(stream, 3)
        started, received = await break_off(served.router, retry(request), 5)
        await collect(served.router, resuming(replace(request, idempotency_key=""), started, received))
        with pytest.raises(StaleLease):
            await anext(stream)
    assert await charged(tmp_path) == reported(tmp_path) == (13, 1)


@pytest.mark.parametrize(
    ("falls_back", "expected"),
    [((True, True), (13, 1)), ((False, True), (8 + 13, 2))],
    ids=["the same fallback", "another model"],
)
async def test_a_retry_continues_only_the_output_of_the_same_model(tmp_path, falls_back, expected):
    request = unseeded(model="assistant")
    async with verifiers() as workers, router(tmp_path, workers, WITH_FALLBACK) as served:
        workers[0].script.overloaded = falls_back[0]
        await break_off(served.router, request, 5)
        workers[0].script.overloaded = falls_back[1]
        started, *_ = await collect(served.router, retry(request))
    assert started.model == "small"
    assert await charged(tmp_path) == reported(tmp_path) == expected


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ([retry(unseeded(20))], (8 + 23, 2)),
        ([retry(unseeded(tokens=(65, 66)))], (8 + 12, 2)),
        ([retry(unseeded(idempotency_key=KEY[::-1]))], (8 + 13, 2)),
        ([unseeded()], (8 + 13, 2)),
        ([retry(unseeded(), number) for number in (1, 2, 3)], (3 * 13, 3)),
    ],
    ids=["other options", "other prompt", "other key", "not marked", "replayed"],
)
async def test_an_altered_or_replayed_retry_is_a_new_request(tmp_path, later, expected):
    async with verifiers() as workers, router(tmp_path, workers) as served:
        await break_off(served.router, unseeded(), 5)
        for request in later:
            await collect(served.router, request)
    assert await charged(tmp_path) == reported(tmp_path) == expected


async def test_an_invented_retry_does_not_pass_a_spent_budget(tmp_path):
    async with verifiers() as workers, router(tmp_path, workers) as served:
        await collect(served.router, unseeded(limit=4))
        with pytest.raises(BudgetExceeded):
            await collect(served.router, retry(unseeded(limit=4, idempotency_key=KEY[::-1])))
        assert workers[0].opened == 1


async def test_tenants_with_one_key_share_neither_session_nor_seed(tmp_path):
    async with verifiers() as workers, router(tmp_path, workers) as served:
        ours, theirs = [(await collect(served.router, unseeded(tenant=tenant)))[0] for tenant in ("acme", "other")]
    assert ours.session_id != theirs.session_id
    assert ours.seed != theirs.seed


@pytest.mark.parametrize(
    ("key", "number", "field"),
    [
        ("short", "0", "key"),
        ("a b" * 8, "0", "key"),
        ("", "1", "key"),
        (KEY, "-1", "number"),
        (KEY, "9" * 10, "number"),
    ],
)
async def test_malformed_metadata_is_named(tmp_path, key, number, field):
    message = generation.GenerateRequest(model="big", text="abc").SerializeToString()
    metadata = ("paceline-idempotency-key", key), ("paceline-retry-number", number)
    async with (
        verifiers() as workers,
        router(tmp_path, workers) as served,
        grpc.aio.insecure_channel(served.address) as channel,
    ):
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await channel.unary_stream(GENERATE)(message, metadata=metadata).read()
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert f"-{field}: expected" in raised.value.details()
