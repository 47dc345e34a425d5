"""A collector that is missing, dead or hung costs serving nothing; contexts survive the wire."""

import asyncio
import logging
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from opentelemetry import trace as otel
from opentelemetry.context import Context
from paceline.common.config.common import Telemetry
from paceline.common.config.loading import parse
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.messages import NO_TRACE, Trace
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import Request
from paceline.router.spans import NoSpans
from paceline.telemetry import names, provider
from paceline.telemetry.provider import QUEUE_SPANS, SdkLogFilter, Tracing, extract, inject, is_sampled, setup
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline.telemetry.worker_spans import DraftSpans, VerifierSpans

from tests.support.waiting import FOREVER_S, bounded
from tests.unit.telemetry.telemetry_collector import collecting
from tests.unit.telemetry.telemetry_kit import CALLER, REQUEST, UNSAMPLED, completed, fact, part, run, step


@pytest.fixture
def dead() -> str:
    """An endpoint with no listener."""
    return "http://127.0.0.1:1"


@pytest.fixture
def hung() -> Iterator[str]:
    """A collector that accepts connections and never responds."""
    release = threading.Event()

    def respond(request: bytes, context: grpc.ServicerContext) -> bytes:
        release.wait(FOREVER_S)
        return b""

    class Handler(grpc.GenericRpcHandler):
        def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:  # type: ignore[type-arg]
            return grpc.unary_unary_rpc_method_handler(respond)

    server = grpc.server(ThreadPoolExecutor(2), handlers=[Handler()])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"http://127.0.0.1:{port}"
    release.set()
    server.stop(None).wait()


def serve(tracing: Tracing, rounds: int) -> None:
    """Record the spans of one request."""
    router, verifier = OtelRouterSpans(tracing), VerifierSpans(tracing)
    handle = router.start_request(REQUEST)
    router.bind_session(handle, "s", SamplingParams(seed=7))
    for number in range(rounds):
        round_fact = fact(handle.trace(), number=number)
        verifier.verify_step(step(part(round_fact.trace)))
        router.rounds_ended([round_fact])
    router.end_request(handle, completed())


@pytest.mark.parametrize("kind", ["dead", "hung"])
async def test_an_unresponsive_collector_blocks_neither_serving_nor_shutdown(
    kind: str, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(provider, "EXPORT_DEADLINE_S", FOREVER_S)  # any wait for an export would hang
    tracing = setup(Telemetry(otlp_endpoint=request.getfixturevalue(kind), level="step"), "router", "i")
    with caplog.at_level(logging.WARNING):
        await bounded(asyncio.to_thread(serve, tracing, QUEUE_SPANS))  # three times as many spans as are kept
        assert tracing.lost >= 2 * QUEUE_SPANS - provider.BATCH_SPANS
        assert not await bounded(asyncio.to_thread(tracing.shutdown, 0.5))
        serve(tracing, 10)  # spans that come too late are dropped silently
    assert len(caplog.records) <= 6, caplog.messages


async def test_a_filling_queue_drops_details_first_and_roots_last(hung, monkeypatch) -> None:
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "100")
    monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "1")
    monkeypatch.setenv("OTEL_BSP_EXPORT_TIMEOUT", str(int(1000 * FOREVER_S)))
    tracing = setup(Telemetry(otlp_endpoint=hung), "router", "i")
    kept = []
    for name in (names.ROUND, names.DECODE, names.FAILOVER, names.GENERATE):
        lost_before = tracing.lost
        for _ in range(200):
            tracing.tracer.start_span(name).end()
        kept.append(200 - (tracing.lost - lost_before))
    await asyncio.to_thread(tracing.shutdown, 0)
    assert kept == pytest.approx([50, 20, 15, 15], abs=1)  # one span is being exported


async def test_a_second_shutdown_does_nothing(dead: str) -> None:
    tracing = setup(Telemetry(otlp_endpoint=dead), "draft", "i")
    assert await asyncio.to_thread(tracing.shutdown)
    assert tracing.shutdown()


def test_disabled_tracing_only_propagates_the_callers_context() -> None:
    tracing = setup(Telemetry(), "router", "i")
    router = NoSpans()
    handle = router.start_request(Request(trace=CALLER))
    assert not tracing.enabled
    assert handle.trace() == CALLER
    assert not router.observers
    router.end_request(handle, completed())
    VerifierSpans(tracing).verify_step(step(part(CALLER)))
    DraftSpans(tracing).draft_run(run(CALLER))
    assert tracing.shutdown()


async def test_nothing_global_is_set(dead: str) -> None:
    before = otel.get_tracer_provider()
    tracing = setup(Telemetry(otlp_endpoint=dead), "verifier", "i")
    assert otel.get_tracer_provider() is before
    assert otel.get_current_span() is otel.INVALID_SPAN
    await asyncio.to_thread(tracing.shutdown)


async def test_contexts_survive_the_wire() -> None:
    async with collecting() as collector:
        tracing = setup(collector.config(), "router", "i")
        span = tracing.tracer.start_span("x", extract(CALLER))
        trace = inject(span)
        far = otel.get_current_span(extract(trace)).get_span_context()
        near = span.get_span_context()
        assert (far.trace_id, far.span_id, far.trace_flags) == (near.trace_id, near.span_id, near.trace_flags)
        assert trace.tracestate == CALLER.tracestate
        assert far.is_remote
        await asyncio.to_thread(tracing.shutdown)


@pytest.mark.parametrize(
    "trace",
    [
        NO_TRACE,
        Trace("nonsense"),
        Trace("00-" + "0" * 32 + "-b7ad6b7169203331-01"),
        Trace("9" * 10_000),
        Trace("", "vendor=value"),
    ],
)
def test_a_malformed_context_counts_as_none(trace: Trace) -> None:
    assert extract(trace) == Context()
    assert not is_sampled(extract(trace))
    assert inject(otel.get_current_span(extract(trace))) == NO_TRACE


def test_a_context_says_whether_it_is_sampled() -> None:
    assert is_sampled(extract(CALLER))
    assert not is_sampled(extract(UNSAMPLED))


def test_an_oversized_tracestate_is_left_out() -> None:
    assert inject(otel.get_current_span(extract(Trace(CALLER.traceparent, "a=b," * 5000)))).tracestate == ""


def test_logs_of_the_sdk_come_once_per_template() -> None:
    log_filter = SdkLogFilter()

    def passes(template: str) -> bool:
        return log_filter.filter(logging.LogRecord("sdk", logging.WARNING, __file__, 1, template, None, None))

    assert [passes("a"), passes("a"), passes("b"), passes("b")] == [True, False, True, False]
    assert all(passes(str(number)) for number in range(1000))


@pytest.mark.parametrize("endpoint", ["localhost:4317", "grpc://x:1", "http://"])
def test_an_endpoint_without_a_scheme_is_refused_at_start_up(endpoint: str) -> None:
    with pytest.raises(InvalidRequest, match="otlp_endpoint"):
        parse(Telemetry, {"otlp_endpoint": endpoint})
