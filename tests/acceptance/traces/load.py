"""The case `load`: every request of a busy router is traced, at little cost in speed."""

import asyncio
import gc
import socket
import time
from argparse import Namespace
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field

import psutil
from paceline.telemetry import names
from paceline.telemetry.provider import SCHEDULE_DELAY_MS
from prometheus_client.parser import text_string_to_metric_families

from bench.lib import stats
from bench.lib.checkout import paceline_up
from bench.lib.machine import ROOT
from bench.lib.ports import LOOPBACK
from bench.lib.progress import track
from bench.lib.usage import usage
from bench.serving.pace.clients import Answer, http_chats
from bench.serving.pace.clusters import Endpoint, endpoint_of
from bench.serving.pace.serve import short_chat
from tests.acceptance.traces.jaeger import Jaeger, shipped_max_traces
from tests.support.http_clients import plain_http_client
from tests.support.waiting import PATIENCE_S

MODEL = "fake:step_ms=8,order=6"
STREAMS = 64
BLOCKS = 6
REQUESTS_PER_BLOCK = 3 * STREAMS  # so that most spans are exported while other requests are being timed
OUTPUT_TOKENS, QUICK_TOKENS = 300, 16
MIN_SPEED_RATIO = 0.95
EXPORT_PAUSE_S = 1.5 * SCHEDULE_DELAY_MS / 1e3
TRACED, UNTRACED, DEAD = "traced", "tracing off", "collector dead"


@dataclass
class Side:
    """One cluster, and its figures by block."""

    endpoint: Endpoint
    answers: dict[str, Answer] = field(default_factory=dict)  # by request id
    tokens_per_s: list[float] = field(default_factory=list)
    router_us_per_token: list[float] = field(default_factory=list)

    async def measure(self, seeds: range, num_tokens: int) -> None:
        earlier_cpu_ms = self._router_cpu_ms()
        seconds, answers = await _send_block(self.endpoint, seeds, num_tokens)
        await asyncio.sleep(EXPORT_PAUSE_S)  # the last export counts for this side, and must not slow the next
        total_tokens = sum(answer.num_tokens for answer in answers.values())
        self.tokens_per_s.append(total_tokens / seconds)
        self.router_us_per_token.append(1e3 * (self._router_cpu_ms() - earlier_cpu_ms) / total_tokens)
        self.answers |= answers

    async def lost_spans(self) -> float:
        async with plain_http_client(self.endpoint.http_url) as http:
            page = (await http.get("/metrics")).raise_for_status().text
        (lost,) = (family for family in text_string_to_metric_families(page) if family.name == "paceline_lost_spans")
        return sum(sample.value for sample in lost.samples)

    def _router_cpu_ms(self) -> float:
        return usage(self.endpoint.pids["router"]).spent.cpu_ms


async def _send_block(endpoint: Endpoint, seeds: range, num_tokens: int) -> tuple[float, dict[str, Answer]]:
    """Keep ``STREAMS`` requests running, and return the duration and the answers by request id."""
    unsent = iter(seeds)
    responses: dict[str, Callable[[], Answer]] = {}

    async def run_stream() -> None:
        for seed in unsent:
            request_id = f"load-{seed}"
            responses[request_id] = await send({**short_chat(seed, num_tokens), "request_id": request_id})

    async with asyncio.timeout(PATIENCE_S), http_chats(endpoint) as send:
        started = time.perf_counter()
        await asyncio.gather(*(run_stream() for _ in range(STREAMS)))
        seconds = time.perf_counter() - started
    return seconds, {request_id: parse() for request_id, parse in responses.items()}


def _start_sides(jaeger: Jaeger, stack: ExitStack) -> dict[str, Side]:
    dead_collector = stack.enter_context(socket.socket())
    dead_collector.bind((LOOPBACK, 0))  # without listening, so that connections are refused
    environments = {
        TRACED: {"OTEL_EXPORTER_OTLP_ENDPOINT": jaeger.otlp_endpoint},
        UNTRACED: {"OTEL_SDK_DISABLED": "true"},
        DEAD: {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{LOOPBACK}:{dead_collector.getsockname()[1]}"},
    }
    sides = {}
    for name, environment in environments.items():
        cluster = stack.enter_context(paceline_up(ROOT, [f"--model={MODEL}", "--cache=none"], environment=environment))
        sides[name] = Side(endpoint_of(cluster))
    return sides


def _count_whole_traces(jaeger: Jaeger, answers: Mapping[str, Answer]) -> int:
    num_whole = num_spans = 0
    for request_id, answer in track(answers.items(), "searching Jaeger"):
        trace = jaeger.search(names.REQUEST_ID, request_id)
        num_whole += trace.is_whole(answer.num_tokens)
        num_spans += len(trace.spans)
    resident_mb = psutil.Process(jaeger.process.pid).memory_info().rss / 1e6
    print(
        f"whole traces: {num_whole:,} of {len(answers):,}, with {num_spans:,} spans; Jaeger uses {resident_mb:.0f} MB"
    )
    return num_whole


def _judge_speed(sides: Mapping[str, Side]) -> bool:
    for name, side in sides.items():
        rates = " ".join(f"{rate:.0f}" for rate in side.tokens_per_s)
        print(f"{name}: tokens/s {rates}; router's CPU µs per token {stats.spread(side.router_us_per_token)}")
    met = True
    for name in (TRACED, DEAD):
        ratio = stats.ratio(sides[name].tokens_per_s, sides[UNTRACED].tokens_per_s)
        met &= stats.at_least(f"speed, {name} / {UNTRACED},", ratio, MIN_SPEED_RATIO)
    return met


async def check(jaeger: Jaeger, arguments: Namespace) -> bool:
    num_tokens = QUICK_TOKENS if arguments.quick else OUTPUT_TOKENS
    print(f"SIMULATED step times; {MODEL}, {STREAMS} HTTP streams, {num_tokens} tokens per request")
    print(f"Jaeger keeps {shipped_max_traces():,} traces; it, the relay and the client share the services' cores")
    gc.freeze()  # scanning the imported modules would stall the client
    with ExitStack() as stack:
        sides = _start_sides(jaeger, stack)
        for side in sides.values():
            await _send_block(side.endpoint, range(STREAMS), num_tokens)  # warm-up
        for block in track(range(1, BLOCKS + 1), "blocks"):
            seeds = range(block * REQUESTS_PER_BLOCK, (block + 1) * REQUESTS_PER_BLOCK)
            for side in stats.alternating(block, sides.values()):
                await side.measure(seeds, num_tokens)
        lost = {name: await sides[name].lost_spans() for name in (TRACED, DEAD)}
    # The routers have flushed their spans at shutdown.
    answers = sides[TRACED].answers
    bars = {
        "every response's id finds its whole trace:": _count_whole_traces(jaeger, answers) == len(answers),
        "no span is lost on the way to Jaeger:": lost[TRACED] == 0,
        f"spans for the dead collector are counted as lost ({lost[DEAD]:,.0f}):": lost[DEAD] > 0,
    }
    return stats.bars(bars) & _judge_speed(sides)
