"""Times every server on the same prompts, and compares their throughput."""

import asyncio
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle, islice, product
from typing import Any

from paceline.text.codec import TextCodec
from paceline_client import AsyncClient, Speculation

from bench.lib import stats
from bench.lib.arguments import mixed
from bench.vllm_engine import servers

NUM_TEXTS = 64
SAMPLING: dict[str, dict[str, Any]] = {"greedy": {"temperature": 0}, "top-p": {"temperature": 0.8, "top_p": 0.9}}
PLAIN, NO_DRAFTS = "plain vLLM", "Paceline without drafts"

Rates = Mapping[str, float]  # tokens per second, by case


@dataclass(slots=True)
class Workload:
    codec: TextCodec
    sizes: Sequence[int]  # concurrent requests
    max_tokens: int
    repeats: int
    _num_prompts: int = 0

    def prompts(self, count: int, first: int = 0) -> list[list[int]]:
        """Each starts with a new number, so that no prefix cache helps."""
        texts = enumerate(islice(cycle(mixed(NUM_TEXTS)), first, first + count), self._num_prompts)
        self._num_prompts += count
        chats = ([{"role": "user", "content": f"{number:05}. {text}"}] for number, text in texts)
        return [list(self.codec.encode(self.codec.render_chat(chat))) for chat in chats]

    async def time(self, name: str, url: str, **options: Any) -> Rates:
        """Return the median of each case, after a shorter warm-up."""
        rates = {}
        for size, (label, sampling) in product(self.sizes, SAMPLING.items()):
            _, *samples = [
                await servers.take_sample(url, self.prompts(size, turn), max_tokens=length, **sampling, **options)
                for turn, length in enumerate([max(1, self.max_tokens // 8), *[self.max_tokens] * self.repeats])
            ]
            case, values = f"{size} at a time, {label}", [sample.tokens_per_s for sample in samples]
            rates[case] = statistics.median(values)
            print(f"{name}, {case}: {rates[case]:.0f} ({min(values):.0f}–{max(values):.0f}) tokens/s", flush=True)
        return rates

    async def draft_steps(self, client: AsyncClient, drafting: Speculation) -> tuple[tuple[int, float], ...]:
        """Return the router's wait per draft token at each size."""
        steps = []
        for size in self.sizes:
            prompts = self.prompts(size)
            for _ in range(2):  # the second time, no prefill delays a draft
                options: dict[str, Any] = {"temperature": 0, "max_tokens": self.max_tokens, "ignore_eos": True}
                calls = (client.generate(prompt, speculation=drafting, **options) for prompt in prompts)
                metrics = [response.speculation for response in await asyncio.gather(*calls)]
            wait_s = sum(item.draft_wait_us for item in metrics) / 1e6
            steps.append((size, wait_s / max(1, sum(item.drafted_tokens for item in metrics))))
        return tuple(steps)


def compare(rates: Mapping[str, Rates], min_share: float) -> bool:
    """Print each server's speed relative to plain vLLM, and return whether Paceline without drafts keeps up."""
    met = True
    for (case, plain), name in product(rates[PLAIN].items(), rates):
        share = rates[name][case] / plain
        if name == NO_DRAFTS:
            met &= stats.at_least(f"{case}: {name}, share of the throughput of {PLAIN}", share, min_share)
        elif name != PLAIN:
            print(f"{case}: {name} is {share:.2f} times as fast as {PLAIN}")
    return met
