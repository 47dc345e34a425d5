"""The case that compares two checkouts on the demo model."""

from __future__ import annotations

from argparse import Namespace
from contextlib import ExitStack
from functools import partial

from paceline_client import Speculation

from bench.lib.arguments import mixed
from bench.lib.checkout import BASELINE, THIS, checkouts_to_compare, paceline_up
from bench.serving.pace.clusters import endpoint_of
from bench.serving.pace.samples import Load, judge_ratio, measure_in_turn, take_sample, tokens_per_s

OUTPUT_TOKENS = {1: 64, 16: 32}  # by concurrency
QUICK_TOKENS = 8
MIN_RATIO = 1.0


def _load(concurrency: int, num_tokens: int, index: int) -> Load:
    prompts = mixed(max(OUTPUT_TOKENS))
    # Prompts repeat, so drafts from earlier responses would all be accepted.
    speculation = Speculation(continuations=False)
    options = {"max_tokens": num_tokens, "temperature": 0, "ignore_eos": True, "speculation": speculation}
    texts = (prompts[(index + client) % len(prompts)] for client in range(concurrency))
    return [[{"messages": [{"role": "user", "content": text}], **options}] for text in texts]


async def measure(arguments: Namespace) -> bool:
    print("tokens/s of the demo model: greedy, in auto mode, with cached prompts and no drafts from earlier responses")
    met = True
    with ExitStack() as stack:
        settings = {}
        for name, folder in checkouts_to_compare(arguments.against).items():
            endpoint = endpoint_of(stack.enter_context(paceline_up(folder, ["--model=demo"])))
            await take_sample(endpoint, _load(max(OUTPUT_TOKENS), QUICK_TOKENS, 0))  # warm-up
            settings[name] = partial(take_sample, endpoint)
        for concurrency, full_tokens in OUTPUT_TOKENS.items():
            num_tokens = QUICK_TOKENS if arguments.quick else full_tokens
            label = f"concurrency {concurrency}, {num_tokens} tokens"
            loads = [_load(concurrency, num_tokens, index) for index in range(arguments.repeats + 1)]
            figures = await measure_in_turn(label, settings, loads, tokens_per_s)
            met &= judge_ratio(f"{label}, this / baseline", figures[THIS], figures[BASELINE], MIN_RATIO)
    return met
