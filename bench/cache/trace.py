"""How often prompts find their beginning in a tier a quarter the size of all they have; without a model, unless one is
asked for.

Requests are replayed through ``cache.eviction`` and through a plain LRU, which is told of a prompt's last block first
and so keeps beginnings longest. A hit is a block that is there with all blocks before it. The rate is over the blocks
of a workload's own requests: one-off prompts mixed into it can't hit, and with them counted all rates and differences
would be half as large. Workloads:

- a trace, if one is given: JSON lines as Mooncake's (github.com/kvcache-ai/Mooncake), of which only ``hash_ids`` is
  read: blocks of one size;
- documents: 400 of them, asked about with Zipf's frequencies, and a few blocks of one's own behind each;
- conversations: 240 at a time, of up to 20 turns, which is what an LRU is best at.

Each of them alone, and with as many one-off prompts of the same lengths mixed in.

The bars: hits no rarer than the LRU's, and with one-off prompts 8 points more of them; in conversations alone at most 3
points fewer, which is what the resistance costs.

With ``--requests`` so many of the first workload's prompts are answered too, by two verifiers of the demo model, a few
at a time: with affinity and tiers below the engines, with tiers alone, and with neither. A block becomes ``--tokens``
tokens. Among the first few prompts of a trace hardly any repeats another. So the sample is, of those that fit the
context, the first four with each of the commonest beginnings, in their order: more beginnings than the engines have
room for. Printed is how long the first token takes, and how much of the prompts was not computed.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import time
from argparse import Namespace
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count, islice
from pathlib import Path

from paceline.cache.eviction import EvictionPolicy
from paceline.local.spec import ClusterSpec
from paceline.redis_client.local_server import LocalRedisServer
from paceline.router.router import Router
from paceline.types.requests import Committed, Request, SamplingRequest

from bench.lib import stats
from bench.lib.arguments import parser
from bench.lib.harness import OFF, cluster
from bench.lib.progress import progress
from bench.lib.report import benchmark_run

BUDGET = 0.25  # of the workload's different blocks, one-off prompts not counted
REQUESTS = 4000  # of the workloads made here
SEED = 1

# With a model
CONTEXT = 8192 - 64  # tokens of a prompt, at most
ENGINE_PROMPTS = 2  # as long as the longest: what an engine has room for
REPEATS = 4  # of a beginning, in the sample
SERVER_BYTES = 2 << 30

Prompt = Sequence[bytes]
"""Keys of its blocks; equal ones have the same blocks before them."""
Ask = Callable[[Prompt], int]
"""Have a prompt's blocks in a tier; how many of the first were there."""


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--trace", type=Path, metavar="FILE", help="requests with hash_ids, as JSON lines")
    options.add_argument("--requests", type=int, default=0, help="answered by a model, too (default: none)")
    options.add_argument("--tokens", type=int, default=48, help="of a block then (default: %(default)s)")
    options.add_argument("--together", type=int, default=4, help="of these requests (default: %(default)s)")
    with benchmark_run(options) as arguments:
        workloads = {"documents": (documents(), 0.0), "conversations": (conversations(), -3.0)}
        if arguments.trace:
            workloads = {"trace": (traced(arguments.trace), 0.0), **workloads}
        met = [compared(name, prompts, bar) for name, (prompts, bar) in workloads.items()]
        if arguments.requests:
            asyncio.run(answered(next(iter(workloads.values()))[0], arguments))
    return 0 if all(met) or not arguments.check else 1


def compared(name: str, prompts: list[Prompt], bar: float) -> bool:
    """Replay a workload, without and with one-off prompts, and say whether the bars are met.

    Args:
        bar: points over the LRU's hit rate, without one-off prompts.
    """
    blocks = len({key for prompt in prompts for key in prompt})
    budget = int(BUDGET * blocks)
    print(f"{name}: {len(prompts)} prompts, {sum(map(len, prompts))} blocks, {blocks} different, room for {budget}")
    met = True
    for kind, requests, points in (
        ("alone", [(prompt, True) for prompt in prompts], bar),
        ("with one-off prompts", with_one_offs(prompts), 8.0),
    ):
        began = time.process_time()
        ours = hit_rate(tier(EvictionPolicy(budget)), requests)
        taken = (time.process_time() - began) / sum(len(prompt) for prompt, _ in requests)
        plain = hit_rate(lru(budget), requests)
        met &= (reached := ours - plain >= points)
        print(f"  {kind}: hits {ours:.1f} %, LRU {plain:.1f} %, {taken * 1e6:.1f} us of CPU per block; "
              f"bar: {points:+.0f} points: {ours - plain:+.1f} {'met' if reached else 'MISSED'}")  # fmt: skip
    return met


def hit_rate(ask: Ask, requests: Iterable[tuple[Prompt, bool]]) -> float:
    """Percent of blocks that were there, among the requests that count."""
    hits = blocks = 0
    for prompt, counts in requests:
        found = ask(prompt)
        if counts:
            hits, blocks = hits + found, blocks + len(prompt)
    return 100 * hits / blocks


def leading(held: EvictionPolicy | OrderedDict[bytes, None], prompt: Prompt) -> int:
    """How many of a prompt's blocks are there, up to the first gap."""
    return next((index for index, key in enumerate(prompt) if key not in held), len(prompt))


def tier(policy: EvictionPolicy) -> Ask:
    """As an engine does: it uses what is there, computes the rest and offers it."""

    def ask(prompt: Prompt) -> int:
        hits = leading(policy, prompt)
        policy.use(prompt[:hits])
        for index in range(hits, len(prompt)):
            policy.admit(prompt[index], 1, prompt[index - 1] if index else None)
        return hits

    return ask


def lru(budget: int) -> Ask:
    """The yardstick."""
    held: OrderedDict[bytes, None] = OrderedDict()

    def ask(prompt: Prompt) -> int:
        hits = leading(held, prompt)
        for key in reversed(prompt):
            held[key] = None
            held.move_to_end(key)
        while len(held) > budget:
            held.popitem(last=False)
        return hits

    return ask


def with_one_offs(prompts: list[Prompt]) -> list[tuple[Prompt, bool]]:
    """As many prompts of the same lengths that nobody repeats, anywhere among them; they don't count."""
    chance = random.Random(SEED)  # noqa: S311  # which prompts there are
    once = [[b"once %d %d" % (number, index) for index in range(len(prompt))] for number, prompt in enumerate(prompts)]
    chance.shuffle(once)
    order = [True, False] * len(prompts)
    chance.shuffle(order)
    ours, theirs = iter(prompts), iter(once)
    return [(next(ours if counts else theirs), counts) for counts in order]


# With a model ---------------------------------------------------------------------------------------------------------


async def answered(prompts: list[Prompt], arguments: Namespace) -> None:
    """Have a sample answered by each kind of cluster, and print how long first tokens took."""
    fitting = [prompt for prompt in prompts if len(prompt) * arguments.tokens <= CONTEXT]
    sample = [spelled(prompt, arguments.tokens) for prompt in repeated(fitting, arguments.requests)]
    longest, total = max(map(len, sample)), sum(map(len, sample))
    print(f"a sample of {len(sample)} prompts, {arguments.tokens} tokens a block: {total} tokens, {longest} at most")
    kv_tokens = f"verifier.engine.kv_tokens={ENGINE_PROMPTS * (longest + 64)}"
    for name, tiers, affinity in (
        ("neither", False, False),
        ("tiers", True, False),
        ("affinity and tiers", True, True),
    ):
        async with await LocalRedisServer.start(max_bytes=SERVER_BYTES) as server:
            kept = f"verifier.cache.redis={server.url}" if tiers else "verifier.cache.memory_bytes=0"
            settings = (kv_tokens, kept)
            spec = ClusterSpec(
                model=arguments.model, verifiers=2, drafts=0, threads=arguments.threads, settings=settings
            )
            async with cluster(spec, affinity=affinity) as router:
                seconds, cached = zip(*await first_tokens(router, sample, arguments.together), strict=True)
        mean_ms = 1e3 * sum(seconds) / len(sample)
        print(f"  {name}: first token after {stats.millis(seconds)} ms, {mean_ms:.0f} on average; "
              f"{100 * sum(cached) / total:.0f} % of the tokens were there", flush=True)  # fmt: skip


async def first_tokens(router: Router, prompts: Sequence[Sequence[int]], together: int) -> list[tuple[float, int]]:
    """Seconds each took and its tokens that were cached, in their order."""
    places = asyncio.Semaphore(together)

    async def ask(prompt: Sequence[int], done: Callable[[], None]) -> tuple[float, int]:
        async with places:
            sampling = SamplingRequest(temperature=0.0, max_tokens=2, ignore_eos=True)
            began, first_s, cached = time.monotonic(), 0.0, 0
            async for event in router.generate(Request(tokens=tuple(prompt), sampling=sampling, speculation=OFF)):
                if isinstance(event, Committed):
                    first_s = first_s or time.monotonic() - began
                    cached += event.verdict.cached
            done()
            return first_s, cached

    with progress("prompts", len(prompts)) as done:
        return list(await asyncio.gather(*(ask(prompt, done) for prompt in prompts)))


def repeated(prompts: Sequence[Prompt], most: int) -> list[Prompt]:
    """Prompts that begin as many others do, in their order."""
    beginnings = Counter(tuple(prompt[:2]) for prompt in prompts)
    left = {beginning: REPEATS for beginning, _ in beginnings.most_common(-(-most // REPEATS))}
    sample = []
    for prompt in prompts:
        if left.get(beginning := tuple(prompt[:2])):
            left[beginning] -= 1
            sample.append(prompt)
    return sample[:most]


def spelled(prompt: Prompt, tokens: int) -> list[int]:
    """Token ids, the same for the same block."""
    out = []
    for key in prompt:
        chance = random.Random(key)  # noqa: S311  # which text there is
        out += chance.choices(range(1000, 21000), k=tokens)
    return out


# Workloads ------------------------------------------------------------------------------------------------------------


def traced(path: Path) -> list[Prompt]:
    """Of a file."""
    lines = path.read_text(encoding="utf-8").splitlines()
    return [[b"%d" % block for block in json.loads(line)["hash_ids"]] for line in lines]


def documents() -> list[Prompt]:
    """Questions about documents of 4 to 40 blocks, some of which are asked about far more often than others."""
    chance, new = random.Random(SEED), count()  # noqa: S311  # which prompts there are
    texts = [fresh(new, chance.randint(4, 40)) for _ in range(400)]
    weights = [1 / rank for rank in range(1, len(texts) + 1)]
    return [text + fresh(new, chance.randint(0, 6)) for text in chance.choices(texts, weights, k=REQUESTS)]


def conversations() -> list[Prompt]:
    """Turns of 240 conversations at a time, each a few blocks longer than the one before; 5 system prompts."""
    chance, new = random.Random(SEED), count()  # noqa: S311  # which prompts there are
    systems = [fresh(new, 4) for _ in range(5)]
    talks: list[Prompt] = [[]] * 240
    left = [0] * len(talks)
    prompts = []
    for _ in range(REQUESTS):
        talk = chance.randrange(len(talks))
        if not left[talk]:
            talks[talk], left[talk] = chance.choice(systems), chance.randint(1, 20)
        talks[talk] = [*talks[talk], *fresh(new, chance.randint(1, 6))]
        left[talk] -= 1
        prompts.append(talks[talk])
    return prompts


def fresh(new: Iterator[int], length: int) -> list[bytes]:
    """Blocks that nobody has seen."""
    return [b"%d" % block for block in islice(new, length)]


if __name__ == "__main__":
    sys.exit(main())
