"""Plain decoding through the whole cluster, beside other engines on the same machine with the same threads.

Each engine has its turn, prompt by prompt with one session, repeat by repeat with 16; the others wait meanwhile.
Greedy, every answer of the same length, prompts computed each time.

transformers: ``generate``, batched and left-padded for 16 sessions, in whichever of bfloat16 and float32 is faster
here, beside our bfloat16; its continuous batching without a bar. llama.cpp (``bench.serving.llama``): the demo model in
Q4_1, beside our bfloat16 without a bar and beside our quantised weights, the best of which have one, for one stream and
for 16; of these llama.cpp works on 8 or 16 at once, whichever is faster.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial

from paceline.config.common import WEIGHTS
from paceline.engine.loader import resolver
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient, Speculation

from bench.lib import machine, stats
from bench.lib.arguments import NO_PREFIX_CACHING, mixed, parser
from bench.lib.in_process import BFLOAT16, HuggingFace
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from bench.serving import llama
from bench.serving.llama import LlamaCpp

OFF = Speculation(mode="off")
SESSIONS = 16
SLOTS = (8, SESSIONS)  # of llama.cpp, for as many streams
# Over transformers, of one session and of 16, by whether bfloat16 has dot products; the aim for one is AIM.
BARS = {True: (2.4, 2.1), False: (2.2, 2.7)}
AIM = 2.6
LLAMA_BARS = (1.1, 3.5)
TRIAL_TOKENS = 16
ATTEMPTS = 4
CONTINUOUS_LIMIT_S = 300.0
Prompt = Sequence[int]
Work = Callable[[Sequence[Prompt]], Awaitable[float]]  # tokens per second of answers to all prompts at once
Speeds = dict[str, list[float]]  # by engine, paired
OURS, TRANSFORMERS, LLAMA = "ours", "transformers", "llama.cpp"


async def ours(client: AsyncClient, tokens: int, prompts: Sequence[Prompt]) -> float:
    """Tokens per second of answers to all prompts at once."""
    started = time.perf_counter()
    answers = [
        client.generate(prompt, temperature=0.0, max_tokens=tokens, ignore_eos=True, speculation=OFF)
        for prompt in prompts
    ]
    done = await asyncio.gather(*answers)
    return sum(out.usage.completion_tokens for out in done) / (time.perf_counter() - started)


async def in_turn(label: str, works: Mapping[str, Work], batches: Sequence[Sequence[Prompt]]) -> Speeds:
    """Print how fast each engine is on each batch of prompts."""
    speeds: Speeds = {name: [] for name in works}
    for work in works.values():
        await work(batches[0])
    with progress(label, len(batches)) as done:
        for batch in batches:
            for name, work in works.items():
                speeds[name].append(await work(batch))
            done()
    told = ", ".join(f"{name} {stats.spread(taken)}" for name, taken in speeds.items())
    print(f"{label}: tokens/s {told}", flush=True)
    return speeds


class Undisturbed:
    """A rival's work, done again where it came out at less than half of what it usually does.

    llama.cpp has turns at a fraction of its speed, for a reason not known; they are no merit of ours.
    """

    def __init__(self, work: Work) -> None:
        self._work, self._seen = work, list[float]()

    async def __call__(self, prompts: Sequence[Prompt]) -> float:
        least, speed = statistics.median(self._seen or [0.0]) / 2, 0.0
        for _ in range(ATTEMPTS):
            speed = max(speed, await self._work(prompts))
            if speed >= least:
                break
        self._seen.append(speed)
        return speed


class Peers:
    """What all our settings are compared with, on the same prompts."""

    def __init__(self, arguments: Namespace, rivals: HuggingFace, llamas: Mapping[int, LlamaCpp]) -> None:
        """``llamas`` are by slots; empty without llama.cpp."""
        self.arguments, self.rivals = arguments, rivals
        self.llamas = {
            slots: Undisturbed(partial(each.speed, tokens=arguments.tokens)) for slots, each in llamas.items()
        }
        self.prompts: list[Prompt] = []
        self.one: dict[str, Speeds] = {}  # by weights
        self.many: dict[str, Speeds] = {}

    async def measure(self, weights: str) -> None:
        """Time one of our settings, named by its weights, and everybody it is compared with."""
        arguments = self.arguments
        spec = ClusterSpec(
            model=arguments.model, drafter_checkpoint="none", threads=arguments.threads, settings=(NO_PREFIX_CACHING,),
            weights=None if weights == BFLOAT16 else weights,
        )  # fmt: skip
        async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
            await self._tokenise(client)
            singly = [[prompt] for prompt in self.prompts[: arguments.prompts]]
            repeated = [self.prompts[:SESSIONS]] * arguments.repeats
            mine = {OURS: partial(ours, client, arguments.tokens)}
            one = mine | await self._transformers(weights, singly[0]) | self._llamas((1,))
            self.one[weights] = await in_turn(f"1 session, {weights}", one, singly)
            many = mine | await self._transformers(weights, repeated[0]) | self._llamas(SLOTS)
            self.many[weights] = await in_turn(f"{SESSIONS} sessions, {weights}", many, repeated)

    async def _tokenise(self, client: AsyncClient) -> None:
        for text in mixed(max(SESSIONS, self.arguments.prompts))[len(self.prompts) :]:
            out = await client.generate(messages=[{"role": "user", "content": text}], max_tokens=1, speculation=OFF)
            self.prompts.append(out.started.prompt_token_ids)

    async def _transformers(self, weights: str, prompts: Sequence[Prompt]) -> dict[str, Work]:
        """transformers in its better dtype for so many prompts; nothing beside quantised weights."""
        if weights != BFLOAT16:
            return {}
        await self.rivals.choose(prompts, TRIAL_TOKENS)
        return {TRANSFORMERS: partial(self.rivals.batched, tokens=self.arguments.tokens)}

    def _llamas(self, slots: Sequence[int]) -> dict[str, Work]:
        """llama.cpp with so many slots; of several, the fastest once that is known."""
        works: dict[str, Work] = {
            f"{LLAMA} with {each} slots": self.llamas[each] for each in slots if each in self.llamas
        }
        if len(works) > 1 and BFLOAT16 in self.many:
            name = fastest_llama(self.many[BFLOAT16])
            return {name: works[name]}
        return works

    def bars(self) -> bool:
        """Print how we compare; whether all bars are met."""
        one, many = self.one[BFLOAT16], self.many[BFLOAT16]
        alone, together = BARS[machine.has_bf16_dots()]
        over = stats.ratio(one[OURS], one[TRANSFORMERS])
        met = stats.at_least(f"1 session, over transformers generate (aim {AIM:g})", over, alone)
        over = stats.ratio(many[OURS], many[TRANSFORMERS])
        met &= stats.at_least(f"{SESSIONS} sessions, over transformers' batched generate", over, together)
        if self.llamas:
            met &= over_llama("1 session", self.one, LLAMA_BARS[0])
            met &= over_llama(f"{SESSIONS} sessions", self.many, LLAMA_BARS[1])
        else:
            met &= stats.at_least("1 session, over llama.cpp", None, LLAMA_BARS[0])
        return met


def fastest_llama(speeds: Speeds) -> str:
    """Its name."""
    return max((name for name in speeds if name.startswith(LLAMA)), key=lambda name: statistics.median(speeds[name]))


def over_llama(label: str, found: Mapping[str, Speeds], least: float) -> bool:
    """Print each of our settings over llama.cpp's best; whether our best quantised one meets the bar."""
    ratios = {}
    for weights, speeds in found.items():
        best = fastest_llama(speeds)
        ratios[weights] = stats.ratio(speeds[OURS], speeds[best])
        print(f"{label}, {weights} over {best}: {ratios[weights]}")
    ours = max((weights for weights in ratios if weights != BFLOAT16), key=lambda weights: ratios[weights].value)
    return stats.at_least(f"{label}, {ours} over llama.cpp's Q4_1", ratios[ours], least)


def continuous(prompts: Sequence[Prompt], arguments: Namespace, dtype: str) -> str:
    """What Hugging Face's continuous batching does with the same 16 prompts."""
    asked = {
        "model": arguments.model,
        "dtype": dtype,
        "threads": arguments.threads,
        "prompts": [list(prompt) for prompt in prompts],
        "tokens": arguments.tokens,
    }
    try:
        done = subprocess.run(
            [sys.executable, "-m", "bench.serving.hf_continuous"],
            input=json.dumps(asked),
            capture_output=True,
            text=True,
            timeout=CONTINUOUS_LIMIT_S,
            check=True,
        )
    except subprocess.TimeoutExpired:
        return f"no answer within {CONTINUOUS_LIMIT_S:.0f} s"
    except subprocess.CalledProcessError as error:
        return f"failed: {error.stderr.strip().splitlines()[-1:]}"
    told = json.loads(done.stdout.splitlines()[-1])
    return f"{told['tokens'] / told['seconds']:.3g} tokens/s"


def gguf_of(arguments: Namespace) -> str | None:
    """The file llama.cpp is to run; None if it can't."""
    if not llama.installed():
        print("llama.cpp is not installed here: pip install -c constraints.txt -e '.[bench]'")
        return None
    if arguments.gguf is None and arguments.model != resolver.DEMO:
        print("llama.cpp is left out: name the model's GGUF file with --gguf")
        return None
    return arguments.gguf or llama.demo_gguf()


async def measure(arguments: Namespace) -> bool:
    rivals = await HuggingFace.start(arguments.model, arguments.threads)
    gguf = gguf_of(arguments)
    async with AsyncExitStack() as stack:
        llamas = {}
        if gguf is not None:
            for slots in (1, *SLOTS):
                server = LlamaCpp(gguf, threads=arguments.threads, slots=slots)
                llamas[slots] = await stack.enter_async_context(server)
        peers = Peers(arguments, rivals, llamas)
        for weights in (BFLOAT16, *(WEIGHTS if llamas else ())):
            await peers.measure(weights)
    told = continuous(peers.prompts[:SESSIONS], arguments, rivals.dtype)
    print(f"transformers' continuous batching, {SESSIONS} sessions: {told}")
    return peers.bars()


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--prompts", type=int, default=12, help="prompts, one session (default: 12)")
    options.add_argument("--tokens", type=int, default=64, help="tokens per answer (default: 64)")
    options.add_argument("--repeats", type=int, default=5, help="of 16 sessions (default: 5)")
    options.add_argument("--gguf", metavar="FILE", help="model for llama.cpp (default: the demo model's)")
    with benchmark_run(options) as arguments:
        met = asyncio.run(measure(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
