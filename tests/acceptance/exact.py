"""Checks that the output is exactly the target's, whatever is drafted.

(a) Greedy speculative decoding in float32 must equal plain `generate` of transformers. A difference counts as a tie if
    the reference's two largest logits are within 1e-3 of each other. At most two ties are allowed.
(b) In bfloat16 and deterministic mode, every combination of drafter, K and concurrency must equal plain decoding of one
    request at a time, both greedy and sampled. In auto mode, the draft model sends trees.

Every drafter must have some of its tokens accepted, because the comparison would otherwise not involve it.
"""

import asyncio
import sys
import time
from argparse import Namespace
from collections import Counter
from dataclasses import replace

from paceline.common.types.params import SpeculationParams
from paceline.common.types.requests import SamplingRequest
from paceline.local.spec import ClusterSpec

from bench.lib import stats
from bench.lib.arguments import NO_PREFIX_CACHING, SampleSize, mixed, parser
from bench.lib.harness import OFF, Completion, cluster, complete_all, differing_tokens, first_difference, fixed
from bench.lib.progress import track
from bench.lib.reference import Reference
from bench.lib.report import benchmark_run

MAX_TIE_GAP = 1e-3
MAX_TIES = 2
LONG_TIMEOUTS = {"draft_deadline_ms": 10_000.0, "heartbeat_timeout_ms": 60_000.0}  # so that no draft is missed
SAMPLINGS = {
    "greedy": SamplingRequest(temperature=0.0),
    "sampled": SamplingRequest(temperature=0.8, top_p=0.95, seed=20_261_122),
}
DRAFT_LENGTHS = {"ngram": (1, 4, 8), "model": (1, 4, 8), "dspark": (5,)}
SPECULATIONS = {"off": OFF} | {f"{name} K {k}": fixed(name, k) for name, ks in DRAFT_LENGTHS.items() for k in ks}
SPECULATIONS["auto"] = SpeculationParams(continuations=False)
SPECULATIONS["model auto"] = SpeculationParams(drafter="model")
SETTINGS = [(name, concurrency) for concurrency in (1, 8) for name in SPECULATIONS]
"""The first setting is the baseline for the others."""


async def compare_with_transformers(arguments: Namespace) -> dict[str, bool]:
    """Run part (a) and return its bars."""
    texts = mixed(arguments.prompts)
    spec = ClusterSpec(
        model=arguments.model,
        drafter_checkpoint="none",
        dtype="float32",
        threads=arguments.threads,
        settings=(NO_PREFIX_CACHING,),
    )
    sampling = SamplingRequest(temperature=0.0, max_tokens=arguments.tokens)
    async with cluster(spec, **LONG_TIMEOUTS) as router:
        outputs = await complete_all(router, texts, sampling, fixed("ngram", 6), concurrency=8, label="(a) Paceline")
    reference = Reference(arguments.model, "float32", arguments.threads)
    num_tokens = num_ties = num_differences = 0
    for index, output in enumerate(track(outputs, "(a) transformers")):
        expected, _ = reference.greedy(output.prompt_tokens, arguments.tokens)
        num_tokens += len(expected)
        position = first_difference(output.tokens, expected)
        if position is None:
            continue
        gap = reference.top_two_gap([*output.prompt_tokens, *expected[:position]])
        is_tie = gap <= MAX_TIE_GAP
        num_ties += is_tie
        num_differences += not is_tie
        print(f"(a) prompt {index} position {position}: {'tie' if is_tie else 'DIFFERENCE'}, top-two gap {gap:.2g}")
    print(f"(a) float32, greedy, ngram K 6: {len(texts)} prompts, {num_tokens} tokens", flush=True)
    num_accepted = sum(output.stats.accepted for output in outputs)
    return {
        f"(a) no response differs from transformers: {num_differences}": num_differences == 0,
        f"(a) at most {MAX_TIES} ties: {num_ties}": num_ties <= MAX_TIES,
        f"(a) draft tokens were accepted: {num_accepted}": num_accepted > 0,
    }


async def compare_settings(arguments: Namespace) -> dict[str, bool]:
    """Run part (b) and return its bars."""
    texts = mixed(arguments.setting_prompts)
    spec = ClusterSpec(
        model=arguments.model,
        draft_model=arguments.draft_model,
        dtype="bfloat16",
        threads=arguments.threads,
        settings=(NO_PREFIX_CACHING,),
    )
    total_tokens = total_differing = 0
    accepted_by_drafter = Counter[str | None]()
    async with cluster(spec, draft_ahead="always", **LONG_TIMEOUTS) as router:
        for kind, base in SAMPLINGS.items():
            sampling = replace(base, max_tokens=arguments.setting_tokens)
            expected: list[Completion] = []
            for name, concurrency in SETTINGS:
                speculation = SPECULATIONS[name]
                label = f"(b) {kind}, {name}, concurrency {min(concurrency, len(texts))}"
                outputs = await complete_all(router, texts, sampling, speculation, concurrency=concurrency, label=label)
                expected = expected or outputs
                num_differing = differing_tokens(outputs, expected)
                num_tokens = sum(len(output.tokens) for output in outputs)
                num_verified = sum(output.stats.verified for output in outputs)
                num_accepted = sum(output.stats.accepted for output in outputs)
                print(
                    f"{label}: {num_differing} of {num_tokens} tokens differ "
                    f"({num_accepted} of {num_verified} draft tokens accepted)",
                    flush=True,
                )
                total_tokens += num_tokens
                total_differing += num_differing
                accepted_by_drafter[speculation.drafter] += num_accepted
        counters = router.snapshot().rounds
    print(f"(b) {counters.drafted_tokens - counters.verified_tokens} draft tokens were not verified")
    num_settings = len(SAMPLINGS) * len(SETTINGS)
    accepted = ", ".join(f"{name} {accepted_by_drafter[name]}" for name in DRAFT_LENGTHS)
    all_accepted = all(accepted_by_drafter[name] for name in DRAFT_LENGTHS)
    return {
        f"(b) no token differs in {num_settings} settings: {total_differing} of {total_tokens}": total_differing == 0,
        f"(b) every drafter had tokens accepted: {accepted}": all_accepted,
        f"(b) drafts made ahead were used: {counters.ahead_hits}": counters.ahead_hits > 0,
    }


def main() -> int:
    options = parser(__doc__)
    # A draft model that is right about half the time exercises both acceptance and rejection. Its speed is irrelevant.
    options.add_argument("--draft-model", default="demo@layers=27", help="draft model in (b) (default: %(default)s)")
    for flag, default, text in (
        ("--prompts", SampleSize(40, quick=8), "number of prompts in (a)"),
        ("--tokens", SampleSize(96, quick=20), "tokens per response in (a)"),
        ("--setting-prompts", SampleSize(12, quick=4), "number of prompts in (b)"),
        ("--setting-tokens", SampleSize(64, quick=12), "tokens per response in (b)"),
    ):
        options.add_argument(flag, type=int, default=default, help=f"{text} (default: %(default)s)")
    options.add_argument("--part", choices=("a", "b", "both"), default="both", help="part to run (default: both)")
    with benchmark_run(options) as arguments:
        started = time.monotonic()
        bars: dict[str, bool] = {}
        if arguments.part in ("a", "both"):
            bars |= asyncio.run(compare_with_transformers(arguments))
        if arguments.part in ("b", "both"):
            bars |= asyncio.run(compare_settings(arguments))
        print(f"finished in {(time.monotonic() - started) / 60:.1f} minutes")
        met = stats.bars(bars)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
