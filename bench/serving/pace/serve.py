"""The case that anyone can repeat with one command: a fake pair under ``paceline serve``."""

from argparse import Namespace
from functools import partial

from bench.lib import stats
from bench.lib.checkout import THIS, paceline_up
from bench.lib.machine import ROOT
from bench.serving.pace.clients import Request, greedy_chat, http_chats
from bench.serving.pace.clusters import endpoint_of
from bench.serving.pace.fake import QUICK_TOKENS, STEP_S
from bench.serving.pace.samples import judge, measure_in_turn, take_sample, tokens_per_s

OPTIONS = (
    "fake:step_ms=8,order=6 --draft-model fake:step_ms=1.5,order=6,quality=0.9 "
    "--set router.draft_ahead=always --cache none"
)
OUTPUT_TOKENS = 1000
MIN_SPEEDUPS = {16: 1.7, 64: 1.4}  # by streams


def short_chat(seed: int, num_tokens: int) -> Request:
    """All chat prompts end alike and so have the same answer, which must not be looked up.

    The prompt is short, so that 64 whole chats fit in the default KV cache.
    """
    messages = [{"role": "user", "content": str(seed)}]
    return {**greedy_chat(seed, num_tokens), "messages": messages, "speculation": {"continuations": False}}


async def measure(arguments: Namespace) -> bool:
    num_tokens = QUICK_TOKENS if arguments.quick else OUTPUT_TOKENS
    print(f"SIMULATED step times; paceline serve {OPTIONS}")
    print(f"greedy chats of {num_tokens} tokens; all have the same answer, so lookups of earlier ones are off")
    met = True
    texts = set()
    with paceline_up(ROOT, OPTIONS.split(), subcommand="serve") as cluster:
        setting = partial(take_sample, http_chats, endpoint_of(cluster))
        await setting([short_chat(0, num_tokens)])  # warm-up, after which the engines know the logits
        for streams in arguments.streams:
            label = f"HTTP, {streams} at a time"
            load = [short_chat(seed, num_tokens) for seed in range(streams)]
            samples = (await measure_in_turn(label, {THIS: setting}, [load] * arguments.repeats))[THIS]
            speedups = [tokens_per_s(sample) * STEP_S / streams for sample in samples]
            met &= judge(f"{label}, this / one token per step", speedups, MIN_SPEEDUPS.get(streams))
            texts |= {answer.text for sample in samples for answer in sample.answers}
    return stats.bars({"no answer differs": len(texts) == 1}) and met
