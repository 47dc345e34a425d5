"""Throughput and integrity of the audit log, and the overhead of auditing and tracing.

log       64 sessions write a million tokens, and wait for each round's record as a client does.
          Bars: at least twice the rate at which a router without a log commits tokens, both per CPU second and at
          equal tokens per round; verification names a flipped byte, a deleted record and a truncation.
lookup    Requests are looked up in one full compressed file, and in a log ten times as large.
          Bar: at most twice the time.
cost      Two clusters of the demo model take turns on 50 sampled requests. One has the audit log, metrics and traces;
          the other has none of them.
          Bars: at most 1.05 times the CPU time per token with all services at trace level `step`, and 1.03 times
          with only the router at level `round`; every request replays identically from the log.
disk      A real disk fills up, the open file is deleted, or the folder becomes read-only, under 16 streams and in both
          modes of `on_write_error`. Needs `unshare` and user namespaces.
          Bars: every delivered token had its record or was marked; verification reports each loss and nothing else.
kill      The router is killed three times under 16 streams.
          Bars: every token that a client received has its record; verification names each killed router's file.
exporter  Routers export to a collector that is dead, is slow, refuses or returns garbage.
          Bars: at most 1.02 times the latency with a working collector; spans beyond the queue are counted as lost.
"""

import asyncio
import itertools
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import grpc
from paceline.cli.provenance.replay import replay
from paceline.common.config.common import Telemetry
from paceline.common.config.router import AuditConfig, RouterConfig
from paceline.common.types.facts import RequestFact, RoundFact
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import Chunk, Committed, Request, SamplingRequest
from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec
from paceline.router.audit.chain import list_log_files, read_log_lines
from paceline.router.audit.reading import find_responses, read_responses
from paceline.router.audit.records import SessionRecords
from paceline.router.audit.retention import clean_up
from paceline.router.audit.verification import verify
from paceline.router.audit.writer import AuditWriter
from paceline.router.auditor import Auditor
from paceline.router.router import Router
from paceline.telemetry.names import SERVICE_NAME
from paceline.telemetry.provider import BATCH_SPANS, QUEUE_SPANS, setup
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline_client import AsyncClient, Client, Generation, Speculation

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, base_parser, mixed
from bench.lib.checkout import RunningCluster, paceline_up
from bench.lib.harness import complete
from bench.lib.machine import ROOT
from bench.lib.otlp_collector import ThreadedCollector
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from bench.lib.resources import total_cpu_s
from bench.serving import audit_faults
from bench.serving.round_loop import DRAFT_TOKENS, RoundLoop

FAKE_PAIR_OPTIONS = (
    "--model=fake:step_ms=1,eos=0",
    "--draft-model=fake:quality=0.8,eos=0",
    f"--set={LONG_DRAFT_DEADLINE}",
    "--set=router.telemetry.metrics=false",
)
FAKE_PAIR_TOKENS_PER_ROUND = 1.2
MIN_LOG_RATE_RATIO = 2
MAX_LOOKUP_RATIO = 2
MAX_CPU_RATIO = 1.03
MAX_STEP_CPU_RATIO = 1.05
ROUNDS_PER_SESSION = 80  # of `log` and `lookup`
MAX_LATENCY_RATIO = 1.02
OUTPUT_TOKENS = 48  # per request of `cost`
FAKE_MODEL = "fake:step_ms=20,eos=0"
WORKERS = ("verifier", "draft")
COLLECTOR_FAULTS = ("is dead", "is slow", "refuses", "returns garbage")


@dataclass(frozen=True, slots=True)
class Sizes:
    log_tokens: int
    router_rounds: int
    file_bytes: int
    cost_requests: int
    kills: int
    exporter_batches: int


FULL = Sizes(
    log_tokens=1_000_000,
    router_rounds=10_000,
    file_bytes=AuditConfig().file_bytes,
    cost_requests=50,
    kills=3,
    exporter_batches=12,
)
QUICK = Sizes(log_tokens=150_000, router_rounds=2_000, file_bytes=4 << 20, cost_requests=6, kills=1, exporter_batches=9)


def verification_findings(folder: Path) -> list[str]:
    return [finding for file in verify(folder, folder / "anchors") for finding in file.findings]


def sample_round() -> tuple[RoundFact, Committed]:
    facts: list[RoundFact] = []
    RoundLoop(64, observers=(facts.extend,)).run(4)
    assert facts[-1].committed is not None
    return facts[-1], replace(facts[-1].committed, confidence=(0.9, 0.8, 0.7, 0.6))


async def router_cpu_s_per_round(cluster: RunningCluster, num_sessions: int, num_rounds: int) -> float:
    router = cluster.router_replica()
    max_tokens = int(FAKE_PAIR_TOKENS_PER_ROUND * num_rounds / num_sessions)
    speculation = Speculation(mode="fixed", max_draft_tokens=DRAFT_TOKENS)
    async with AsyncClient(cluster.addresses["grpc"]) as client:
        generate = partial(client.generate, max_tokens=max_tokens, speculation=speculation)
        before_s = sum(router.cpu_times()[:2])
        responses = await asyncio.gather(*(generate(f"{index} ") for index in range(num_sessions)))
        cpu_s = sum(router.cpu_times()[:2]) - before_s
    return float(cpu_s) / sum(response.speculation.rounds for response in responses)


async def router_rounds_per_s(num_rounds: int) -> float:
    """Return the rounds per CPU second of a router that does not stream, which bounds the rate that it can reach."""
    with paceline_up(ROOT, FAKE_PAIR_OPTIONS) as cluster:
        _warm_up, *round_s = [await router_cpu_s_per_round(cluster, 64, num_rounds) for _ in range(4)]
    return 1 / statistics.median(round_s)


async def measure_log(folder: Path, sizes: Sizes) -> bool:
    fact, committed = sample_round()
    router_tokens_per_s = await router_rounds_per_s(sizes.router_rounds) * len(committed.verdict.tokens)
    auditor = Auditor(AuditWriter(AuditConfig(folder=str(folder), on_write_error="block"), {}), dict, blocking=True)
    session_numbers = itertools.count()
    num_tokens = 0

    async def write_sessions() -> None:
        nonlocal num_tokens
        while num_tokens < sizes.log_tokens:
            session_id = f"s-{next(session_numbers):024}"
            request_fact = RequestFact(session_id=session_id, prompt=tuple(range(200)), sampling=SamplingParams())
            round_fact = replace(fact, session_id=session_id, committed=committed)
            auditor.session_started(request_fact, None)
            for _ in range(ROUNDS_PER_SESSION):
                auditor.rounds_ended([round_fact])
                await auditor.wait_recorded(session_id, Chunk.of([committed]), 60)
                num_tokens += len(committed.verdict.tokens)
            auditor.request_ended(request_fact)

    started, started_cpu_s = time.monotonic(), time.process_time()
    await asyncio.gather(*(write_sessions() for _ in range(64)))
    await auditor.writer.close()
    wall_s, tokens_per_s = time.monotonic() - started, num_tokens / (time.process_time() - started_cpu_s)
    print(f"{num_tokens} tokens, {len(committed.verdict.tokens)} per round, in {auditor.writer.done} records")
    print(f"{num_tokens / wall_s:.0f} tokens/s logged")
    print(f"tokens per CPU second: {tokens_per_s:.0f} logged, {router_tokens_per_s:.0f} committed by a router")
    met = stats.goal_at_least("token rate, logged / committed", tokens_per_s / router_tokens_per_s, MIN_LOG_RATE_RATIO)
    return check_tamper_detection(folder) and met


def check_tamper_detection(folder: Path) -> bool:
    """Damage the middle of the newest log file in three ways, each of which must give exactly the expected finding."""
    met = stats.bars({"the undamaged log verifies:": not verification_findings(folder)})
    path = list(list_log_files(folder).values())[-1]
    lines = list(read_log_lines(path))
    middle = len(lines) // 2
    number = middle + 1
    for damage, tail, expected in (
        ("a flipped byte", [lines[middle].replace(b"kind", b"kine"), *lines[number:]], f"record {number} was changed"),
        ("a deleted record", lines[number:], f"record {number} is missing"),
        ("a truncation", [], f"its tail is cut off: records {number} to {len(lines)} are missing"),
    ):
        path.write_bytes(b"".join(lines[:middle] + tail))
        findings = verification_findings(folder)
        met &= stats.bars({f"{damage} is detected ({'; '.join(findings)}):": findings == [expected]})
    return met


async def write_log(folder: Path, file_bytes: int, num_files: int) -> list[str]:
    """Write and compress full files of requests that run 64 at a time, and return the request ids."""
    fact, committed = sample_round()
    config = AuditConfig(folder=str(folder), file_bytes=file_bytes, on_write_error="block")
    writer = AuditWriter(config, {"kind": "file", "router": "router"})
    ids: list[str] = []

    def is_full() -> bool:
        paths = list(list_log_files(folder).values())
        return len(paths) == num_files and paths[-1].stat().st_size >= file_bytes

    while not is_full():
        ids += (f"r-{len(ids):024}" for _ in range(64))
        sessions = [
            SessionRecords(RequestFact(request=Request(name), session_id=f"s{name}", prompt=tuple(range(200))))
            for name in ids[-64:]
        ]
        records = [session.request(now := time.time(), {}) for session in sessions]
        for _ in range(ROUNDS_PER_SESSION):
            records += (record for session in sessions for record in session.round(committed, fact.pairing, 0.02, now))
        writer.append([*records, *(session.end(now) for session in sessions)])
        await writer.written(writer.appended, 60)
    await writer.close(60)
    clean_up(config, time.time())
    return ids


async def measure_lookup(folder: Path, sizes: Sizes) -> bool:
    logs = {count: await write_log(folder / str(count), sizes.file_bytes, count) for count in (1, 10)}
    seconds: dict[int, list[float]] = {count: [] for count in logs}
    for step in track(range(13), "look-ups"):  # 13 is prime to 10, so the requests lie at the same file offsets.
        for count, ids in logs.items():
            look_up = partial(find_responses, folder / str(count), ids[len(ids) * (2 * step + 1) // 26])
            seconds[count].append(stats.timed(look_up))
    for count, ids in logs.items():
        print(f"{count * sizes.file_bytes >> 20} MiB, {len(ids)} requests: {stats.millis(seconds[count])} ms")
    ratio = statistics.mean(seconds[10]) / statistics.mean(seconds[1])
    return stats.goal_at_most("look-up time, tenfold log / log", ratio, MAX_LOOKUP_RATIO)


async def measure_disk(folder: Path, sizes: Sizes) -> bool:
    child = await asyncio.create_subprocess_exec(*audit_faults.COMMAND, folder, cwd=ROOT, stdout=subprocess.PIPE)
    output, _ = await child.communicate()
    print(output.decode(), end="")
    return stats.bars({"all disk faults ran and passed:": child.returncode == 0})


class CostMeter:
    """Records a cluster's CPU time and throughput for each request.

    Spans are exported and records are synced after a response ends. The CPU time of the router replica and of
    ``traced_workers`` is therefore counted since the previous response, and that of other processes during the request.
    """

    def __init__(self, cluster: RunningCluster, traced_workers: Sequence[str]) -> None:
        self.cpu_s: list[float] = []
        self.router_cpu_s: list[float] = []
        self.tokens_per_s: list[float] = []
        self._cluster = cluster
        self._router = [cluster.router_replica()]
        self._workers = [cluster.service_processes()[service] for service in traced_workers]
        self._counted_s: tuple[float, float] | None = None

    async def measure_request(self, prompt: str, seed: int) -> None:
        others = [process for process in self._cluster.processes() if process not in self._router + self._workers]
        speculation = Speculation("fixed", 2, "dspark")
        async with AsyncClient(self._cluster.addresses["grpc"]) as client:
            others_before_s = total_cpu_s(others)
            router_before_s, workers_before_s = self._counted_s or self._router_and_workers_s()
            started = time.monotonic()
            await client.generate(
                prompt, temperature=0.8, seed=seed, max_tokens=OUTPUT_TOKENS, ignore_eos=True, speculation=speculation
            )
        self.tokens_per_s.append(OUTPUT_TOKENS / (time.monotonic() - started))
        router_s, workers_s = self._counted_s = self._router_and_workers_s()
        self.router_cpu_s.append(router_s - router_before_s)
        self.cpu_s.append(self.router_cpu_s[-1] + workers_s - workers_before_s + total_cpu_s(others) - others_before_s)

    def _router_and_workers_s(self) -> tuple[float, float]:
        return total_cpu_s(self._router), total_cpu_s(self._workers)

    def __str__(self) -> str:
        router_share = sum(self.router_cpu_s) / sum(self.cpu_s)
        return f"{stats.spread(self.tokens_per_s)} tokens/s, {router_share:.1%} of the CPU time in the router"


def demo_options(*settings: str) -> list[str]:
    return ["--cache=none", *(f"--set={setting}" for setting in (LONG_DRAFT_DEADLINE, *settings))]


async def cpu_overhead(
    baseline: RunningCluster, folder: Path, prompts: Sequence[str], level: str, traced_workers: Sequence[str] = ()
) -> stats.Interval:
    """Return the CPU time of a cluster with audit log, metrics and traces, relative to ``baseline``."""
    services = ("router", *traced_workers)
    label = f"level {level} on {', '.join(services)}"
    with ThreadedCollector() as collector:
        telemetry = f"telemetry={{otlp_endpoint: '{collector.endpoint}', level: {level}}}"
        options = demo_options(f"router.audit.folder={folder}", *(f"{service}.{telemetry}" for service in services))
        with paceline_up(ROOT, options) as cluster:
            enabled = CostMeter(cluster, traced_workers)
            disabled = CostMeter(baseline, traced_workers)
            for seed, prompt in enumerate(track(prompts, label)):
                for meter in stats.alternating(seed, (enabled, disabled)):
                    await meter.measure_request(prompt, seed)
    num_spans = Counter(span.resource[SERVICE_NAME].removeprefix("paceline-") for span in collector.spans)
    if set(num_spans) != set(services):
        raise RuntimeError(f"expected spans from {', '.join(services)}, got {dict(num_spans)}")
    print(f"audit log, metrics and traces at {label} ({num_spans.total()} spans)")
    print(f"  with: {enabled}\n  without: {disabled}")
    return stats.ratio(enabled.cpu_s, disabled.cpu_s)


async def measure_cost(folder: Path, sizes: Sizes) -> bool:
    prompts = mixed(sizes.cost_requests)
    baseline_options = demo_options("router.telemetry.metrics=false")
    with paceline_up(ROOT, baseline_options) as baseline:
        overhead = await cpu_overhead(baseline, folder / "round", prompts, "round")
        met = stats.goal_at_most("CPU time per token, with / without", overhead, MAX_CPU_RATIO)
        met &= check_replays(baseline, folder / "round", len(prompts))
    with paceline_up(ROOT, baseline_options) as baseline:  # The first one has the prompts in its prefix cache.
        overhead = await cpu_overhead(baseline, folder / "step", prompts, "step", WORKERS)
        met &= stats.goal_at_most("CPU time per token at level step, with / without", overhead, MAX_STEP_CPU_RATIO)
    return met


def check_replays(cluster: RunningCluster, folder: Path, num_requests: int) -> bool:
    with Client(cluster.addresses["grpc"]) as client:
        num_identical = sum(
            len(response.tokens()) == OUTPUT_TOKENS and replay(client, response)[0]
            for response in track(read_responses(folder, lambda _: True), "replays")
        )
    bar = f"identical replays on the other cluster: {num_identical} of {num_requests}"
    return stats.bars({bar: num_identical == num_requests})


async def measure_kill(folder: Path, sizes: Sizes) -> bool:
    responses: list[Generation] = []
    with paceline_up(ROOT, [f"--model={FAKE_MODEL}", "--cache=none", f"--set=router.audit.folder={folder}"]) as cluster:
        async with AsyncClient(cluster.addresses["grpc"]) as client:

            async def stream_response(max_tokens: int) -> None:
                async with client.stream("Once", max_tokens=max_tokens) as stream:
                    responses.append(await stream.result())

            for _kill in track(range(sizes.kills), "kills"):
                long_streams = asyncio.gather(*(stream_response(200) for _ in range(16)))
                await stream_response(50)  # When this ends, the long streams are a quarter done.
                cluster.router_replica().kill()
                await long_streams
    recorded = {
        response.request["request_id"]: {token.index: token.id for token in response.tokens()}
        for response in read_responses(folder, lambda _: True)
    }
    is_recorded = [
        recorded[response.started.request_id].get(token.index) == token.id
        for response in responses
        for token in response.tokens
    ]
    num_resumes = sum(response.resumes for response in responses)
    print(f"{num_resumes} resumes, {sum(response.unaudited for response in responses)} marked as unaudited")
    statuses = [file.status for file in verify(folder, folder / "anchors")]
    verifies = statuses == ["lost"] * sizes.kills + ["intact"] and num_resumes > 0
    return stats.bars(
        {
            f"tokens with a record: {sum(is_recorded)} of {len(is_recorded)}": bool(is_recorded) and all(is_recorded),
            f"streams resumed, and only the killed routers' files are reported ({', '.join(statuses)}):": verifies,
        }
    )


@contextmanager
def stub_collector(behaviour: str) -> Iterator[str]:
    """Yield the endpoint of a collector that "works" or has one of the ``COLLECTOR_FAULTS``."""
    if behaviour == "is dead":
        with socket.socket() as reserved:  # A port that is bound but not listening refuses connections.
            reserved.bind(("127.0.0.1", 0))
            yield f"http://127.0.0.1:{reserved.getsockname()[1]}"
        return

    def export(request: bytes, context: grpc.ServicerContext) -> bytes:
        if behaviour == "refuses":
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "no")
        while behaviour == "is slow" and context.is_active():
            time.sleep(0.1)
        return b"\xff garbage" if behaviour == "returns garbage" else b""

    methods: Any = {"Export": grpc.unary_unary_rpc_method_handler(export)}
    handler = grpc.method_handlers_generic_handler("opentelemetry.proto.collector.trace.v1.TraceService", methods)
    server = grpc.server(ThreadPoolExecutor(2), [handler])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        server.stop(None)


async def measure_exporter(folder: Path, sizes: Sizes) -> bool:
    concurrency = 12
    max_tokens = 40
    num_spans = sizes.exporter_batches * concurrency * (max_tokens + 1)  # one per round and one per request
    max_held_spans = QUEUE_SPANS + BATCH_SPANS
    assert num_spans > max_held_spans, "the bar on lost spans cannot fail unless the queue overflows"
    request = Request(text="Once", sampling=SamplingRequest(temperature=0.0, max_tokens=max_tokens))
    async with AsyncExitStack() as stack:
        workers = await stack.enter_async_context(LocalWorkers(ClusterSpec(model=FAKE_MODEL, drafts=0, threads=1)))
        config = RouterConfig(verifiers=workers.verifiers, cluster_token_file=workers.cluster_token_file)
        routers = {}
        for behaviour in ("works", *COLLECTOR_FAULTS):
            endpoint = stack.enter_context(stub_collector(behaviour))
            tracing = setup(Telemetry(otlp_endpoint=endpoint, level="round"), "router", behaviour)
            stack.callback(tracing.shutdown, 0.1)
            routers[behaviour] = await Router.connect(config, spans=OtelRouterSpans(tracing))
            stack.push_async_callback(routers[behaviour].close)
        latency_s: dict[str, list[float]] = {behaviour: [] for behaviour in routers}
        for behaviour, router in track(list(routers.items()) * sizes.exporter_batches, "exporter batches"):
            completions = await asyncio.gather(*(complete(router, request) for _ in range(concurrency)))
            latency_s[behaviour].append(sum(completion.seconds for completion in completions))
        met = True
        for fault in COLLECTOR_FAULTS:
            ratio = stats.ratio(latency_s[fault], latency_s["works"])
            met &= stats.goal_at_most(f"latency if the collector {fault} / works", ratio, MAX_LATENCY_RATIO)
            num_lost = routers[fault].snapshot().oversight.spans_lost
            bar = f"  spans counted as lost at least {num_spans - max_held_spans} of {num_spans}: {num_lost}"
            met &= stats.bars({bar: num_spans - num_lost <= max_held_spans})
    return met


PARTS = {
    "log": measure_log,
    "lookup": measure_lookup,
    "cost": measure_cost,
    "disk": measure_disk,
    "kill": measure_kill,
    "exporter": measure_exporter,
}


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--only", choices=PARTS, action="append", help="run only this part; may be repeated")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as folder:
        sizes = QUICK if arguments.quick else FULL
        met = [asyncio.run(PARTS[name](Path(folder, name), sizes)) for name in track(arguments.only or PARTS, "parts")]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
