"""A cluster leaves an automatically chosen head whose drafts are never accepted."""

import asyncio

import pytest
from paceline.local.child import NEVER, ChildState
from paceline.local.cluster import ClusterSpec, LocalCluster
from paceline.local.planner import ClusterPlanner
from paceline_client import AsyncClient, Speculation

from tests.e2e.hosting import PATIENT
from tests.models.hybrids import Head, hybrid_model, save
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


async def test_a_random_head_is_reported_and_replaced_while_requests_go_on(tmp_path):
    model = hybrid_model("qwen3_5")
    folder = save(model, tmp_path / "model", Head(model))
    settings = (*PATIENT, "draft.hidden.wait_ms=60000")
    cluster = LocalCluster(
        ClusterSpec(model=str(folder), draft_model="auto", restart=NEVER, settings=settings, threads=1)
    )
    told = []
    await asyncio.to_thread(cluster.prepare, told.append)
    async with cluster, AsyncClient(cluster.grpc_address) as client:

        async def generate(speculation):
            options = {"max_tokens": 150, "temperature": 0, "ignore_eos": True, "speculation": speculation}
            return (await client.generate([5, 6, 7], **options)).token_ids

        async def drafters():
            (listed,) = await client.models()
            return set(listed.drafters) if listed.drafts else set()

        async def has_head():
            return "mtp" in await drafters()

        async def has_only_lookups():
            assert await generate(Speculation()) == expected
            return await drafters() == {"auto", "ngram", "continuation"}

        expected, before = await generate(Speculation("off")), cluster.processes
        await until(has_head)
        assert await generate(Speculation("fixed", 2, "mtp")) == expected
        await until(has_only_lookups)
        await until(lambda: cluster.processes["draft-0"].state is ChildState.READY)
        assert cluster.processes["draft-0"].address == before["draft-0"].address
        assert cluster.processes["verifier-0"].pid == before["verifier-0"].pid
    assert "from the drafter mtp; it may be damaged" in told[-2]
    assert told[-1].startswith("draft: switching to lookups only")


def test_a_working_head_stays_if_no_faster_draft_model_can_be_used(tmp_path):
    model = hybrid_model("qwen3_5")
    planner = ClusterPlanner(ClusterSpec(model=str(save(model, tmp_path / "model", Head(model))), draft_model="auto"))
    told = []
    planner.prepare(told.append)
    trial, with_head = planner.trial, planner.spec
    assert trial.expectation.speedup_at(0.9) > 1 > trial.expectation.speedup_at(0.1)
    assert not planner.replace_drafter(trial, speedup=1.1)
    assert (planner.spec, told[-1]) == (with_head, "draft: keeping mtp, since no faster draft model can be used")
    assert planner.replace_drafter(trial, speedup=0.9)
    assert planner.spec.drafter_checkpoint is None
