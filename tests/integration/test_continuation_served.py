"""The continuation drafter in a cluster: a repeated output takes fewer rounds and has the same tokens."""

from typing import Any

import pytest
from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import ContinuationConfig, DraftConfig
from paceline_client import Speculation

from bench.lib.small_cluster import small_cluster
from tests.support.redis_servers import redis_client, redis_server, run_command
from tests.support.waiting import PATIENCE_S, until

TARGET, POOR_MODEL = "fake:seed=7,eos=0", "fake:seed=7,eos=0,quality=0.1"
PROMPT = [*range(40, 90), 72, 101, 108]
TOKENS, K = 60, 8
REQUEST: dict[str, Any] = {"seed": 5, "max_tokens": TOKENS}
FEW_ROUNDS = TOKENS // (K + 1) + 5  # with slack, as the draft worker may open a session after the verifier


@pytest.mark.parametrize("drafter", ["continuation", "auto"])
async def test_a_repeated_output_takes_few_rounds_and_has_the_same_tokens(drafter: str) -> None:
    drafting = Speculation("fixed", K, drafter)
    async with small_cluster(TARGET, DraftConfig(engine=EngineConfig(model=POOR_MODEL))) as (http, client):
        plain = await client.generate(PROMPT, speculation=Speculation("off"), **REQUEST)
        first = await client.generate(PROMPT, speculation=drafting, **REQUEST)
        assert first.speculation.rounds > 2 * FEW_ROUNDS

        async def repeat_is_fast() -> bool:  # an output is indexed shortly after it completes
            repeated = await client.generate(PROMPT, speculation=drafting, **REQUEST)
            assert repeated.token_ids == first.token_ids == plain.token_ids
            return repeated.speculation.rounds <= FEW_ROUNDS

        await until(repeat_is_fast, "a repeated output to take few rounds")
        speculation = {"mode": "fixed", "max_draft_tokens": K, "drafter": drafter, "continuations": False}
        response = await http.post("/v1/completions", json={"prompt": PROMPT, "speculation": speculation, **REQUEST})
        assert response.status_code == 200, response.text
        assert response.json()["choices"][0]["text"] == plain.text
        assert response.json()["paceline"]["rounds"] > 2 * FEW_ROUNDS
        opted_out = await client.generate(PROMPT, speculation=Speculation("fixed", K, drafter, False), **REQUEST)
        assert opted_out.speculation.rounds > 2 * FEW_ROUNDS


@pytest.mark.e2e
async def test_draft_workers_share_outputs_through_redis() -> None:
    target, drafting = f"{TARGET},step_ms=5", Speculation("fixed", K, "continuation")
    async with redis_server() as server, redis_client(server.url) as redis:
        draft = DraftConfig(
            engine=None,
            drafters=("continuation",),
            default_drafter="continuation",
            continuation=ContinuationConfig(redis=server.url, redis_budget_ms=1e3 * PATIENCE_S),
        )
        async with (
            small_cluster(target, draft) as (_, first_client),
            small_cluster(target, draft) as (_, second_client),
        ):
            prompts = ([*PROMPT, *b"question ", number] for number in range(48, 120))

            async def drafted_from_redis() -> bool:  # retried, as the lookup may be slow on a busy machine
                prompt, num_keys = next(prompts), await run_command(redis, "DBSIZE")
                first = await first_client.generate(prompt, speculation=drafting, **REQUEST)
                await until(lambda: changed(num_keys), "the output to be published to Redis")
                repeated = await second_client.generate(prompt, speculation=drafting, **REQUEST)
                assert first.token_ids == repeated.token_ids
                return repeated.speculation.rounds <= FEW_ROUNDS < first.speculation.rounds / 2

            async def changed(num_keys: object) -> bool:
                return await run_command(redis, "DBSIZE") != num_keys

            await until(drafted_from_redis, "a repeated output to take few rounds")
