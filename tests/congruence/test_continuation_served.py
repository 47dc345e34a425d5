"""Answers that come again, through both clients, router, draft worker and target: fewer rounds, the same tokens."""

from __future__ import annotations

from typing import Any

import pytest
from paceline.config.common import EngineConfig
from paceline.config.draft import ContinuationConfig, DraftConfig
from paceline_client import Speculation

from tests.congruence.small_cluster import small_cluster
from tests.redis_servers import redis_client, redis_server, run_command
from tests.waiting import PATIENCE_S, until

TARGET, POOR_MODEL = "fake:seed=7,eos=0", "fake:seed=7,eos=0,quality=0.1"
PROMPT = [*range(40, 90), 72, 101, 108]
TOKENS, K = 60, 8
ASKED: dict[str, Any] = {"seed": 5, "max_tokens": TOKENS}
FEW = TOKENS // (K + 1) + 5  # rounds; a draft worker may open a session later than its verifier does


@pytest.mark.parametrize("drafter", ["continuation", "auto"])
async def test_an_answer_that_comes_again_takes_few_rounds_and_has_the_same_tokens(drafter: str) -> None:
    drafting = Speculation("fixed", K, drafter)
    async with small_cluster(TARGET, DraftConfig(engine=EngineConfig(model=POOR_MODEL))) as (http, client):
        plain = await client.generate(PROMPT, speculation=Speculation("off"), **ASKED)
        first = await client.generate(PROMPT, speculation=drafting, **ASKED)
        assert first.speculation.rounds > 2 * FEW

        async def again() -> bool:  # it is learnt soon after it was given
            repeated = await client.generate(PROMPT, speculation=drafting, **ASKED)
            assert repeated.token_ids == first.token_ids == plain.token_ids
            return repeated.speculation.rounds <= FEW

        await until(again, "an answer in few rounds")
        wanted = {"mode": "fixed", "max_draft_tokens": K, "drafter": drafter, "continuations": False}
        answer = await http.post("/v1/completions", json={"prompt": PROMPT, "speculation": wanted, **ASKED})
        assert answer.status_code == 200, answer.text
        assert answer.json()["choices"][0]["text"] == plain.text
        assert answer.json()["paceline"]["rounds"] > 2 * FEW
        opted_out = await client.generate(PROMPT, speculation=Speculation("fixed", K, drafter, False), **ASKED)
        assert opted_out.speculation.rounds > 2 * FEW


@pytest.mark.e2e
async def test_a_draft_worker_drafts_what_another_one_saw_answered() -> None:
    target, drafting = f"{TARGET},step_ms=5", Speculation("fixed", K, "continuation")
    async with redis_server() as server, redis_client(server.url) as shards:
        draft = DraftConfig(
            engine=None, drafters=("continuation",), default_drafter="continuation",
            continuation=ContinuationConfig(redis=server.url, redis_budget_ms=1e3 * PATIENCE_S),
        )  # fmt: skip
        async with small_cluster(target, draft) as (_, near), small_cluster(target, draft) as (_, far):
            prompts = ([*PROMPT, *b"question ", number] for number in range(48, 120))

            async def at_first_sight() -> bool:  # as soon as the machine lets it come within a few rounds
                prompt, known = next(prompts), await run_command(shards, "DBSIZE")
                first = await near.generate(prompt, speculation=drafting, **ASKED)
                await until(lambda: changed(known), "the answer to be told")
                again = await far.generate(prompt, speculation=drafting, **ASKED)
                assert first.token_ids == again.token_ids
                return again.speculation.rounds <= FEW < first.speculation.rounds / 2

            async def changed(known: object) -> bool:
                return await run_command(shards, "DBSIZE") != known

            await until(at_first_sight, "an answer in few rounds")
