"""Drafting ahead through real processes: the same tokens, and hits in traces, metrics and `paceline status`."""

import json
from itertools import count

import pytest
from paceline.telemetry import names
from paceline_client import AsyncClient, Speculation

from tests.e2e.hosting import logs_on_failure
from tests.e2e.programs import paceline
from tests.e2e.responses import PROMPT, fixed_length_options, fixed_speculation
from tests.waiting import until

pytestmark = pytest.mark.e2e


async def test_hits_change_no_token_and_are_reported(fake_cluster, span_collector):
    trace_ids = (f"{number:032x}" for number in count(0xA4EAD))
    async with logs_on_failure(fake_cluster.log_tails), AsyncClient(fake_cluster.address) as client:
        plain = await client.generate(PROMPT, **fixed_length_options("greedy", Speculation("off"), 60))

        async def traced_hits():
            trace_id = next(trace_ids)
            options = fixed_length_options("greedy", fixed_speculation("model"), 60)
            response = await client.generate(PROMPT, traceparent=f"00-{trace_id}-{1:016x}-01", **options)
            assert response.text == plain.text

            def rounds():
                return [span.attributes for span in span_collector.trace(trace_id) if span.name == names.ROUND]

            await until(lambda: len(rounds()) == response.speculation.rounds, "the spans of all rounds")
            hits = [attributes for attributes in rounds() if attributes.get(names.AHEAD) == "hit"]
            assert all(hit[names.DRAFT_WAIT_US] == hit[names.TRIMMED] == 0 < hit[names.VERIFIED] for hit in hits)
            return hits

        await until(traced_hits, "a round whose draft was made ahead")
    status = json.loads((await paceline("status", "--json", "--address", fake_cluster.address)).out)
    assert 0 < status["speculation"]["draft_ahead"]["hit_rate"] <= 1
