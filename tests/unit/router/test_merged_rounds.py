"""Clients and the audit log see the same rounds whether or not the verifier merges them."""

import asyncio
from dataclasses import replace

from paceline.types.facts import RoundFact
from paceline.types.messages import NO_TRACE, Finish, FinishReason, TokenSource, Verdict
from paceline.types.requests import Committed
from paceline_client import Speculation

from bench.lib.small_cluster import small_cluster


async def test_unstreamed_responses_under_load_equal_streamed_ones():
    options = {"max_tokens": 90, "temperature": 1.0, "stop": ["qz", "ab"]}
    async with small_cluster("fake", "fake") as (http, client):

        async def compare(seed):
            request = {**options, "seed": seed, "speculation": Speculation(mode="off")}
            whole = await client.generate("x", **request)
            reply = await http.post("/v1/completions", json={"prompt": "x", "seed": seed, **options})
            async with client.stream("x", **request) as stream:
                streamed = await stream.result()
            assert (whole.tokens, whole.text, whole.finish) == (streamed.tokens, streamed.text, streamed.finish)
            assert whole.speculation.rounds == len(whole.tokens) == reply.json()["usage"]["completion_tokens"]
            assert reply.json()["choices"][0]["text"] == whole.text

        await asyncio.gather(*map(compare, range(12)))


def test_monitors_get_one_fact_per_round():
    plain, finish = (TokenSource.TARGET_ONLY,), Finish(FinishReason.LENGTH)
    verdict = Verdict((7, 8), plain * 2, 0, 0, "ab", finish, "m")
    merged = RoundFact("s", NO_TRACE, 5, Committed(10, verdict, 5, 1), since_s=0.5)
    assert list(merged.unmerged()) == [
        replace(merged, since_s=0.25, committed=Committed(10, Verdict((7,), plain, 0, 0, "", None, "m"), 5, 1)),
        replace(
            merged,
            since_s=0.25,
            round_id=6,
            committed=Committed(11, replace(verdict, tokens=(8,), sources=plain), 6, 1),
        ),
    ]
