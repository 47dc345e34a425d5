"""Drafting ahead through real processes: the same tokens, and hits in traces, metrics and `paceline status`."""

import json

import pytest
from paceline.local.cluster import ClusterSpec
from paceline.telemetry import names
from paceline_client import AsyncClient, Speculation

from tests.e2e.hosting import PATIENT, hosted_cluster, logs_on_failure
from tests.e2e.programs import paceline
from tests.e2e.responses import PROMPT, fixed_length_options
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

TRACE_ID = f"{0xA4EAD:032x}"
NUM_TOKENS = 80
MIN_HIT_RATE = 0.5


@pytest.fixture
def cluster(span_collector):
    """Its steps are so long that trees arrive in time on a busy machine too."""
    settings = (*PATIENT, "router.draft_ahead=always", f"router.telemetry.otlp_endpoint={span_collector.endpoint}")
    settings += ("router.telemetry.level=round",)
    spec = ClusterSpec(model="fake:step_ms=80,eos=0", draft_model="fake:quality=0.9,eos=0", settings=settings)
    with hosted_cluster(spec) as hosted:
        yield hosted


async def test_most_rounds_find_drafts_in_a_tree_and_no_token_changes(cluster, span_collector, report):
    async with logs_on_failure(cluster.log_tails), AsyncClient(cluster.address) as client:
        plain = await client.generate(PROMPT, **fixed_length_options("greedy", Speculation("off"), NUM_TOKENS))
        options = fixed_length_options("greedy", Speculation(drafter="model"), NUM_TOKENS)
        response = await client.generate(PROMPT, traceparent=f"00-{TRACE_ID}-{1:016x}-01", **options)
    assert response.token_ids == plain.token_ids

    def rounds():
        return [span.attributes for span in span_collector.trace(TRACE_ID) if span.name == names.ROUND]

    await until(lambda: len(rounds()) == response.speculation.rounds, "the spans of all rounds")
    hits = [attributes for attributes in rounds() if attributes.get(names.AHEAD) == "hit"]
    report(f"{len(hits)} of {len(rounds())} rounds found drafts in a tree")
    assert len(hits) >= MIN_HIT_RATE * len(rounds())
    assert response.speculation.accepted_tokens >= NUM_TOKENS / 4
    assert all(hit[names.DRAFT_WAIT_US] == hit[names.TRIMMED] == 0 < hit[names.VERIFIED] for hit in hits)
    status = json.loads((await paceline("status", "--json", "--address", cluster.address)).out)
    assert MIN_HIT_RATE <= status["speculation"]["draft_ahead"]["hit_rate"] <= 1
