"""The cases that stream chats from engines which replay a recorded pair."""

import json
import tempfile
from argparse import Namespace
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import cycle, product
from pathlib import Path

from bench.lib.checkout import THIS
from bench.serving.pace.clients import CHAT_APIS, greedy_chat
from bench.serving.pace.clusters import Endpoint, listening_pids, router_for
from bench.serving.pace.fake import QUICK_TOKENS, STEP_S
from bench.serving.pace.samples import (
    Sample,
    Setting,
    judge,
    measure_in_turn,
    take_sample,
)
from bench.speculation.pair import workload
from bench.speculation.replay.engine import Curve, expected_output
from bench.speculation.replay.processes import Addresses, replay_workers
from bench.speculation.replay.recording import (
    NUM_RANKS,
    Position,
    Recording,
    load_recording,
    long_answers,
    recording_file,
)

DRAFT_STEP_S = 0.0015
PROMPTS_PER_KIND = 1
NUM_ANSWERS = 16
WARM_UP_TOKENS = 96
MAX_K = 64
MIN_IN_ENGINE_RATIOS = {1: 1.0, 16: 0.9}  # by streams


def in_engine_s(output: Sequence[Position], k: int) -> float:
    """Return the time for one output if each round takes ``k`` draft steps and a target step, and nothing else.

    Step times do not depend on the rows, so this holds at any concurrency. The draft model's prefill is free.
    """
    seconds, position = STEP_S, 1  # the target's prefill yields the first token
    while position < len(output):
        drafts = output[position : min(position + k, len(output) - 1)]
        position += 1 + next((index for index, draft in enumerate(drafts) if draft.rank), len(drafts))
        seconds += STEP_S + len(drafts) * DRAFT_STEP_S
    return seconds


def best_in_engine(recording: Recording) -> tuple[float, int]:
    """Return the shortest time for all outputs, one after another, and the K that gives it."""
    return min((sum(in_engine_s(output, k) for output in recording), k) for k in range(MAX_K + 1))


def _flat(step_s: float) -> Curve:
    return (1, step_s), (4096, step_s)


@contextmanager
def recorded_answers(arguments: Namespace, *, useless_drafts: bool = False) -> Iterator[Path]:
    """Useless drafts are as confident as the recorded ones, but never right."""
    prompts = workload.load(workload.HELD_OUT, PROMPTS_PER_KIND)
    recording = load_recording(recording_file(arguments.model, arguments.draft_model, prompts))
    if useless_drafts:
        recording = [[position._replace(rank=NUM_RANKS) for position in output] for output in recording]
    with tempfile.TemporaryDirectory(prefix="paceline-") as folder:
        path = Path(folder, "answers.json")
        path.write_text(json.dumps(long_answers(recording, NUM_ANSWERS)))
        yield path


class ReplayCluster:
    def __init__(self, path: Path, workers: Addresses, endpoint: Endpoint, arguments: Namespace) -> None:
        self.workers = workers
        self.endpoint = endpoint
        self.recording = [output[: QUICK_TOKENS if arguments.quick else None] for output in load_recording(path)]
        self.num_tokens = len(self.recording[0])
        self._repeats = arguments.repeats

    async def compare(
        self, label: str, settings: Mapping[str, Setting], streams: int, max_tokens: int | None = None
    ) -> dict[str, list[Sample]]:
        """A setting may send its load several times over. Raises RuntimeError if an answer is not the recorded one."""
        num_tokens = min(self.num_tokens, max_tokens or self.num_tokens)
        seeds = [stream % NUM_ANSWERS for stream in range(streams)]
        for setting in settings.values():
            await setting([greedy_chat(seed, min(WARM_UP_TOKENS, num_tokens)) for seed in seeds])
        load = [greedy_chat(seed, num_tokens) for seed in seeds]
        samples = await measure_in_turn(label, settings, [load] * self._repeats)
        expected = [bytes(expected_output(self.recording, seed, num_tokens)).decode() for seed in seeds]
        for name, taken in samples.items():
            answers = (answer for sample in taken for answer in sample.answers)
            if any(answer.text != text for answer, text in zip(answers, cycle(expected))):
                raise RuntimeError(f"{label}, {name}: an answer differs from the recording")
        return samples


@asynccontextmanager
async def replay_cluster(arguments: Namespace, *, useless_drafts: bool = False) -> AsyncIterator[ReplayCluster]:
    with (
        recorded_answers(arguments, useless_drafts=useless_drafts) as path,
        replay_workers(path, _flat(STEP_S), _flat(DRAFT_STEP_S)) as workers,
    ):
        async with router_for(workers, listening_pids(workers), {}) as endpoint:
            yield ReplayCluster(path, workers, endpoint, arguments)


async def measure(arguments: Namespace) -> bool:
    async with replay_cluster(arguments) as cluster:
        return await _measure(cluster, arguments)


async def _measure(cluster: ReplayCluster, arguments: Namespace) -> bool:
    total_s, best_k = best_in_engine(cluster.recording)
    best_s = total_s / NUM_ANSWERS
    print(f"SIMULATED step times; {arguments.model} with {arguments.draft_model}")
    print(f"streamed chats of {cluster.num_tokens} tokens, each checked against the recording")
    speedup = cluster.num_tokens * STEP_S / best_s
    print(f"in-engine drafting (computed): K = {best_k}, {speedup:.2f} times as fast as plain decoding")
    met = True
    for streams, api in product(arguments.streams, arguments.apis):
        label = f"{api}, {streams} at a time"
        samples = await cluster.compare(label, {THIS: partial(take_sample, CHAT_APIS[api], cluster.endpoint)}, streams)
        # A draft model that fails still gives the right text.
        if streams == 1 and not any(sample.counts["accepted_tokens"] for sample in samples[THIS]):
            raise RuntimeError("no draft was accepted; see the draft worker's errors")
        shares = [best_s / sample.seconds for sample in samples[THIS]]
        judge(f"{label}, this / one token per step", [speedup * share for share in shares], None)
        met &= judge(f"{label}, this / in-engine drafting", shares, MIN_IN_ENGINE_RATIOS.get(streams))
    return met
