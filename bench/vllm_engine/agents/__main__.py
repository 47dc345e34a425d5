"""Agents' traffic on a simulated H100: Paceline with its defaults against `vllm serve` at its best.

Both are real servers with an EAGLE-3 head, whose model runner is replaced by the timed steps of ``device``. A step's
time grows with its rows, its padding and its contexts, and is longer outside the full CUDA graphs. The model writes
the transcripts' answers. The head is right on 95 % of the tokens that an n-gram lookup would get right, and on as many
others as make 80 %.

vLLM gets its Rust frontend and the draft length that is best for each case. It also runs with suffix decoding in place
of its head, where that is estimated to come close. The device cannot model its adaptive verification, which needs a
head's confidences. One client streams the same chat completions from each server in turn, and medians count. An
agent's first prompt is cached beforehand, and every history starts empty. Decoding is timed from a turn's first text
to its end, and a whole turn from its request.

Bars, for geometric means of the speed of whole turns against the faster vLLM: 1.15 with one agent, 1.05 with 16 and 1
with 64; 0.97 with nothing to copy; and 1 with a JSON schema, against the same head.
"""

import asyncio
import sys
import tempfile
from argparse import Namespace
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import geometric_mean, median
from typing import NamedTuple
from uuid import uuid4

import aiohttp
from paceline.local.cluster import ClusterSpec, LocalCluster
from tokenizers import Tokenizer

from bench.lib import stats, transcripts
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from bench.vllm_engine import servers
from bench.vllm_engine.agents import device, serving, workloads
from bench.vllm_engine.agents.device import Controls, Drafts
from bench.vllm_engine.agents.workloads import Turn, Workload
from bench.vllm_engine.timed_device import Panel

PARTS = ("transcripts", "random", "schema")
MAX_FEW_AGENTS = 16
MIN_SPEEDUPS = {1: 1.15, 16: 1.05}  # on the transcripts, by the number of agents
MIN_SUFFIX_ESTIMATE = 0.8  # of the head's speed, for suffix decoding to be timed
PACELINE, HEAD, SUFFIX = "Paceline", "vllm serve", "vllm serve with suffix decoding"


class Server(NamedTuple):
    url: str
    panel: Panel
    controls: Controls


class Case(NamedTuple):
    part: str
    num_agents: int
    workloads: Mapping[str, Workload]  # by set

    @property
    def bar(self) -> float:
        return {"transcripts": MIN_SPEEDUPS.get(self.num_agents, 1.0), "random": 0.97, "schema": 1.0}[self.part]


class Timing(NamedTuple):
    """Speeds are those of one agent, in tokens per second."""

    decoding: float
    whole_turns: float
    step_ms: float  # on the device

    def __str__(self) -> str:
        return f"{self.decoding:.0f} tokens/s, {self.whole_turns:.0f} in whole turns, steps of {self.step_ms:.1f} ms"


async def replay(server: Server, workload: Workload, drafts: Drafts, num_drafts: int = 0) -> tuple[Timing, str]:
    """Also return all the text."""
    salt = uuid4().hex
    bodies = {turn.index: serving.chat_body(turn, salt, workload) for turn in workload.turns}
    streams: dict[int, tuple[float, float, bytes]] = {}

    async def run_agent(turns: Sequence[Turn]) -> None:
        for turn in turns:
            streams[turn.index] = await serving.stream(http, bodies[turn.index])

    connector, timeout = aiohttp.TCPConnector(limit=0), aiohttp.ClientTimeout(servers.TIMEOUT_S)
    async with aiohttp.ClientSession(server.url, connector=connector, timeout=timeout) as http:
        server.controls.set(drafts, num_drafts, is_instant=True)
        await asyncio.gather(
            *(
                serving.stream(http, serving.chat_body(turns[0], salt, workload, max_tokens=1))
                for turns in workload.agents
            )
        )
        server.controls.set(drafts, num_drafts)
        before = server.panel.usage
        await asyncio.gather(*map(run_agent, workload.agents))
        usage = server.panel.usage.since(before)
    texts = []
    for turn in workload.turns:
        events = servers.stream_events(streams[turn.index][2])
        if (written := events[-1]["usage"]["completion_tokens"]) not in {len(turn.answer), len(turn.answer) - 1}:
            raise RuntimeError(f"{server.url} wrote {written} of {len(turn.answer)} tokens: {events[-2]}")
        texts.append("".join(choice["delta"].get("content") or "" for event in events for choice in event["choices"]))
    num_tokens = sum(len(turn.answer) for turn in workload.turns)
    decoding_s = sum(seconds for seconds, _, _ in streams.values())
    whole_s = sum(seconds for _, seconds, _ in streams.values())
    timing = Timing(num_tokens / decoding_s, num_tokens / whole_s, 1e3 * usage.device_s / usage.num_steps)
    return timing, "".join(map(str.strip, texts))


async def measure_case(case: Case, ours: Server, theirs: Server, repeats: int) -> bool:
    title = f"{case.part}, {case.num_agents} at a time"
    ratios = []
    is_same = True
    for name, workload in case.workloads.items():
        head = workloads.best_length(workload, Drafts.COPYING_HEAD)
        suffix = workloads.best_length(workload, Drafts.SUFFIX)
        sides = {PACELINE: (ours, Drafts.COPYING_HEAD, 0), HEAD: (theirs, Drafts.COPYING_HEAD, head.num_drafts)}
        if suffix.tokens_per_s > MIN_SUFFIX_ESTIMATE * head.tokens_per_s:
            sides[SUFFIX] = theirs, Drafts.SUFFIX, suffix.num_drafts
        runs: dict[str, list[tuple[Timing, str]]] = {side: [] for side in sides}
        for turn in range(repeats):
            for side in stats.alternating(turn, sides):
                server, drafts, length = sides[side]
                runs[side].append(await replay(server, workload, drafts, length))
        is_same &= len({text for taken in runs.values() for _, text in taken}) == 1
        medians = {
            side: Timing(*map(median, zip(*(timing for timing, _ in taken), strict=True)))
            for side, taken in runs.items()
        }
        for side, (_, _, length) in sides.items():
            print(f"{title}, {name}, {side}{f', {length} drafts' if length else ''}: {medians[side]}")
        own = medians.pop(PACELINE)
        decoding = own.decoding / max(rival.decoding for rival in medians.values())
        whole_turns = own.whole_turns / max(rival.whole_turns for rival in medians.values())
        ratios.append((decoding, whole_turns))
        print(f"{title}, {name}: whole turns {whole_turns:.3g}; decoding {decoding:.3g}", flush=True)
    decoding, whole_turns = map(geometric_mean, zip(*ratios, strict=True))
    print(f"{title}, decoding against the best vllm serve: {decoding:.3g}")
    met = stats.goal_at_least(f"{title}, whole turns against the best vllm serve", whole_turns, case.bar)
    return stats.bars({f"{title}, the same text": is_same}) and met


def make_cases(arguments: Namespace, tokenizer: Tokenizer) -> list[Case]:
    found = transcripts.read_sets(arguments.transcripts)
    sets = {name: workloads.Transcripts(found[name], tokenizer) for name in arguments.sets or found}
    cases = []
    for part in arguments.parts:
        for size in arguments.agents:
            each = round(arguments.tokens / size**0.5)  # larger batches are faster, but not in proportion
            if part == "transcripts":
                by_set = {name: one.workload(size, each) for name, one in sets.items()}
            elif part == "random":
                by_set = {"words": workloads.random_workload(size, each, tokenizer)}
            else:
                with_calls = {name: one for name, one in sets.items() if one.has_calls() and size <= MAX_FEW_AGENTS}
                by_set = {name: one.workload(size, each // 2, only_calls=True) for name, one in with_calls.items()}
            if by_set:
                cases.append(Case(part, size, by_set))
    return cases


@asynccontextmanager
async def both_servers(
    arguments: Namespace, model: Path, answers: Sequence[device.Answer], logs: Path
) -> AsyncIterator[tuple[Server, Server]]:
    panels = Panel(logs / "paceline.panel"), Panel(logs / "vllm.panel")
    controls = [Controls(panel.path) for panel in panels]
    ours, theirs = (
        (*arguments.vllm_arg, *serving.engine_args(model, panel, answers, device.KV_TOKENS)) for panel in panels
    )
    settings = (f"verifier.engine.model_id={servers.MODEL_NAME}", *arguments.set)
    spec = ClusterSpec(model=str(model), engine="vllm", engine_args=ours, settings=settings, log_dir=logs)
    async with (
        LocalCluster(spec) as cluster,  # first, because it times its steps
        servers.vllm_serve(model, (*theirs, *serving.RIVAL_ARGS), logs / "vllm.log") as url,
    ):
        yield Server(cluster.http_url, panels[0], controls[0]), Server(url, panels[1], controls[1])


async def measure(arguments: Namespace, model: Path, logs: Path) -> bool:
    tokenizer = serving.save_models(model)
    cases = make_cases(arguments, tokenizer)
    answers: list[device.Answer] = []
    for case in cases:
        for workload in case.workloads.values():
            workloads.add_answers(workload, len(answers), with_suffix=case.part == "transcripts")
            answers += workload.answers
    async with both_servers(arguments, model, answers, logs) as (ours, theirs):
        warm_up = next(iter(cases[0].workloads.values()))
        for server in (ours, theirs):
            await replay(server, Workload([turns[:2] for turns in warm_up.agents]), Drafts.COPYING_HEAD, 3)
        met = [await measure_case(case, ours, theirs, arguments.repeats) for case in cases]
    return all(met)


def main() -> int:
    options = base_parser(__doc__)
    transcripts.add_folder_argument(options)
    add = options.add_argument
    add("--parts", nargs="+", choices=PARTS, default=PARTS, help="what to measure (default: all)")
    add("--sets", nargs="+", help="file names without their suffix (default: all)")
    add("--agents", type=int, nargs="+", default=[1, 16, 64], help="at a time (default: %(default)s)")
    add(
        "--tokens",
        type=int,
        default=SampleSize(4000, quick=500),
        help="that a single agent writes (default: %(default)s)",
    )
    add("--repeats", type=int, default=SampleSize(3, quick=1), help="timings of each server (default: %(default)s)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for Paceline; may be repeated")
    add("--vllm-arg", action="append", default=[], metavar="ARG", help="an argument for vLLM; may be repeated")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as folder:
        logs = Path(tempfile.mkdtemp(prefix="paceline-vllm-agents-"))
        print(f"logs are in {logs}", file=sys.stderr)
        met = asyncio.run(measure(arguments, Path(folder) / "model", logs))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
