"""A cluster of real processes trains a first drafter or fine-tunes its draft model, on either engine."""

import asyncio

import httpx
import pytest
from paceline.drafters.versions.folder import LearningFolder
from paceline.local.cluster import ClusterSpec, LocalCluster
from paceline.router.audit.reading import find_responses
from paceline_client import AsyncClient, InvalidRequestError, Speculation

from tests.acceptance.hostile import tiny_model
from tests.e2e.hosting import PATIENT
from tests.support.waiting import PATIENCE_S, until
from tests.unit.training.learner.draft_models import save_model

NUM_REQUESTS, NUM_TOKENS = 48, 12
DIGIT = 40  # a token that never merges with its neighbours


async def check_a_first_drafter_is_learned(root, **fields):
    await _check_learning(root, "auto", (), **fields)


async def check_a_draft_model_is_fine_tuned(root, *settings, **fields):
    """It has another tokenizer than the target."""
    await _check_learning(root, "model", settings, draft_model=save_model(root / "draft"), **fields)


async def _check_learning(root, drafter, settings, **fields):
    fixed = Speculation("fixed", 3, drafter, continuations=False)
    model, _ = tiny_model.create(root, initializer_range=0.002, head_dim=32)  # it only repeats its last token
    folder = LearningFolder(root / "learn")
    (root / "keys.yaml").write_text("pk-in-1234: {tenant: a, admin: true}\npk-out-1234: b\n")
    settings = (
        *PATIENT,
        *settings,
        f"draft.hidden.wait_ms={1e3 * PATIENCE_S}",
        "draft.ngram_min=500",
        "draft.ngram_max=500",
        f"router.api_keys_file={root}/keys.yaml",
        f"router.audit.folder={root}/audit",
        "router.audit.on_write_error=block",
        f"learner.folder={folder.root}",
        "learner.tenants=[a]",
        f"learner.min_new_tokens={NUM_REQUESTS * NUM_TOKENS}",
        "learner.low_priority=false",  # other tests leave no idle time
    )
    async with (
        LocalCluster(ClusterSpec(model=str(model), learn=True, settings=settings, **fields)) as cluster,
        AsyncClient(cluster.grpc_address, api_key="pk-in-1234") as member,
        AsyncClient(cluster.grpc_address, api_key="pk-out-1234") as outsider,
        httpx.AsyncClient(
            base_url=cluster.http_url, headers={"authorization": "Bearer pk-in-1234"}, timeout=PATIENCE_S
        ) as http,
    ):

        async def ask(client, index=1000, speculation=fixed, max_tokens=NUM_TOKENS, **options):
            return await client.generate(
                [100 + index, DIGIT], temperature=0, max_tokens=max_tokens, speculation=speculation, **options
            )

        async def status():
            return (await http.get("/internal/status")).json()["stats"]["learning"]["versions"]

        async def shows(state, workers):
            return [(each["state"], each["workers"]) for each in await status()] == [(state, workers)]

        async def trial_has_both_arms():
            await ask(member, max_tokens=32, cache_salt="not recorded")
            arms = [pair for trial in folder.read_trials(name) for pair in trial.arms.values()]
            return any(new.tau.count and old.tau.count for new, old in arms)

        def proposers(response):
            assert response.token_ids == plain.token_ids
            return {token.proposer_model_id for token in response.tokens if token.proposer_model_id}

        plain = await ask(outsider, speculation=Speculation("off"))
        await asyncio.gather(*(ask(member, index) for index in range(NUM_REQUESTS)))
        await until(lambda: folder.read().cycle > 1 or "failed" in folder.read().message, "a cycle")
        assert folder.read().versions, (cluster.log_dir / "learner.log").read_text()
        await until(lambda: shows("canary", 1), "the canary")
        name = folder.read().versions[0].model_id
        await until(trial_has_both_arms, "sessions with and without the canary")
        folder.update(lambda state: state.pinned_to(name))
        await until(lambda: shows("serving", 1), "the pin")
        assert [proposers(await ask(member, request_id="r")), proposers(await ask(outsider))] == [{name}, set()]
        assert name in {pairing["draft_model"] for _, pairing in find_responses(root / "audit", "r")[0].rounds}
        assert (await status())[0]["served_tau"] > 1
        with pytest.raises(InvalidRequestError):
            await ask(outsider, speculation=Speculation(drafter=f"auto@{name}"))

        folder.update(lambda state: state.rolled_back())
        while not await shows("rolled_back", 0):  # requests are running when it is unloaded
            assert all(
                proposers(response) <= {name} for response in await asyncio.gather(*(ask(member) for _ in range(4)))
            )
        assert proposers(await ask(member)) == set()
        assert not any(process.restarts for process in cluster.processes.values())
