"""Agents' turns on two saturated GPUs, whose KV caches hold a fifth of the conversations. A token has 32 KiB.

The device, the prompts and the answers are those of `vllm_agents`. Each conversation has one agent, who replays the
last five turns that fit a GPU without pausing. The first is not timed, and neither is the last fifth of the others,
when queues are empty. Each GPU's host memory holds its half of the conversations and a fifth more, which leaves this
machine no memory for Redis. Two `vllm serve` get half of the conversations each, their best draft length and their
Rust frontend.
"""

import asyncio
import json
import time
from argparse import Namespace
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import pairwise, zip_longest
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple
from uuid import uuid4

import aiohttp
import psutil
from paceline.engine.kv_cache.prefix import hash_pages
from paceline.local.cluster import LocalCluster
from tokenizers import Tokenizer

from bench.lib import stats, transcripts
from bench.vllm_engine import servers
from bench.vllm_engine.agents import serving, workloads
from bench.vllm_engine.agents.device import FIRST_ANSWER, Controls, Drafts
from bench.vllm_engine.agents.workloads import Turn, Workload
from bench.vllm_engine.pace import PAGE
from bench.vllm_engine.shared_cache.clusters import cluster_of, kv_shape, together
from bench.vllm_engine.timed_device import Panel

KV_KIB = 32
KV_TOKENS = 32768  # of each GPU
MAX_PROMPT_TOKENS = 15360 - FIRST_ANSWER  # so that a request with its max_tokens fits the GPUs of `losses` too
NUM_TURNS = 5
TIMED_SHARE = 0.8
PLAIN, OFFLOADING = "vllm serve", "vllm serve with offloading"
MIN_SPEEDUPS = {PLAIN: 2.0, OFFLOADING: 1.0}


class Outcome(NamedTuple):
    turns_per_s: float
    computed_again: int  # prefilled tokens that the conversation's earlier turns had
    device_s: float  # of each turn after the first
    cpu_s: float  # likewise, in all processes


Replay = Callable[..., Awaitable[Outcome]]


def choose_conversations(folder: Path, tokenizer: Tokenizer, num_tokens: int) -> Workload:
    """Take from the files in turn, until their distinct pages have so many tokens."""
    sets = [workloads.Transcripts(found, tokenizer).conversations() for found in transcripts.read_sets(folder).values()]
    agents: list[list[Turn]] = []
    pages: set[bytes] = set()
    for conversation in (one for row in zip_longest(*sets) for one in row if one):
        turns = [turn for turn in conversation if len(turn.context) <= MAX_PROMPT_TOKENS][-NUM_TURNS:]
        if len(turns) == NUM_TURNS and all(1 < len(turn.answer) < FIRST_ANSWER for turn in turns):
            agents.append(turns)
            pages.update(hash_pages(b"", turns[-1].context, page=PAGE))
        if PAGE * len(pages) >= num_tokens:
            return Workload(sorted(agents, key=lambda turns: len(turns[-1].context)))
    raise SystemExit(f"{folder}: expected conversations of {num_tokens} tokens, with {NUM_TURNS} turns each")


async def replay(
    workload: Workload, urls: Sequence[str], panels: Sequence[Panel], lose: Callable[[], object] | None = None
) -> Outcome:
    """After ``lose`` is called, only the last URL gets requests."""
    salt = uuid4().hex
    bodies = {turn.index: serving.chat_body(turn, salt, workload) for turn in workload.turns}
    streams: dict[int, bytes] = {}
    ends_s: list[float] = []
    num_agents = len(workload.agents)

    async def run_agent(number: int, turns: Sequence[Turn]) -> None:
        for turn in turns:
            is_lost = lose is not None and len(ends_s) >= 2 * num_agents
            http = clients[-1 if is_lost else (number + 1) // 2 % len(clients)]  # 0 1 1 0 evens out their lengths
            *_, streams[turn.index] = await serving.stream(http, bodies[turn.index])
            ends_s.append(time.perf_counter())
            if lose is not None and len(ends_s) == 2 * num_agents:
                lose()

    timeout = aiohttp.ClientTimeout(servers.TIMEOUT_S)
    async with together(*(aiohttp.ClientSession(url, timeout=timeout) for url in urls)) as clients:
        for part in (slice(1), slice(1, None)):
            started_s, before = time.perf_counter(), _totals(panels)
            async with asyncio.TaskGroup() as group:
                for number, turns in enumerate(workload.agents):
                    group.create_task(run_agent(number, turns[part]))
    num_computed, device_s, cpu_s = (now - then for now, then in zip(_totals(panels), before, strict=True))
    usage = {index: servers.stream_events(body)[-1]["usage"] for index, body in streams.items()}
    for earlier, turn in (pair for turns in workload.agents for pair in pairwise(turns)):
        if (written := usage[turn.index]["completion_tokens"]) not in {len(turn.answer), len(turn.answer) - 1}:
            raise RuntimeError(f"{urls[0]} wrote {written} of {len(turn.answer)} tokens")
        num_computed -= usage[turn.index]["prompt_tokens"] - (usage[earlier.index]["total_tokens"] - 1) // PAGE * PAGE
    num_turns = len(ends_s) - num_agents
    num_timed = round(TIMED_SHARE * num_turns)
    turns_per_s = num_timed / (ends_s[num_agents + num_timed - 1] - started_s)
    return Outcome(turns_per_s, round(num_computed), device_s / num_turns, cpu_s / num_turns)


def _totals(panels: Sequence[Panel]) -> tuple[float, float, float]:
    """Return the prefilled tokens, and the seconds of the devices and of the machine's cores."""
    cpu = psutil.cpu_times()
    device_s = sum(panel.usage.device_s for panel in panels)
    return sum(sum(panel.prefills) for panel in panels), device_s, cpu.user + cpu.nice + cpu.system + cpu.softirq


class Fleet:
    def __init__(self, arguments: Namespace, folder: Path, kv_tokens: int) -> None:
        self._arguments = arguments
        self._name = folder.name
        self._model = folder / "model"
        self._kv_tokens = kv_tokens
        tokenizer = serving.save_models(self._model, **kv_shape(KV_KIB))
        num_tokens = arguments.overflow * 2 * kv_tokens
        self.host_bytes = round(0.6 * num_tokens) * KV_KIB << 10
        self._workload = choose_conversations(arguments.transcripts, tokenizer, num_tokens)
        workloads.add_answers(self._workload, 0, with_suffix=False)
        turns = self._workload.turns
        prompt, answer = round(mean(len(turn.context) for turn in turns)), round(mean(len(t.answer) for t in turns))
        print(f"{self._name}: {len(turns) // NUM_TURNS} conversations of {num_tokens} tokens; a GPU holds {kv_tokens}")
        print(f"{self._name}: a turn has on average {prompt} tokens in its prompt, and {answer} in its answer")
        self._batch_size = max(1, kv_tokens // prompt)

    @asynccontextmanager
    async def paceline(self, *settings: str) -> AsyncIterator[tuple[LocalCluster, Replay]]:
        panel, args = self._device("Paceline", 0)
        settings += (f"verifier.cache.memory_bytes={self.host_bytes}",)
        async with cluster_of(self._arguments, self._name, self._model, args, settings, verifiers=2) as cluster:
            yield cluster, partial(replay, self._workload, [cluster.http_url], [panel])

    @asynccontextmanager
    async def vllm(self, rival: str) -> AsyncIterator[Replay]:
        batch = [self._workload.turns[start :: self._batch_size] for start in range(self._batch_size)]
        num_drafts = workloads.best_length(Workload(batch, {}, self._workload.answers), Drafts.UNIFORM_HEAD).num_drafts
        panels, all_args = zip(*(self._device(f"{rival} {index}", num_drafts) for index in range(2)), strict=True)
        extra = (*serving.RIVAL_ARGS, *(self._offloading_args() if rival == OFFLOADING else ()))
        serve = partial(servers.vllm_serve, self._model)
        starts = (
            serve((*self._arguments.vllm_arg, *args, *extra), panel.path.with_suffix(".log"))
            for panel, args in zip(panels, all_args, strict=True)
        )
        async with together(*starts) as urls:
            yield partial(replay, self._workload, urls, panels)

    async def turns_per_s(self, server: str, run: Replay) -> float:
        rates, again, device_s, cpu_s = zip(*[await run() for _ in range(self._arguments.repeats)], strict=True)
        print(f"{self._name}, {server}: turns/s {stats.spread(rates)}; {median(again):.0f} tokens computed again")
        print(f"{self._name}, {server}, a turn: GPU ms {stats.millis(device_s)}; CPU ms {stats.millis(cpu_s)}")
        return float(median(rates))

    def _device(self, name: str, num_drafts: int) -> tuple[Panel, tuple[str, ...]]:
        panel = Panel(self._arguments.logs / f"{self._name}, {name}.panel")
        Controls(panel.path).set(Drafts.UNIFORM_HEAD, num_drafts)
        return panel, serving.engine_args(self._model, panel, self._workload.answers, self._kv_tokens)

    def _offloading_args(self) -> tuple[str, ...]:
        module = "bench.vllm_engine.timed_offloading"
        options: dict[str, object] = {"spec_module_path": module, "spec_name": "TimedOffloadingSpec"}
        options |= {"cpu_bytes_to_use": self.host_bytes, "offload_prompt_only": False}
        config = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": options}
        return (
            f"--kv-transfer-config={json.dumps(config)}",
            f"--distributed-executor-backend={module}.OffloadingExecutor",
        )


async def measure(arguments: Namespace, folder: Path) -> bool:
    fleet = Fleet(arguments, folder, KV_TOKENS)
    async with fleet.paceline() as (_, run):
        ours = await fleet.turns_per_s("Paceline", run)
    met = True
    for rival, bar in MIN_SPEEDUPS.items():
        async with fleet.vllm(rival) as run:
            theirs = await fleet.turns_per_s(rival, run)
        met &= stats.goal_at_least(f"fleet, turns per second against {rival},", ours / theirs, bar)
    return met
