"""A request through real processes produces one trace that contains every token."""

from collections import Counter

import pytest
from paceline.telemetry import names
from paceline_client import AsyncClient, Generation

from bench.lib.otlp_collector import ReceivedSpan, ThreadedCollector
from tests.e2e.hosting import HostedCluster, logs_on_failure
from tests.e2e.responses import fixed_length_options, fixed_speculation
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

TRACE_ID = "0af7651916cd43dd8448eb211c80319c"
CALLER_SPAN_ID = "b7ad6b7169203331"


async def test_a_request_is_one_trace_that_holds_every_token(
    fake_cluster: HostedCluster, span_collector: ThreadedCollector
) -> None:
    async with logs_on_failure(fake_cluster.log_tails), AsyncClient(fake_cluster.address) as client:
        options = fixed_length_options("sampled", fixed_speculation("model"), 40)
        options |= {"traceparent": f"00-{TRACE_ID}-{CALLER_SPAN_ID}-01", "request_id": "the-traced-one"}
        response = await client.generate("In a line", **options)

    metrics = response.speculation
    expected = {
        names.GENERATE: 1,
        names.ROUND: metrics.rounds,
        names.VERIFY: metrics.rounds,
        names.DRAFT: metrics.verify_rounds,
    }

    def complete() -> bool:
        received = Counter(span.name for span in span_collector.trace(TRACE_ID))
        return all(received[name] >= count for name, count in expected.items())

    await until(complete, "the spans of the request and all its rounds", span_collector.describe_recent_spans)
    spans = span_collector.trace(TRACE_ID)
    request = check_request_span(spans, response)
    rounds = check_round_spans(spans, request, response)
    check_worker_spans(spans, rounds, response)
    steps = span_collector.linked_to({span.span.span_id for span in spans if span.name == names.VERIFY})
    assert {span.name for span in steps} == {names.STEP}


def check_request_span(spans: list[ReceivedSpan], response: Generation) -> ReceivedSpan:
    """Check that the paceline.generate span is a child of the caller's span, and return it."""
    (request,) = (span for span in spans if span.name == names.GENERATE)
    assert request.span.parent_span_id.hex() == CALLER_SPAN_ID
    assert request.resource[names.SERVICE_NAME] == "paceline-router"
    assert request.attributes[names.REQUEST_ID] == response.started.request_id == "the-traced-one"
    assert request.attributes[names.USAGE_INPUT_TOKENS] == response.usage.prompt_tokens
    assert request.attributes[names.USAGE_OUTPUT_TOKENS] == response.usage.completion_tokens == 40
    assert request.attributes[names.ROUNDS] == response.speculation.rounds
    assert request.attributes[names.ACCEPTED] == response.speculation.accepted_tokens
    return request


def check_round_spans(spans: list[ReceivedSpan], request: ReceivedSpan, response: Generation) -> list[ReceivedSpan]:
    """Check that the arrays of the paceline.round spans add up to the output, and return those spans."""
    rounds = sorted(
        (span for span in spans if span.name == names.ROUND), key=lambda span: span.attributes[names.ROUND_ID]
    )
    assert {span.span.parent_span_id for span in rounds} == {request.span.span_id}
    joined = {
        key: [value for span in rounds for value in span.attributes[key]]
        for key in (
            names.COMMITTED_POSITIONS,
            names.COMMITTED_SOURCES,
            names.COMMITTED_MODEL_IDS,
            names.COMMITTED_VERIFIER_IDS,
        )
    }
    tokens = response.tokens
    assert not any(names.COMMITTED_IDS in span.attributes or names.DECODE_IDS in span.attributes for span in spans)
    assert joined[names.COMMITTED_POSITIONS] == list(range(40))
    assert joined[names.COMMITTED_SOURCES] == [token.source.value for token in tokens]
    assert joined[names.COMMITTED_VERIFIER_IDS] == [token.verifier_model_id for token in tokens]
    proposers = [token.proposer_model_id or token.verifier_model_id for token in tokens]
    assert joined[names.COMMITTED_MODEL_IDS] == proposers
    assert len(set(proposers)) == 2, "expected tokens from both the draft model and the target"
    return rounds


def check_worker_spans(spans: list[ReceivedSpan], rounds: list[ReceivedSpan], response: Generation) -> None:
    """Check that the workers' paceline.draft and paceline.verify spans are children of their rounds."""
    ids = {span.span.span_id for span in rounds}
    drafts = [span for span in spans if span.name == names.DRAFT]
    verifies = [span for span in spans if span.name == names.VERIFY]
    assert {span.resource[names.SERVICE_NAME] for span in drafts} == {"paceline-draft"}
    assert {span.resource[names.SERVICE_NAME] for span in verifies} == {"paceline-verifier"}
    assert {span.span.parent_span_id for span in drafts} <= ids
    assert {span.span.parent_span_id for span in verifies} == ids
    assert len({span.span.parent_span_id for span in drafts}) >= response.speculation.verify_rounds
