"""Lookups alone on agents' transcripts, against release 0.5.0 and against suffix decoding.

Each set is one tenant, whose answers are drafted in turn with SmolLM3's tokenizer. A draft has at most 32 tokens, and
is accepted as far as it equals the transcript. This checkout verifies a token if its chance is at least 0.1. The others
run with several such settings, and are interpolated to the same number of verified tokens.

Bars, for geometric means: 1.08 times the tokens per step of 0.5.0 and 1.03 times those of suffix decoding; no more CPU
time per output token than 0.5.0, without messaging and tokenising; and at most 100 bytes per token of a full history.
"""

import json
import random
import subprocess
import sys
import tempfile
import tracemalloc
from array import array
from collections.abc import Sequence
from pathlib import Path
from statistics import geometric_mean

import numpy as np
from paceline.cache.prefixes.continuations import Continuation, make_context_digests
from paceline.drafters.lookups.completion_index import CompletionIndex
from paceline.drafters.lookups.history import TOKENS_PER_TENANT
from paceline.text.rewriting import rewrite
from tokenizers import Tokenizer

from bench.lib import checkout, stats, transcripts
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.machine import ROOT
from bench.lib.report import benchmark_run
from bench.lib.suffix_decoding import suffix_cache
from bench.speculation import lookup_replay
from bench.speculation.lookup_replay import LIMIT, Result, Tokenised

MIN_CHANCE = 0.1
RELEASE_CHANCES = (MIN_CHANCE, 0.03, 0.0001)
SUFFIX_DEPTH = 64
SUFFIX_FACTORS = (1.0, 2.0, 4.0)
ANSWER_TOKENS = 200


def tokenise(conversation: transcripts.Conversation, tokenizer: Tokenizer) -> Tokenised:
    """As in the router, messages are rewritten once the conversation has a tool's result."""
    tokens: list[int] = []
    rewritten: list[int] = []
    turns = []
    has_tools = False
    for message in conversation:
        tokens += tokenizer.encode(f"<|im_start|>{message['role']}\n").ids
        start = len(tokens)
        tokens += tokenizer.encode(message["content"] + transcripts.END).ids
        has_tools |= message["role"] == "tool"
        if message["role"] == "assistant":
            turns.append((start, len(tokens), len(rewritten) * has_tools))
        elif message["role"] != "system":
            rewritten += tokenizer.encode(rewrite(message["content"], escapes=True)).ids
    return Tokenised(tokens, rewritten, turns)


def run_checkout(folder: Path, data: Path, min_chance: float) -> Result:
    command = [sys.executable, "-P", lookup_replay.__file__, str(data), str(min_chance)]
    output = subprocess.run(command, env=checkout.checkout_environment(folder), capture_output=True, check=True)
    return Result(*json.loads(output.stdout))


def run_suffix(conversations: Sequence[Tokenised]) -> list[Result]:
    """One pass serves all settings, each of which drafts only where its own steps begin."""
    cache = suffix_cache(SUFFIX_DEPTH)
    steps, verified = np.zeros((2, len(SUFFIX_FACTORS)))
    num_tokens = 0
    for tokens, _, turns in conversations:
        for start, end, _ in turns:
            cache.start_request(num_tokens, tokens[:start])
            next_steps = [start + 1] * len(SUFFIX_FACTORS)
            for position in range(start + 1, end):
                cache.add_active_response(num_tokens, tokens[position - 1 : position])
                for index, factor in enumerate(SUFFIX_FACTORS):
                    if next_steps[index] == position:
                        context = tokens[max(0, position - SUFFIX_DEPTH) : position]
                        draft = cache.speculate(num_tokens, context, LIMIT, factor, min_token_prob=MIN_CHANCE).token_ids
                        next_steps[index] += 1 + lookup_replay.num_accepted(draft, tokens, position, end)
                        steps[index] += 1
                        verified[index] += len(draft)
            cache.add_active_response(num_tokens, tokens[end - 1 : end])
            cache.stop_request(num_tokens)
            num_tokens += end - start
    num_tokens -= sum(len(turns) for *_, turns in conversations)  # a prefill gives the first of each answer
    return [Result(num_tokens / count, rows / count, 0.0) for count, rows in zip(steps, verified, strict=True)]


def at_equal_rows(results: Sequence[Result], verified: float) -> float:
    """Beyond the last result, its slope is continued, which favours the peer."""
    *_, before, last = ordered = sorted(results, key=lambda result: result.verified_per_step)
    slope = (last.tokens_per_step - before.tokens_per_step) / (last.verified_per_step - before.verified_per_step)
    within = np.interp(verified, [one.verified_per_step for one in ordered], [one.tokens_per_step for one in ordered])
    return float(within) + slope * max(0.0, verified - last.verified_per_step)


def history_bytes_per_token() -> float:
    rng = random.Random(0)  # noqa: S311
    tracemalloc.start()
    index = CompletionIndex(TOKENS_PER_TENANT)
    for _ in range(TOKENS_PER_TENANT // ANSWER_TOKENS):
        tokens = rng.choices(range(100_000), k=ANSWER_TOKENS)
        index.add(Continuation(make_context_digests(tokens), array("I", tokens), 1), 0.0, "salt")
    num_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return num_bytes / TOKENS_PER_TENANT


def main() -> int:
    options = base_parser(__doc__)
    transcripts.add_folder_argument(options)
    options.add_argument(
        "--conversations", type=int, default=SampleSize(100, quick=3), help="of each set (default: %(default)s)"
    )
    with benchmark_run(options) as arguments, tempfile.NamedTemporaryFile() as file:
        tokenizer = Tokenizer.from_buffer(transcripts.agent_tokenizer_files()["tokenizer.json"])
        release, data = checkout.release_checkout(checkout.RELEASE_0_5), Path(file.name)
        ratios = []
        for name, found in transcripts.read_sets(arguments.transcripts).items():
            conversations = [tokenise(conversation, tokenizer) for conversation in found[: arguments.conversations]]
            data.write_text(json.dumps(conversations))
            ours = run_checkout(ROOT, data, MIN_CHANCE)
            released = [run_checkout(release, data, chance) for chance in RELEASE_CHANCES]
            old, suffix = (at_equal_rows(one, ours.verified_per_step) for one in (released, run_suffix(conversations)))
            print(
                f"{name}: {ours.tokens_per_step:.3g} tokens per step with {ours.verified_per_step:.3g} verified; "
                f"0.5.0 {old:.3g}; suffix decoding {suffix:.3g}; "
                f"µs per output token {ours.cpu_us:.3g}, against {released[0].cpu_us:.3g}",
                flush=True,
            )
            ratios.append((ours.tokens_per_step / old, ours.tokens_per_step / suffix, ours.cpu_us / released[0].cpu_us))
        over_release, over_suffix, cpu = map(geometric_mean, zip(*ratios, strict=True))
        met = stats.goal_at_least("tokens per step against 0.5.0", over_release, 1.08)
        met &= stats.goal_at_least("tokens per step against suffix decoding", over_suffix, 1.03)
        met &= stats.goal_at_most("CPU time per output token against 0.5.0", cpu, 1.0)
        met &= stats.at_most("bytes per token of history", history_bytes_per_token(), 100)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
