"""One case: a cluster that runs throughout, and one peer process at a time, since they would not all fit in memory."""

import asyncio
import statistics
import time
from argparse import Namespace
from dataclasses import dataclass
from pathlib import Path

import psutil
from paceline.common.runtime.machine.resources import available_cpus
from paceline.common.types.workers import AUTO
from paceline.engine.loader import names
from paceline.local.cluster import ClusterSpec, LocalCluster

from bench.lib import stats
from bench.lib.arguments import PROMPTS
from bench.lib.checkout import RunningCluster
from bench.lib.failures import continuing
from bench.lib.idle_memory import MAX_BEYOND_WEIGHTS_MB, idle_memory
from bench.lib.progress import log_elapsed
from bench.lib.resources import total_cpu_s
from bench.native_peers import comparison
from bench.native_peers.llama_cpp import settings as llama_cpp
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.native_peers.ours import ANSWER_TOKENS, Ours, Reading, prefill_rate
from bench.native_peers.peer import Job, Peer, Setting
from bench.native_peers.screening import screen
from bench.speculation.pair import workload
from bench.speculation.pair.pairs import check_identical
from bench.speculation.pair.testbed import start_cluster

LLAMA_CPP = "llama.cpp"
PLAIN_BAR = 1.05
PREFILL_BAR = 1.5
LONG_PREFILL_BAR = 0.65
LONG_GAIN_BAR = 0.8
_SCREENING_PROMPTS = 2
_IDLE_S = 3.0
_START_TIMEOUT_S = 1200.0  # a first start packs the weights and computes reference logits


@dataclass(frozen=True, slots=True)
class Case:
    bits: int
    reads_documents: bool = True
    model: str | None = None  # instead of --model
    length_factor: int = 1  # of --max-tokens


CASES = {
    "8bit": Case(8),
    "4bit": Case(4),
    "demo": Case(16, reads_documents=False, model=names.DEMO, length_factor=4),
    "16bit": Case(16),
}


class CaseRun:
    def __init__(self, case: Case, arguments: Namespace) -> None:
        self._case = case
        self._arguments = arguments
        self._model = case.model or arguments.model
        self._is_plain_only = not case.reads_documents
        self._max_tokens = arguments.max_tokens * case.length_factor
        self._failures: list[str] = []
        self._met: list[bool] = []
        self._ratios: dict[str, comparison.Ratio] = {}  # of plain decoding, by peer and setting
        self._readings: list[Reading] = []  # of the short and the long document

    async def run(self) -> bool:
        started = time.monotonic()
        with continuing("Paceline", self._failures):
            peers = await asyncio.to_thread(self._prepare_peers)
            spec = await asyncio.to_thread(self._cluster_spec)
            log_elapsed("starting Paceline")
            async with start_cluster(spec) as (cluster, client):
                if not self._arguments.prepare:
                    await self._measure(cluster, Ours(client, self._arguments), peers)
        complete = stats.bars({f"failed measurements: {'; '.join(self._failures) or 'none'}": not self._failures})
        print(f"the case took {(time.monotonic() - started) / 60:.0f} minutes")
        return complete and all(self._met)

    def _prepare_peers(self) -> dict[str, Peer]:
        arguments, bits = self._arguments, self._case.bits
        context_tokens = arguments.long_tokens + max(ANSWER_TOKENS, self._max_tokens)
        job = Job(self._model, bits, len(available_cpus()), context_tokens)
        peers = {}
        with continuing(LLAMA_CPP, self._failures):
            peers[LLAMA_CPP] = llama_cpp.prepare(job)
        return peers

    def _cluster_spec(self) -> ClusterSpec:
        bits = self._case.bits
        return ClusterSpec(
            model=self._model if bits == 16 else converted(self._model, llama_cpp.GGUF_TYPES[bits]),
            draft_model=AUTO if self._is_plain_only else self._arguments.draft_model,
            threads=len(available_cpus()),
            settings=tuple(self._arguments.set),
            start_timeout_s=_START_TIMEOUT_S,
        )

    async def _measure(self, cluster: LocalCluster, ours: Ours, peers: dict[str, Peer]) -> None:
        weights = "bfloat16" if self._case.bits == 16 else llama_cpp.GGUF_TYPES[self._case.bits]
        drafts = "".join(f" + {Path(model).name}" for model in cluster.models[1:])
        print(f"{Path(self._model).name} in {weights}{drafts}; {cluster.cpu_allocation}")
        await ours.warm_up(self._max_tokens)
        with continuing("the idle cluster", self._failures):
            await self._measure_idle(cluster)
        if not self._is_plain_only:
            with continuing("Paceline's documents", self._failures):
                for num_tokens in (self._arguments.short_tokens, self._arguments.long_tokens):
                    self._readings.append(await ours.read(self._model, num_tokens))
        for name, peer in peers.items():
            print(f"\n{name}: {peer.description}")
            with continuing(name, self._failures):
                await self._compare(ours, name, peer)
        print()
        self._judge(ours)

    async def _measure_idle(self, cluster: LocalCluster) -> None:
        processes = psutil.Process().children(recursive=True)
        before_s = total_cpu_s(processes)
        await asyncio.sleep(_IDLE_S)
        share = (total_cpu_s(processes) - before_s) / _IDLE_S
        print(f"the idle cluster, which stays up while peers are timed, uses {share:.0%} of one CPU")
        memory = idle_memory(RunningCluster(psutil.Process(), {}), cluster.models[0])
        print(f"idle verifier: {memory.verifier:.0f} MB, with {memory.weights:.0f} MB of weights")
        self._met.append(
            stats.at_most("idle verifier's MB beyond its weights", memory.beyond_weights, MAX_BEYOND_WEIGHTS_MB)
        )

    async def _compare(self, ours: Ours, name: str, peer: Peer) -> None:
        others = [await ours.token_ids(item) for item in workload.load(PROMPTS, 1, thinking=False)[:_SCREENING_PROMPTS]]
        held_out = workload.load(self._arguments.prompts, self._arguments.per_kind, thinking=False)
        prompts = {prompt: await ours.token_ids(prompt) for prompt in held_out}
        chosen = await screen(peer, others, self._max_tokens // 2 + 1, self._failures)
        label = f"{name}, {chosen.plain.name}"
        with continuing(label, self._failures):
            self._ratios[label] = await comparison.compare_decoding(ours, chosen.plain, prompts, self._max_tokens)
        if self._readings:
            await self._compare_prefill(ours, name, chosen.prefill)

    async def _compare_prefill(self, ours: Ours, name: str, setting: Setting) -> None:
        arguments = self._arguments
        short, *longer = self._readings
        print(f"  prefill, {setting.name}")
        async with setting.start() as engine:
            ratio = await comparison.compare_short_prefill(ours, engine, short, arguments.repeats)
            self._met.append(stats.goal_at_least(f"short prefill rate as a multiple of {name}'s", ratio, PREFILL_BAR))
            for reading in longer:
                ratio, is_bound = await comparison.compare_long_prefill(engine, reading, arguments.stop_after)
                label = f"long prefill rate as a multiple of {name}'s{' (a lower bound)' if is_bound else ''}"
                self._met.append(stats.goal_at_least(label, ratio, PREFILL_BAR))

    def _judge(self, ours: Ours) -> None:
        if self._ratios:
            fastest, ratio = min(self._ratios.items(), key=lambda item: float(item[1]))
            label = f"plain decoding rate as a multiple of the fastest peer's ({fastest})"
            self._met.append(stats.goal_at_least(label, ratio, PLAIN_BAR))
        if len(self._readings) == 2:
            short, long = self._readings
            short_rate = statistics.median([prefill_rate(short.first), *ours.short_prefill_rates])
            rate = prefill_rate(long.first) / short_rate
            gain = comparison.paired_ratio(
                [pair.speedup for pair in long.pairs], [pair.speedup for pair in short.pairs]
            )
            self._met += [
                stats.goal_at_least("our long prefill rate divided by our short one", rate, LONG_PREFILL_BAR),
                stats.goal_at_least(
                    "gain after the long document divided by that after the short", gain, LONG_GAIN_BAR
                ),
            ]
        if not self._is_plain_only:
            self._met.append(check_identical(ours.compared))
