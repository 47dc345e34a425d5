"""By default, only ten minutes without progress end a request. A client's or an operator's limit is a total."""

import asyncio
import json
from dataclasses import replace

import pytest
from paceline.common.config.router import AuditConfig
from paceline.common.types.errors import DeadlineExceeded
from paceline.router.tenants.meter import Meter

from tests.support.waiting import until
from tests.unit.router.router_kit import collect, completed
from tests.unit.router.stepped_kit import in_skipping_time, prompted, stepped_cluster

STEP_S = 100


def start(cluster, request):
    return asyncio.create_task(collect(cluster.router, request))


@pytest.mark.parametrize(("num_prefill_steps", "num_tokens"), [(15, 1), (1, 15)], ids=["prefill", "answer"])
@in_skipping_time
async def test_a_request_that_advances_outlasts_the_timeout(num_prefill_steps, num_tokens):
    async with stepped_cluster() as cluster:
        answer = start(cluster, prompted(num_prefill_steps, num_tokens))
        await cluster.slow_steps(15, STEP_S)
        assert completed(await answer).completion_tokens == num_tokens


@pytest.mark.parametrize("max_sessions", [1, 2], ids=["in the router", "in the verifier"])
@in_skipping_time
async def test_a_request_waits_behind_one_that_advances(max_sessions):
    async with stepped_cluster(max_sessions=max_sessions) as cluster:
        first = start(cluster, prompted(15))
        await cluster.step_begun()
        second = start(cluster, prompted(16, seed=1))
        await until(lambda: cluster.router.snapshot().waiting or cluster.service.sessions == 2)
        await cluster.slow_steps(15, STEP_S)
        cluster.engine.run_freely()
        assert [completed(await answer).completion_tokens for answer in (first, second)] == [1, 1]


@in_skipping_time
async def test_the_choices_of_a_request_wait_for_each_other():
    async with stepped_cluster(max_sessions=1) as cluster:
        requests = [replace(prompted(15), choice=choice) for choice in range(3)]
        meter = Meter()
        meter.expect(requests, buffered=True)

        async def choose(request):
            return [event async for event in cluster.router.generate(request, meter)]

        answers = asyncio.gather(*map(choose, requests))
        await cluster.slow_steps(15, STEP_S)
        cluster.engine.run_freely()
        assert [completed(events).completion_tokens for events in await answers] == [1, 1, 1]


@in_skipping_time
async def test_a_routed_and_audited_request_has_no_total_limit_either(tmp_path):
    async with stepped_cluster() as cluster:
        (model,) = cluster.router.models()
    (tmp_path / "routes.yaml").write_text(json.dumps({"version": "v1", "routes": {"a": {"model": model.model_id}}}))
    async with stepped_cluster(
        routes_file=str(tmp_path / "routes.yaml"),
        routes_state_folder=str(tmp_path / "state"),
        audit=AuditConfig(folder=str(tmp_path / "audit"), on_write_error="block"),
    ) as cluster:
        answer = start(cluster, prompted(15, model="a"))
        await cluster.slow_steps(15, STEP_S)
        events = await answer
    assert events[0].route.alias == "a"
    assert not completed(events).unaudited


@in_skipping_time
async def test_a_stalled_verifier_ends_running_and_queued_requests():
    async with stepped_cluster(max_sessions=1) as cluster:
        answers = [start(cluster, prompted(15, seed=seed)) for seed in range(3)]
        await cluster.slow_steps(8, STEP_S)
        await cluster.step_begun()
        await cluster.skip(1)
        await cluster.skip(300)
        assert not any(answer.done() for answer in answers)
        while not all(answer.done() for answer in answers):  # one may get the slot just before its time is up
            await cluster.skip(301)
        with pytest.raises(DeadlineExceeded, match=r"no progress for 600 s \(router.progress_timeout_s\)"):
            await answers[0]
        assert all(isinstance(answer.exception(), DeadlineExceeded) for answer in answers)
        assert asyncio.get_running_loop().skipped_s < 8 * STEP_S + 3 * 600


@pytest.mark.parametrize("set_by", ["client", "operator"])
@in_skipping_time
async def test_an_explicit_limit_is_a_total(set_by):
    async with stepped_cluster(request_timeout_s=600 if set_by == "operator" else None) as cluster:
        answer = start(cluster, prompted(15, timeout_s=600 if set_by == "client" else None))
        await cluster.slow_steps(4, STEP_S)
        await cluster.skip(201)
        with pytest.raises(DeadlineExceeded, match="before its deadline"):
            await answer


@pytest.mark.parametrize("set_by", ["client", "operator"])
@in_skipping_time
async def test_an_explicit_limit_also_allows_a_longer_stall(set_by):
    async with stepped_cluster(request_timeout_s=3600 if set_by == "operator" else 1) as cluster:
        answer = start(cluster, prompted(1, timeout_s=3600 if set_by == "client" else None))
        await cluster.slow_steps(1, 1000)
        assert completed(await answer).completion_tokens == 1
