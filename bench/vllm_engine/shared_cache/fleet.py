"""Agents' turns on two saturated GPUs, whose KV caches hold a fifth of the conversations. A token has 32 KiB.

The device, the prompts and the answers are those of `vllm_agents`. Each conversation has one agent, who replays the
last five turns that fit a GPU without pausing. The first is not timed, and neither is the last fifth of the others,
when queues are empty. Each GPU's host memory holds its half of the conversations and a fifth more; Paceline also has
Redis. Two `vllm serve` get half of the conversations each, and their best draft length.

For a loss, one GPU goes once a quarter of the turns have ended. The device counts prefilled tokens, and all those that
the conversation's earlier turns had are computed again. A lost `vllm serve` still finishes the requests that it has.
"""

import asyncio
import json
import os
import signal
import time
from argparse import Namespace
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import pairwise, zip_longest
from pathlib import Path
from statistics import median
from typing import NamedTuple
from uuid import uuid4

import aiohttp
import psutil
from paceline.engine.kv_cache.prefix import hash_pages
from paceline.local.child import ChildState
from paceline.local.cluster import LocalCluster
from tokenizers import Tokenizer

from bench.lib import stats, transcripts
from bench.vllm_engine import servers
from bench.vllm_engine.agents import serving, workloads
from bench.vllm_engine.agents.device import FIRST_ANSWER, Controls, Drafts
from bench.vllm_engine.agents.workloads import Turn, Workload
from bench.vllm_engine.pace import PAGE
from bench.vllm_engine.shared_cache.clusters import cluster_of, kv_shape, own_redis, together
from bench.vllm_engine.timed_device import Panel

KV_KIB = 32
KV_TOKENS = 16384  # of each GPU
MAX_PROMPT_TOKENS = KV_TOKENS - FIRST_ANSWER - 1024  # a request's max_tokens must fit too
NUM_TURNS = 5
TIMED_SHARE = 0.8
RIVALS = {"plain": ("vllm serve", 2.0), "offloading": ("vllm serve with offloading", 1.0)}  # with the least speed-up
LOSSES = {"drain": (signal.SIGTERM, 0.1), "kill": (signal.SIGKILL, 0.25)}  # with the most to compute again


class Outcome(NamedTuple):
    turns_per_s: float
    computed_again: int  # tokens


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
            started_s, before = time.perf_counter(), sum(sum(panel.prefills) for panel in panels)
            async with asyncio.TaskGroup() as group:
                for number, turns in enumerate(workload.agents):
                    group.create_task(run_agent(number, turns[part]))
    num_computed = sum(sum(panel.prefills) for panel in panels) - before
    usage = {index: servers.stream_events(body)[-1]["usage"] for index, body in streams.items()}
    for earlier, turn in (pair for turns in workload.agents for pair in pairwise(turns)):
        if (written := usage[turn.index]["completion_tokens"]) not in {len(turn.answer), len(turn.answer) - 1}:
            raise RuntimeError(f"{urls[0]} wrote {written} of {len(turn.answer)} tokens")
        num_computed -= usage[turn.index]["prompt_tokens"] - (usage[earlier.index]["total_tokens"] - 1) // PAGE * PAGE
    num_timed = round(TIMED_SHARE * (len(ends_s) - num_agents))
    return Outcome(num_timed / (ends_s[num_agents + num_timed - 1] - started_s), num_computed)


async def _hold_replacement(cluster: LocalCluster, lost_pid: int) -> None:
    """Keep a new verifier from loading on these cores, until cancelled. A lost `vllm serve` is not replaced either."""
    with ExitStack() as stack:
        while (pid := cluster.processes["verifier-0"].pid) in {lost_pid, None}:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        replacement = psutil.Process(pid)
        replacement.suspend()
        stack.callback(replacement.resume)
        await asyncio.Event().wait()


class Fleet:
    def __init__(self, arguments: Namespace, folder: Path) -> None:
        self._arguments = arguments
        self._model = folder / "model"
        tokenizer = serving.save_models(self._model, **kv_shape(KV_KIB))
        num_tokens = arguments.overflow * 2 * KV_TOKENS
        self._host_bytes = round(0.6 * num_tokens) * KV_KIB << 10
        self._workload = choose_conversations(arguments.transcripts, tokenizer, num_tokens)
        workloads.add_answers(self._workload, 0, with_suffix=False)
        turns = self._workload.turns
        prompt, answer = (
            sum(map(len, texts)) // len(turns) for texts in zip(*((t.context, t.answer) for t in turns), strict=True)
        )
        print(f"fleet: {len(self._workload.agents)} conversations of {num_tokens} tokens; each GPU holds {KV_TOKENS}")
        print(f"fleet: a turn has on average {prompt} tokens in its prompt, and {answer} in its answer", flush=True)
        self._batch_size = max(1, round(KV_TOKENS / prompt - 0.5))
        self.rates: dict[str, float] = {}
        self.computed_again: dict[str, int] = {}

    async def run_paceline(self) -> None:
        panel, args = self._device("fleet", 0)
        settings = (*own_redis(round(2.4 * self._host_bytes)), f"verifier.cache.memory_bytes={self._host_bytes}")
        async with cluster_of(self._arguments, "fleet", self._model, args, settings, verifiers=2) as cluster:
            run = partial(replay, self._workload, [cluster.http_url], [panel])
            await self._time("Paceline", run)
            for num_losses, loss in enumerate(self._arguments.losses):
                async with asyncio.timeout(servers.TIMEOUT_S):
                    while True:
                        verifier = cluster.processes["verifier-0"]
                        if verifier.restarts >= num_losses and verifier.state is ChildState.READY:
                            break
                        await asyncio.sleep(servers.POLL_S)
                assert verifier.pid is not None
                await asyncio.sleep(3.0)  # for the router to find it
                holding = asyncio.create_task(_hold_replacement(cluster, verifier.pid))
                await self._lose(f"Paceline, {loss}", run, partial(os.kill, verifier.pid, LOSSES[loss][0]))
                holding.cancel()

    async def run_vllm(self, rival: str) -> None:
        name, _ = RIVALS[rival]
        turns = self._workload.turns
        batch = Workload(
            [turns[start :: self._batch_size] for start in range(self._batch_size)], {}, self._workload.answers
        )
        num_drafts = workloads.best_length(batch, Drafts.UNIFORM_HEAD).num_drafts
        panels, all_args = zip(*(self._device(f"{rival}-{index}", num_drafts) for index in range(2)), strict=True)
        extra = (*serving.RIVAL_ARGS, *(self._offloading_args() if rival == "offloading" else ()))
        starts = (
            servers.vllm_serve(self._model, (*self._arguments.vllm_arg, *args, *extra), panel.path.with_suffix(".log"))
            for panel, args in zip(panels, all_args, strict=True)
        )
        async with together(*starts) as urls:
            await self._time(name, run := partial(replay, self._workload, urls, panels))
            if rival == "offloading" and self._arguments.losses:
                await self._lose(name, run, lambda: None)

    def _device(self, name: str, num_drafts: int) -> tuple[Panel, tuple[str, ...]]:
        panel = Panel(self._arguments.logs / f"{name}.panel")
        Controls(panel.path).set(Drafts.UNIFORM_HEAD, num_drafts)
        return panel, serving.engine_args(self._model, panel, self._workload.answers, KV_TOKENS)

    def _offloading_args(self) -> tuple[str, ...]:
        module = "bench.vllm_engine.timed_offloading"
        options: dict[str, object] = {"spec_module_path": module, "spec_name": "TimedOffloadingSpec"}
        options |= {"cpu_bytes_to_use": self._host_bytes, "offload_prompt_only": False}
        config = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": options}
        return (
            f"--kv-transfer-config={json.dumps(config)}",
            f"--distributed-executor-backend={module}.OffloadingExecutor",
        )

    async def _time(self, name: str, run: Callable[..., Awaitable[Outcome]]) -> None:
        rates, again = zip(*[await run() for _ in range(self._arguments.repeats)], strict=True)
        self.rates[name] = median(rates)
        print(f"fleet, {name}: turns/s {stats.spread(rates)}; {median(again):.0f} tokens computed again", flush=True)

    async def _lose(self, name: str, run: Callable[..., Awaitable[Outcome]], lose: Callable[[], object]) -> None:
        self.computed_again[name] = (await run(lose)).computed_again
        print(f"loss, {name}: {self.computed_again[name]} tokens computed again", flush=True)


async def measure(arguments: Namespace, folder: Path) -> bool:
    fleet = Fleet(arguments, folder)
    await fleet.run_paceline()
    met = True
    for rival in arguments.rivals:
        await fleet.run_vllm(rival)
        name, bar = RIVALS[rival]
        met &= stats.goal_at_least(
            f"fleet, turns per second against {name},", fleet.rates["Paceline"] / fleet.rates[name], bar
        )
        for loss in arguments.losses if name in fleet.computed_again else ():
            share = fleet.computed_again[f"Paceline, {loss}"] / max(1, fleet.computed_again[name])
            met &= stats.goal_at_most(f"loss, {loss}, tokens computed again against {name},", share, LOSSES[loss][1])
    return met
