"""Retries, resumes, choices and fallbacks of a real router that has latency targets and full verifiers."""

import asyncio
import random
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import replace

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import Leaving, Overloaded, StaleLease
from paceline.common.types.requests import Budget, Quota, Resume, Started
from paceline.router.metrics import RouterMetrics
from paceline.router.serve.checks import check_config
from paceline.telemetry import names
from paceline.telemetry.provider import setup
from paceline.telemetry.registry import MetricRegistry
from paceline.telemetry.router_spans import OtelRouterSpans

from tests.support.waiting import PATIENCE_S, bounded, until
from tests.unit.router.router_kit import PROMPT, ask, cluster, collect, completed, tokens_of
from tests.unit.router.router_workers import ScriptedVerifier, VerifierScript, plain
from tests.unit.router.routes import kit
from tests.unit.router.test_overload import full_cluster, http_client
from tests.unit.telemetry.telemetry_collector import collecting

WAITS = pytest.mark.parametrize("max_sessions", [1, 8], ids=["for a slot", "for room"])
TIMEOUT_S = 0.1


@pytest.fixture(autouse=True)
def _own_state_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path))


async def queued(router, request):
    num_waiting = router.snapshot().waiting
    task = asyncio.ensure_future(collect(router, request))
    await until(lambda: router.snapshot().waiting > num_waiting)
    return task


def is_empty(router):
    stats = router.snapshot()
    return not (stats.waiting or stats.under_way or stats.tenants or stats.leases)


def resume_of(request, events):
    started = events[0]
    resume = Resume(PROMPT, tokens_of(events), started.seed, started.numerics_class, 1, started.session_id)
    return replace(request, tokens=None, resume=resume)


async def interrupted(router, request, num_events=3):
    async with aclosing(router.generate(request)) as stream:
        return [await anext(stream) for _ in range(num_events)]


@WAITS
@pytest.mark.parametrize(
    "fields",
    [{"idempotency_key": "job"}, {"tokens": None, "resume": Resume(PROMPT, (), 1, "", 1, "s-1")}],
    ids=["retry", "resume"],
)
async def test_a_repeated_call_replaces_a_queued_one(max_sessions, fields):
    async with full_cluster(max_sessions=max_sessions) as (router, script):
        first = await queued(router, ask(3, **fields))
        retry = asyncio.ensure_future(collect(router, ask(3, **fields, retry_number=1)))
        with pytest.raises(StaleLease):
            await bounded(first)
        await until(lambda: router.snapshot().waiting == 1)
        script.pause = False
        assert tokens_of(await bounded(retry)) == plain(PROMPT, 3, 1)
        await until(lambda: is_empty(router))


@WAITS
async def test_cancelling_a_call_and_its_retry_harms_no_other_request(max_sessions):
    async with full_cluster(max_sessions=max_sessions) as (router, script):
        first = await queued(router, ask(3, idempotency_key="job"))
        retry = asyncio.ensure_future(collect(router, ask(3, idempotency_key="job", retry_number=1)))
        await asyncio.wait([first])
        retry.cancel()
        await asyncio.gather(first, retry, return_exceptions=True)
        other = await queued(router, ask(3, seed=2))
        script.pause = False
        assert tokens_of(await bounded(other)) == plain(PROMPT, 3, 2)
        await until(lambda: is_empty(router))


@WAITS
async def test_a_delayed_call_does_not_replace_its_own_retry(max_sessions):
    async with full_cluster(max_sessions=max_sessions) as (router, script):
        retry = await queued(router, ask(3, idempotency_key="job", retry_number=1))
        with pytest.raises(StaleLease):
            await bounded(collect(router, ask(3, idempotency_key="job")))
        script.pause = False
        completed(await bounded(retry))


async def test_another_tenants_key_replaces_nothing():
    async with full_cluster() as (router, script):
        calls = [await queued(router, ask(3, idempotency_key="job", tenant=tenant)) for tenant in "ab"]
        script.pause = False
        for call in calls:
            completed(await bounded(call))


@WAITS
@pytest.mark.parametrize("committed", [(), (97, 98)])
async def test_an_invented_resume_is_refused_like_a_new_request(max_sessions, committed):
    async with full_cluster(TIMEOUT_S, max_sessions=max_sessions) as (router, _):
        with pytest.raises(Overloaded):
            await bounded(collect(router, ask(9, tokens=None, resume=Resume(PROMPT, committed, 1, "", 1, "s-1"))))


@WAITS
@pytest.mark.parametrize("change", [{}, {"committed": (1, 2, 3)}, {"prompt_tokens": (1, 2)}], ids=str)
async def test_only_the_real_resume_of_another_routers_stream_outlasts_the_timeout(max_sessions, change):
    async with cluster([ScriptedVerifier()], target_ttft_ms=1000) as lost:
        events = await interrupted(lost, ask(9, idempotency_key="lost"))
    request = resume_of(ask(9), events)
    async with full_cluster(TIMEOUT_S, max_sessions=max_sessions) as (router, script):
        resumed = asyncio.ensure_future(collect(router, replace(request, resume=replace(request.resume, **change))))
        if change:
            with pytest.raises(Overloaded):
                await bounded(resumed)
            return
        await until(lambda: router.snapshot().waiting)
        with pytest.raises(Overloaded):  # it came later, so the resume has waited for longer than the timeout
            await bounded(collect(router, ask(2)))
        script.pause = False
        assert tokens_of(events) + tokens_of(await bounded(resumed)) == plain(PROMPT, 9, 1)


@WAITS
async def test_the_later_choices_of_a_running_request_outlast_the_timeout(max_sessions):
    verifier = ScriptedVerifier(VerifierScript(max_sessions=1, pause=True))
    settings = {"target_ttft_ms": 1e-6, "queue_timeout_s": 0.5, "max_sessions": max_sessions}
    async with cluster([verifier], **settings) as router, http_client(router) as client:
        wide = asyncio.ensure_future(client.post("/v1/completions", json={"prompt": PROMPT, "n": 3, "max_tokens": 2}))
        await until(lambda: verifier.sessions and router.snapshot().waiting)
        with pytest.raises(Overloaded):
            await bounded(collect(router, ask(2)))
        verifier.script.pause = False
        assert len((await bounded(wide)).json()["choices"]) == 3


@WAITS
async def test_closing_the_router_ends_the_queued_requests(max_sessions):
    verifier = ScriptedVerifier(VerifierScript(max_sessions=1, pause=True))
    async with cluster([verifier], target_ttft_ms=1000, max_sessions=max_sessions) as router:
        running = asyncio.ensure_future(collect(router, ask(2)))
        await until(lambda: verifier.sessions)
        waiting = await queued(router, ask(2))
        await router.close()
        errors = await bounded(asyncio.gather(running, waiting, return_exceptions=True))
        assert [type(error) for error in errors] == [Leaving, Leaving]
        assert is_empty(router)


@asynccontextmanager
async def routed(folder, route, **settings):
    """The fallback is full."""
    async with kit.verifiers(max_sessions=1, pause=True) as (big, small):
        settings |= {"target_ttft_ms": 1000, "queue_timeout_s": 0.3}
        async with kit.router(folder, (big, small), kit.WITH_FALLBACK | route, **settings) as served:
            running = asyncio.ensure_future(collect(served.router, ask(2, model="small")))
            await until(lambda: small.sessions)
            yield served, big
            small.script.pause = False
            completed(await bounded(running))
            await until(lambda: is_empty(served.router))


@pytest.mark.parametrize("n", [1, 3])
@pytest.mark.parametrize(("fault", "statuses"), [("silent", {429, 504}), ("overloaded", {429})])
async def test_a_fallback_is_refused_at_the_queue_timeout(tmp_path, fault, statuses, n):
    """A silent verifier gives its own error, unless it was too slow to open the session."""
    async with routed(tmp_path, {"first_token_timeout_s": 0.1}) as (served, big):
        setattr(big.script, fault, True)
        response = await bounded(kit.complete(served, n=n))
        assert response.status_code in statuses
        totals = {(each.model, each.stage): each.requests for each in served.router.snapshot().overload_queues}
        assert totals["small", "offered"] > totals["small", "placed"] == 1


async def test_a_timeout_in_the_queue_gives_way_to_the_fallbacks_error(tmp_path):
    async with kit.verifiers() as (big, small):
        big.script.overloaded = True
        route = kit.WITH_FALLBACK | {"first_token_timeout_s": 0.1}
        async with kit.router(tmp_path, (big, small), route, target_ttft_ms=1000) as served:
            await small.kill()
            await until(lambda: "small" not in kit.models_up(served))
            assert (await kit.complete(served)).status_code == 503


@WAITS
@pytest.mark.parametrize("is_served", [True, False])
async def test_metrics_responses_and_traces_agree_on_the_queue_time(max_sessions, is_served):
    metrics = RouterMetrics(MetricRegistry(), "beside")
    verifier = ScriptedVerifier(VerifierScript(max_sessions=1, pause=True))
    settings = {"target_ttft_ms": 1, "queue_timeout_s": PATIENCE_S if is_served else 0.2, "max_sessions": max_sessions}
    async with collecting() as collector:
        tracing = setup(collector.config(), "router", "i")
        async with cluster([verifier], (), OtelRouterSpans(tracing), metrics.request_ended, **settings) as router:
            running = asyncio.ensure_future(collect(router, ask(2)))
            await until(lambda: verifier.sessions)
            waiting = await queued(router, ask(2, request_id="waiting"))
            await asyncio.wait([waiting], timeout=0.2 if is_served else PATIENCE_S)
            verifier.script.pause = False
            ends = await bounded(asyncio.gather(running, waiting, return_exceptions=True))
        await asyncio.to_thread(tracing.shutdown, PATIENCE_S)
    lines = metrics.pages()["/metrics"]().splitlines()
    (total_s,) = (float(line.split()[-1]) for line in lines if line.startswith("paceline_request_queue_seconds_sum"))
    assert total_s >= 0.2
    waits = [span.span for name in (names.QUEUE, names.VERIFIER_QUEUE) for span in collector.named(name)]
    assert sum(span.end_time_unix_nano - span.start_time_unix_nano for span in waits) / 1e9 >= 0.18
    assert len(collector.named(names.PREFILL)) == 1 + is_served
    if is_served:
        assert completed(ends[1]).waits.queue_us >= 200_000
        assert sum(completed(events).waits.queue_us for events in ends) / 1e6 == pytest.approx(total_s, rel=0.2)


@pytest.mark.parametrize(
    ("settings", "warns"),
    [
        ({"target_ttft_ms": 1, "queue_timeout_s": 52}, True),
        ({"target_itl_ms": 1, "queue_timeout_s": 50}, True),
        ({"target_ttft_ms": 1, "keep_alive_s": 8}, True),
        ({"target_ttft_ms": 1, "queue_timeout_s": 49}, False),
        ({"target_ttft_ms": 1, "queue_timeout_s": 52, "keep_alive_s": 57}, False),
        ({"target_ttft_ms": 1, "queue_timeout_s": 52, "keep_alive_s": 0}, False),
        ({"queue_timeout_s": 52}, False),
    ],
)
def test_start_up_warns_if_a_keep_alive_can_precede_a_refusal(settings, warns):
    warnings = []
    check_config(RouterConfig(verifiers=("127.0.0.1:1",), **settings), warnings.append)
    assert any("not status 429" in warning for warning in warnings) is warns


@pytest.mark.parametrize("seed", range(4))
async def test_a_random_crowd_leaves_nothing_queued_or_reserved(tmp_path, seed):
    rng = random.Random(seed)
    budget = Quota(budgets=(Budget("tokens", "day", 10**6),))

    async def stream(router, number, behaviour, tenant):
        request = ask(12, number, model="assistant", idempotency_key=str(number), tenant=tenant)
        request = replace(request, quota=budget if tenant == "paying" else Quota())
        if behaviour == "resume":
            events = await interrupted(router, request)
            assert isinstance(events[0], Started)
            rest = await collect(router, resume_of(replace(request, model=events[0].model), events))
            return tokens_of(events) + tokens_of(rest)
        first = asyncio.ensure_future(collect(router, request))
        if behaviour == "wait":
            return tokens_of(await first)
        await asyncio.sleep(0.002 * (number % 7))
        if behaviour == "cancel":
            first.cancel()
        try:
            return tokens_of(await collect(router, replace(request, retry_number=1)))
        finally:
            with suppress(Overloaded, StaleLease, asyncio.CancelledError):
                await first

    async def client(served, number, behaviour, tenant):
        await asyncio.sleep(0.003 * number)
        if behaviour == "choices":
            assert (await kit.complete(served, n=3)).status_code in {200, 429}
            return
        with suppress(Overloaded):
            assert await stream(served.router, number, behaviour, tenant) == plain(PROMPT, 12, number)

    settings = {"target_ttft_ms": 20, "queue_timeout_s": 0.2, "max_sessions": (3, 12)[seed % 2], "max_waiting": 6}
    async with kit.verifiers(max_sessions=1) as (big, small):
        await big.kill()
        big.script.max_sessions = 2
        await big.start()
        async with kit.router(tmp_path, (big, small), kit.WITH_FALLBACK, **settings) as served:
            behaviours = ("wait", "retry", "cancel", "resume", "choices")
            crowd = [client(served, n, rng.choice(behaviours), rng.choice(("free", "paying"))) for n in range(60)]
            await bounded(asyncio.gather(*crowd))
            await until(lambda: is_empty(served.router) and not (big.sessions or small.sessions))
            metering = served.router._metering
            await until(lambda: not (metering._bills or metering._calls or metering._by_receipt))
