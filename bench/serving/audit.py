"""What does provenance cost, and does it hold?

**log**: a million tokens in rounds of 64 sessions, each awaited as a client's is: 100,000 a second in one process. Then
a flipped byte, a deleted record and a cut-off tail must each be named.

**cost**: two clusters of the demo model in turn; traces at level ``round``, metrics and audit take at most 1.03 of the
CPU time per token without them. Then 50 sampled answers are replayed from the log: all identical.

**kill**: a router is killed three times under 16 streams. Every token that a client got has its record.

**exporter**: a collector that is dead, slow, refuses or says garbage, beside one that works: answers take no longer, no
more spans are held than the queue has room for, and the lost ones are counted.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import psutil
from paceline.audit.chain import list_log_files, read_log_lines, verify
from paceline.audit.reading import read_responses
from paceline.audit.writer import AuditWriter
from paceline.cli.provenance.replay import replay
from paceline.config.common import Telemetry
from paceline.config.router import AuditConfig, RouterConfig
from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec
from paceline.router.audit import Auditor
from paceline.router.router import Router
from paceline.telemetry.provider import BATCH_SPANS, QUEUE_SPANS, setup
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline.types.facts import RequestFact, RoundFact
from paceline.types.params import SamplingParams
from paceline.types.requests import Request, SamplingRequest
from paceline_client import AsyncClient, Client, Generation, Speculation

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, base_parser, mixed
from bench.lib.harness import complete
from bench.lib.report import benchmark_run
from bench.serving.rounds import Loop, replica
from bench.serving.start import HERE, cpu, running
from tests.e2e.collector import Collecting

TOKENS, TOKENS_PER_S, COST = 1_000_000, 100_000, 1.03
SLEEPING = "fake:step_ms=20,eos=0"


def findings(folder: Path) -> list[str]:
    return [each for file in verify(folder, folder / "anchors") for each in file.findings]


async def log(folder: Path) -> bool:
    facts: list[RoundFact] = []
    Loop(64, observers=(facts.append,)).run(4)
    assert facts[-1].committed is not None
    committed = replace(facts[-1].committed, confidence=(0.9, 0.8, 0.7, 0.6))
    auditor = Auditor(AuditWriter(AuditConfig(folder=str(folder), on_write_error="block"), {}), dict, blocking=True)
    numbers, tokens = itertools.count(), 0

    async def client() -> None:
        nonlocal tokens
        while tokens < TOKENS:
            fact = RequestFact(session_id=f"s-{next(numbers):024}", prompt=tuple(range(200)), sampling=SamplingParams())
            told = replace(facts[-1], session_id=fact.session_id, committed=committed)
            auditor.session_started(fact, None)
            for _ in range(80):
                auditor.round_ended(told)
                await auditor.wait_recorded(fact.session_id, committed, 60)
                tokens += len(committed.verdict.tokens)
            auditor.request_ended(fact)

    began = time.monotonic()
    await asyncio.gather(*(client() for _ in range(64)))
    await auditor.writer.close()
    speed = tokens / (time.monotonic() - began)
    print(f"{tokens} tokens, {len(committed.verdict.tokens)} a round, in {auditor.writer.done} records")
    return stats.bars({f"{TOKENS_PER_S} tokens/s: {speed:.0f}": speed >= TOKENS_PER_S, **tampered(folder)})


def tampered(folder: Path) -> dict[str, bool]:
    bars, path = {"as written:": not findings(folder)}, list(list_log_files(folder).values())[-1]
    lines = list(read_log_lines(path))
    at = len(lines) // 2
    for name, words, rest in (
        ("a flipped byte", f"record {at + 1} was changed", [lines[at].replace(b"kind", b"kine"), *lines[at + 1 :]]),
        ("a deleted record", f"record {at + 1} is missing", lines[at + 1 :]),
        ("a cut-off tail", f"its tail is cut off: records {at + 1} to {len(lines)} are missing", []),
    ):
        path.write_bytes(b"".join(lines[:at] + rest))
        found = findings(folder)
        bars[f"{name}: {'; '.join(found)}:"] = found == [words]
    return bars


async def cost(folder: Path) -> bool:
    with ExitStack() as stack:
        collector = stack.enter_context(Collecting())
        on = [f"audit.folder={folder}", f"telemetry={{otlp_endpoint: '{collector.endpoint}', level: round}}"]
        clusters = [
            stack.enter_context(
                running(HERE, ["--cache=none", f"--set={LONG_DRAFT_DEADLINE}", *(f"--set=router.{s}" for s in each)])
            )
            for each in (on, ["telemetry.metrics=false"])
        ]
        seen: list[list[tuple[float, float, float]]] = [[], []]
        for seed, prompt in enumerate(mixed(50)):
            for which in (seed % 2, 1 - seed % 2):
                seen[which].append(await spent(*clusters[which], prompt, seed))
        (cpu_on, router_on, speed_on), (cpu_off, router_off, speed_off) = (zip(*each, strict=True) for each in seen)
        print(f"tokens/s: {stats.spread(speed_on)} with all of it, {stats.spread(speed_off)} without")
        print(f"the router's share of CPU: {sum(router_on) / sum(cpu_on):.1%} and {sum(router_off) / sum(cpu_off):.1%}")
        met = stats.at_most("CPU time per token, with / without", stats.ratio(cpu_on, cpu_off), COST)
        with Client(clusters[1][1]["grpc"]) as client:
            same = [replay(client, each)[0] for each in read_responses(folder, lambda _: True)]
    return (
        stats.bars({f"replayed on the other cluster, identical: {sum(same)} of {len(same)}": sum(same) == 50}) and met
    )


async def spent(up: psutil.Process, addresses: dict[str, str], prompt: str, seed: int) -> tuple[float, float, float]:
    """On one answer: CPU seconds of all processes, and of the router; tokens a second. The router's are counted since
    the last answer, for spans are sent and records synced afterwards."""
    router = replica(addresses["grpc"])
    others = [each for each in (up, *up.children(recursive=True)) if each != router]
    async with AsyncClient(addresses["grpc"]) as client:
        before, since, began = sum(map(cpu, others)), _COUNTED.get(router, cpu(router)), time.monotonic()
        await client.generate(
            prompt,
            temperature=0.8,
            seed=seed,
            max_tokens=48,
            ignore_eos=True,
            speculation=Speculation("fixed", 2, "dspark"),
        )
    speed, _COUNTED[router] = 48 / (time.monotonic() - began), cpu(router)
    return sum(map(cpu, others)) - before + _COUNTED[router] - since, _COUNTED[router] - since, speed


_COUNTED: dict[psutil.Process, float] = {}


async def kill(folder: Path) -> bool:
    got: list[Generation] = []
    with running(HERE, [f"--model={SLEEPING}", "--cache=none", f"--set=router.audit.folder={folder}"]) as (
        _,
        addresses,
    ):
        async with AsyncClient(addresses["grpc"]) as client:

            async def ask(tokens: int) -> None:
                async with client.stream("Once", max_tokens=tokens) as stream:
                    got.append(await stream.result())

            for _turn in range(3):
                asking = asyncio.gather(*(ask(200) for _ in range(16)))
                await ask(50)
                replica(addresses["grpc"]).kill()
                await asking
    recorded = {
        each.request["request_id"]: {t.index: t.id for t in each.tokens()} for each in read_responses(folder, bool)
    }
    tokens = [recorded[each.started.request_id].get(t.index) == t.id for each in got for t in each.tokens]
    resumes, marked = sum(each.resumes for each in got), sum(each.unaudited for each in got)
    complete = bool(tokens) and all(tokens)
    return stats.bars({
        f"tokens with their record: {sum(tokens)} of {len(tokens)}; {resumes} resumes, {marked} marked": complete,
        f"{len(list_log_files(folder))} files as written:": not findings(folder) and resumes > 0,
    })  # fmt: skip


def collector_that(does: str, stack: AsyncExitStack) -> str:
    """Its endpoint."""

    def export(request: bytes, context: grpc.ServicerContext) -> bytes:
        if does == "refuses":
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "no")
        while does == "is slow" and context.is_active():
            time.sleep(0.1)
        return b"\xff garbage" if does == "says garbage" else b""

    methods: Any = {"Export": grpc.unary_unary_rpc_method_handler(export)}
    handler = grpc.method_handlers_generic_handler("opentelemetry.proto.collector.trace.v1.TraceService", methods)
    server = grpc.server(ThreadPoolExecutor(2), [handler])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    stack.callback(server.stop, None)
    return f"http://127.0.0.1:{1 if does == 'is dead' else port}"


async def exporter(folder: Path) -> bool:
    turns, streams, tokens, met = 8, 12, 40, True
    asked = Request(text="Once", sampling=SamplingRequest(temperature=0.0, max_tokens=tokens))
    async with AsyncExitStack() as stack:
        workers = await stack.enter_async_context(LocalWorkers(ClusterSpec(model=SLEEPING, drafts=0, threads=1)))
        config, routers = RouterConfig(verifiers=workers.verifiers, cluster_token_file=workers.cluster_token_file), {}
        for does in ("works", "is dead", "is slow", "refuses", "says garbage"):
            tracing = setup(Telemetry(otlp_endpoint=collector_that(does, stack), level="round"), "router", does)
            stack.callback(tracing.shutdown, 0.1)
            routers[does] = await Router.connect(config, spans=OtelRouterSpans(tracing))
            stack.push_async_callback(routers[does].close)
        seconds: dict[str, list[float]] = {does: [] for does in routers}
        for does, router in list(routers.items()) * turns:
            got = await asyncio.gather(*(complete(router, asked) for _ in range(streams)))
            seconds[does].append(sum(each.seconds for each in got))
        for does, router in list(routers.items())[1:]:
            made, lost = turns * streams * (tokens + 1), router.snapshot().oversight.spans_lost
            met &= stats.at_most(f"latency where it {does} / works", stats.ratio(seconds[does], seconds["works"]), 1.02)
            met &= stats.bars({f"  of {made} spans {lost} counted as lost:": made - lost <= QUEUE_SPANS + BATCH_SPANS})
    return met


def main() -> int:
    options, parts = base_parser(__doc__), {"log": log, "cost": cost, "kill": kill, "exporter": exporter}
    options.add_argument("--only", choices=parts, action="append", help="some parts; may be repeated")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as folder:
        met = [asyncio.run(parts[name](Path(folder, name))) for name in arguments.only or parts]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
