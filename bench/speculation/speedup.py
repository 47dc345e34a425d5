"""Measures speedup and accepted length on a folder of prompts, with one file per set.

Speedups are end to end, with one stream, bfloat16 and the default mode, auto, which drafts only when it pays:

- Over plain decoding, in pairs of alternating order (bar: a median of at least 1.4).
- On the prompts with the lowest speedups (bar: at least 0.95). The minimum of many noisy ratios is biased down, so
  these prompts are measured again and judged on the new pairs only.
- Over transformers' generate, in the faster of bfloat16 and float32 (bar: a median of at least 3.2 on processors with
  bfloat16 dot products, and 2.8 on others).

The accepted length τ is measured at a fixed K for the shipped drafter, n-gram lookup and their combination (drafter
auto), both greedily and at temperature 1 in each verification mode. The shipped drafter's greedy τ must average at
least 1.9 and reach 1.4 on every set. The combination must commit at least as many tokens per step as either drafter.

Every greedy or agreement-mode output must equal that of plain decoding.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from paceline.drafters.selection import LOOKUPS
from paceline.evaluation.conversations import ConversationResult, PromptOptions, run_conversation
from paceline.files.prompts import Prompt
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline.speculation.figures import AcceptanceStats, mean
from paceline_client import AsyncClient, Speculation

from bench.lib import machine, stats
from bench.lib.arguments import (
    LONG_DRAFT_DEADLINE,
    NO_GENERATION_CONFIG,
    NO_PREFIX_CACHING,
    PROMPTS,
    SampleSize,
    parser,
    prompt_sets,
)
from bench.lib.in_process import HuggingFace
from bench.lib.progress import Step, progress, track
from bench.lib.report import benchmark_run
from bench.speculation.equality import EqualityCheck

PLAIN = Speculation(mode="off")
# Prompts repeat here, so the continuation drafter would copy earlier responses. ``bench continuation`` measures that.
AUTO = Speculation(mode="auto", drafter="auto", continuations=False)
NGRAM = "ngram"
COMBINED = "auto"
MEAN_TAU_BAR = 1.9
MIN_TAU_BAR = 1.4
SPEEDUP_BAR = 1.4
WORST_SPEEDUP_BAR = 0.95
TRANSFORMERS_BARS = {True: 3.2, False: 2.8}  # by whether the processor has bfloat16 dot products
DTYPE_TRIAL_TOKENS = 32
QUICK_DTYPE_TRIAL_TOKENS = 4
NUM_RETEST_PAIRS = 9  # for each of the slowest prompts

StatsByDomain = Mapping[str, AcceptanceStats]


@dataclass(slots=True)
class Case:
    """One prompt, and its paired plain and speculative results."""

    domain: str
    prompt: Prompt
    plain: list[ConversationResult] = field(default_factory=list)
    auto: list[ConversationResult] = field(default_factory=list)

    @property
    def speedup(self) -> float:
        """The median over the pairs."""
        pairs = zip(self.plain, self.auto, strict=True)
        return statistics.median(plain.seconds / auto.seconds for plain, auto in pairs)

    @property
    def name(self) -> str:
        return f"{self.domain}: {self.prompt.turns[0][:48]!r}, {len(self.plain[0].token_ids)} tokens"


class Bench:
    """The measurements on one cluster. Run ``time_pairs`` on all cases first: the others use its plain outputs."""

    def __init__(self, client: AsyncClient, cases: Sequence[Case], arguments: Namespace, drafter: str) -> None:
        self.client = client
        self.cases = cases
        self.arguments = arguments
        self.drafter = drafter
        self.domains = list(dict.fromkeys(case.domain for case in cases))
        self.options = PromptOptions(max_tokens=arguments.tokens)
        self.equality = EqualityCheck()

    async def time_pairs(self, cases: Sequence[Case], repeats: int, label: str) -> None:
        """Append ``repeats`` plain and speculative results to each case, in alternating order."""
        with progress(label, repeats * len(cases)) as done:
            for repeat in range(repeats):
                for case in cases:
                    for speculation in stats.alternating(repeat, (PLAIN, AUTO)):
                        result = await run_conversation(self.client, case.prompt, speculation, self.options)
                        (case.plain if speculation is PLAIN else case.auto).append(result)
                    self.equality.compare(case.plain[0].token_ids, case.auto[-1].token_ids, case.name)
                    done()

    def check_speedup(self) -> bool:
        print("\nspeedup of auto over plain decoding, one stream")
        for domain in self.domains:
            cases = [case for case in self.cases if case.domain == domain]
            figures = AcceptanceStats(observed for case in cases for result in case.auto for observed in result.rounds)
            drafted_share = statistics.fmean(observed.drafted > 0 for observed in figures.rounds)
            print(
                f"{domain:12} median {stats.spread([case.speedup for case in cases])}, "
                f"{figures.committed_per_step or 0.0:.2f} tokens per target step, {drafted_share:.0%} of rounds drafted"
            )
        median = statistics.median(case.speedup for case in self.cases)
        return stats.at_least("median speedup over plain decoding", median, SPEEDUP_BAR)

    async def check_slowest_prompts(self) -> bool:
        slowest = sorted(self.cases, key=lambda case: case.speedup)[: self.arguments.suspects]
        if not slowest:
            return stats.at_least("speedup on the worst prompt (needs --suspects)", None, WORST_SPEEDUP_BAR)
        num_pairs = stats.MIN_REPEATS if self.arguments.quick else NUM_RETEST_PAIRS
        retests = [Case(case.domain, case.prompt) for case in slowest]
        await self.time_pairs(retests, num_pairs, "slowest prompts")
        speedups = []
        print(f"the {len(retests)} prompts with the lowest speedups, {num_pairs} new pairs each (95 % intervals)")
        for first, case in zip(slowest, retests, strict=True):
            speedup = stats.ratio([result.seconds for result in case.plain], [result.seconds for result in case.auto])
            print(f"  {case.name}: first {first.speedup:.3f}, again {speedup}")
            speedups.append(speedup)
        return stats.at_least("speedup on the worst prompt", min(speedups, key=float), WORST_SPEEDUP_BAR)

    async def check_over_transformers(self, baseline: HuggingFace) -> bool:
        cases = self._first_cases(self.arguments.hugging_face)
        trial_tokens = QUICK_DTYPE_TRIAL_TOKENS if self.arguments.quick else DTYPE_TRIAL_TOKENS
        await baseline.choose([await self._prompt_token_ids(cases[0])], trial_tokens)
        our_rates = []
        baseline_rates = []
        for case in track(cases, "transformers"):
            result = await run_conversation(self.client, case.prompt, AUTO, self.options)
            token_ids, seconds = await baseline.greedy(await self._prompt_token_ids(case), self.arguments.tokens)
            our_rates.append(result.tokens_per_second)
            baseline_rates.append(len(token_ids) / seconds)
        name = f"speedup over transformers generate, {len(cases)} prompts"
        if len(cases) >= stats.MIN_REPEATS:
            print(f"mean {name}: {stats.ratio(our_rates, baseline_rates)}")
        median = statistics.median(ours / theirs for ours, theirs in zip(our_rates, baseline_rates, strict=True))
        return stats.at_least(f"median {name}", median, TRANSFORMERS_BARS[machine.has_bf16_dots()])

    async def check_accepted_lengths(self) -> bool:
        """Measure the greedy τ of each drafter on each set."""
        table: dict[str, StatsByDomain] = {}
        for name in (self.drafter, NGRAM, COMBINED):
            # The combination picks a drafter by its estimated time, which depends on the load.
            concurrency = 1 if name == COMBINED else self.arguments.together
            results = await self._run_all(self.cases, self._fixed_k(name), self.options, f"τ of {name}", concurrency)
            for case, result in zip(self.cases, results, strict=True):
                self.equality.compare(case.plain[0].token_ids, result.token_ids, f"{name}, {case.name}")
            table[name] = self._stats_by_domain(self.cases, results)
        k = self.arguments.draft_tokens
        print(f"\naccepted length τ, greedy, K = {k} (in parentheses, tokens per target step over all rounds)")
        self._print_table(table)
        taus = [table[self.drafter][domain].tau or 0.0 for domain in self.domains]
        met = stats.at_least(f"τ of {self.drafter}, mean over sets", statistics.fmean(taus), MEAN_TAU_BAR)
        met &= stats.at_least(f"τ of {self.drafter}, minimum over sets", min(taus), MIN_TAU_BAR)
        # τ counts only rounds with drafts, and lookup drafts only on a match, so drafters are compared over all rounds.
        per_step = {
            name: mean([figures.committed_per_step for figures in column.values()]) or 0.0
            for name, column in table.items()
        }
        best_single = max(per_step[self.drafter], per_step[NGRAM])
        bar_name = "tokens per target step of the combination, mean over sets"
        return stats.at_least(bar_name, per_step[COMBINED], best_single) and met

    async def print_sampled_lengths(self) -> None:
        """Measure τ at temperature 1 in both verification modes."""
        cases = self._first_cases(self.arguments.sampled_limit)
        concurrency = self.arguments.together
        for mode in ("agreement", "rejection"):
            options = replace(self.options, temperature=1.0, verification_mode=mode, seed=7)
            label = f"temperature 1, {mode}"
            # Rejection mode preserves only the distribution, so it has no plain output to compare with.
            plain = []
            if mode == "agreement":
                plain = await self._run_all(cases, PLAIN, options, f"{label}, plain", concurrency)
            table: dict[str, StatsByDomain] = {}
            for name in (self.drafter, NGRAM, COMBINED):
                results = await self._run_all(cases, self._fixed_k(name), options, f"{label}, {name}", concurrency)
                table[name] = self._stats_by_domain(cases, results)
                if plain:
                    for case, expected, result in zip(cases, plain, results, strict=True):
                        self.equality.compare(expected.token_ids, result.token_ids, f"{label}, {name}, {case.name}")
            print(f"\naccepted length τ, {label} ({len(cases)} prompts)")
            self._print_table(table)

    def _fixed_k(self, drafter: str) -> Speculation:
        k = self.arguments.draft_tokens
        return Speculation(mode="fixed", max_draft_tokens=k, drafter=drafter, continuations=False)

    async def _run_all(
        self, cases: Sequence[Case], speculation: Speculation, options: PromptOptions, label: str, concurrency: int
    ) -> list[ConversationResult]:
        slots = asyncio.Semaphore(concurrency)

        async def run_case(index: int, case: Case, done: Step) -> ConversationResult:
            # Each case has its own seed, because sessions in one batch should not share sampling noise.
            seeded = replace(options, seed=options.seed + index)
            async with slots:
                result = await run_conversation(self.client, case.prompt, speculation, seeded)
                done()
                return result

        with progress(label, len(cases)) as done:
            return list(await asyncio.gather(*(run_case(index, case, done) for index, case in enumerate(cases))))

    async def _prompt_token_ids(self, case: Case) -> tuple[int, ...]:
        """Tokenize a prompt with the cluster's tokenizer and chat template."""
        messages = case.prompt.messages()
        generation = await self.client.generate(messages=messages, max_tokens=1, speculation=PLAIN)
        return generation.started.prompt_token_ids

    def _first_cases(self, per_domain: int) -> list[Case]:
        groups = ([case for case in self.cases if case.domain == domain] for domain in self.domains)
        return [case for group in groups for case in group[:per_domain]]

    def _stats_by_domain(self, cases: Sequence[Case], results: Sequence[ConversationResult]) -> StatsByDomain:
        return {
            domain: AcceptanceStats(
                observed
                for case, result in zip(cases, results, strict=True)
                if case.domain == domain
                for observed in result.rounds
            )
            for domain in self.domains
        }

    def _print_table(self, columns: Mapping[str, StatsByDomain]) -> None:
        print(f"{'':12}" + "".join(f"{name:>18}" for name in columns))
        for domain in self.domains:
            print(f"{domain:12}" + "".join(f"{_cell(column[domain]):>18}" for column in columns.values()), flush=True)


def _cell(figures: AcceptanceStats) -> str:
    if figures.tau is None or figures.committed_per_step is None:
        return "–"
    return f"{figures.tau:.2f} ({figures.committed_per_step:.2f})"


def trained_drafter(drafters: Sequence[str]) -> str:
    """Pick the cluster's hidden-state drafter, or else its draft model. Raises ValueError if it has neither."""
    models = [name for name in drafters if name not in {*LOOKUPS, COMBINED}]
    if not models or COMBINED not in drafters:
        raise ValueError(f"expected a cluster with ngram, a model and auto, got drafters {', '.join(drafters)}")
    return next((name for name in models if name != "model"), models[0])


async def measure(arguments: Namespace) -> bool:
    sets = prompt_sets(arguments.prompts, arguments.limit)
    cases = [Case(domain, prompt) for domain, prompts in sets.items() for prompt in prompts]
    spec = ClusterSpec(
        model=arguments.model,
        drafter_checkpoint=arguments.drafter_checkpoint,
        threads=arguments.threads,
        settings=(NO_PREFIX_CACHING, LONG_DRAFT_DEADLINE, NO_GENERATION_CONFIG, *arguments.set),
    )
    print("loading the models and starting the cluster", file=sys.stderr)
    baseline = await HuggingFace.start(arguments.model, arguments.threads) if arguments.hugging_face else None
    async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
        (model,) = await client.models()
        bench = Bench(client, cases, arguments, arguments.drafter or trained_drafter(model.drafters))
        warm_up = [Case(case.domain, case.prompt) for case in cases[:: max(1, len(cases) // 4)]]
        await bench.time_pairs(warm_up, 1, "warm-up")
        await bench.time_pairs(cases, arguments.repeats, "plain and speculative pairs")
        met = bench.check_speedup()
        met &= await bench.check_slowest_prompts()
        if baseline is not None:
            met &= await bench.check_over_transformers(baseline)
        met &= await bench.check_accepted_lengths()
        if arguments.sampled_limit:
            await bench.print_sampled_lengths()
        return bench.equality.judge() and met


def build_parser() -> ArgumentParser:
    options = parser(__doc__)

    def add_count(flag: str, default: SampleSize | int, text: str) -> None:
        options.add_argument(flag, type=int, default=default, metavar="N", help=f"{text} (default: %(default)s)")

    add = options.add_argument
    add("--prompts", type=Path, default=PROMPTS, metavar="FOLDER", help="prompt sets (default: bench/prompts)")
    add("--drafter-checkpoint", type=Path, metavar="FOLDER", help="drafter to load (default: the shipped one)")
    add("--drafter", default="", help="name of the drafter to judge (default: the cluster's trained drafter)")
    add("--set", action="append", default=[], metavar="SERVICE.KEY=VALUE", help="override a cluster setting")
    add_count("--limit", SampleSize(40, quick=1), "maximum prompts per set")
    add_count("--tokens", SampleSize(128, quick=32), "output tokens per request")
    add_count("--draft-tokens", 7, "K for the accepted lengths")
    add_count("--repeats", SampleSize(2, quick=1), "timed pairs per prompt")
    add_count("--suspects", SampleSize(6, quick=1), "prompts with the lowest speedups to measure again")
    add_count("--hugging-face", SampleSize(3, quick=1), "prompts per set to compare with transformers; 0 skips this")
    add_count("--sampled-limit", SampleSize(10, quick=1), "prompts per set at temperature 1; 0 skips this")
    add_count("--together", 4, "concurrent requests in the untimed phases")
    return options


def main() -> int:
    with benchmark_run(build_parser()) as arguments:
        met = asyncio.run(measure(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
