"""Checks that committed tokens follow the target's distribution for every sampling option and verification mode.

A five-token table model generates responses under many seeds through the real path: model drafter, session, verifier
and engine step, with some drafts made ahead. Their exact distribution is known, so chi-square
tests can check

- the marginal distribution at every position;
- the joint distribution of adjacent positions;
- the token that follows a rejection, given all tokens before it.

The bars: no test fails, and every planted bug is detected. With fresh seeds, all tests together would raise a false
alarm in one run of a hundred (Bonferroni correction); the seeds are fixed. The planted bugs show the tests' power:
a target that is off by 1 % in total variation, and a drafter that misreports its distribution. --quick has a sixteenth
of the draws, so it plants four times the bias.

Both sides use the server's logits processors, which tests/unit checks against an independent reference.
"""

import gc
import math
import os
import sys
import time
from argparse import Namespace
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass, replace
from multiprocessing import get_context

import torch
from paceline.common.types.messages import TokenSource
from paceline.common.types.params import SamplingParams, VerificationMode
from scipy.stats import chi2

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from tests.acceptance.table_model import (
    MAX_TOKENS,
    PAD,
    BiasedEngine,
    Case,
    MisreportingDrafter,
    NoRepeats,
    Response,
    ResponseDistribution,
    Tokens,
    counts_after_rejections,
    exact_distributions,
    generate,
    make_drafter,
    make_target,
    pad_response,
)

FALSE_ALARM_RATE = 0.01  # of all tests together
MIN_EXPECTED_COUNT = 5.0  # rarer outcomes are pooled into one cell
TESTS_PER_JOB = 2 * MAX_TOKENS  # the marginals, the adjacent pairs, and one for rejections
PLANTED_BIAS = 0.01  # total variation distance
QUICK_PLANTED_BIAS = 0.04  # the detectable bias grows with 1 / sqrt(draws)
PLAIN = SamplingParams(max_tokens=MAX_TOKENS, ignore_eos=True)
COMBINED = replace(
    PLAIN,
    temperature=1.3,
    top_k=4,
    top_p=0.95,
    min_p=0.05,
    repetition_penalty=1.2,
    presence_penalty=0.3,
    logit_bias=((1, 0.5),),
    stop_token_ids=(3,),
    min_tokens=2,
    bad_words=((0, 1),),
)
CASES = {
    case.name: case
    for case in (
        Case("plain", PLAIN),
        Case("temperature 0.7", replace(PLAIN, temperature=0.7)),
        Case("top-k 3", replace(PLAIN, top_k=3)),
        Case("top-p 0.8", replace(PLAIN, top_p=0.8)),
        Case("min-p 0.3", replace(PLAIN, min_p=0.3)),
        Case("repetition penalty 1.5", replace(PLAIN, repetition_penalty=1.5)),
        Case("presence penalty 0.8", replace(PLAIN, presence_penalty=0.8)),
        Case("frequency penalty 0.6", replace(PLAIN, frequency_penalty=0.6)),
        Case("logit bias", replace(PLAIN, logit_bias=((0, -1.0), (2, 1.5)))),
        Case("stop token", replace(PLAIN, stop_token_ids=(3,))),
        Case("min tokens 3", replace(PLAIN, stop_token_ids=(3,), min_tokens=3)),
        Case("bad words", replace(PLAIN, bad_words=((2,), (0, 1), (1, 3, 0)))),
        Case("grammar", PLAIN, grammar=NoRepeats),
        Case("logprobs", replace(PLAIN, logprobs=2)),
        Case("all together", COMBINED),
    )
}


@dataclass(frozen=True, slots=True)
class Job:
    """One case in one verification mode, possibly with a planted bug."""

    case: str
    mode: VerificationMode
    min_draws: int  # committed tokens
    target_bias: float = 0.0
    misreport: bool = False

    @property
    def is_planted(self) -> bool:
        return bool(self.target_bias) or self.misreport

    @property
    def name(self) -> str:
        mode = self.mode.name.lower()
        if self.target_bias:
            return f"PLANTED target off by {self.target_bias:.0%}, {mode}"
        return f"PLANTED misreported q, {mode}" if self.misreport else f"{self.case}, {mode}"


@dataclass(frozen=True, slots=True)
class JobResult:
    job: Job
    num_draws: int
    num_accepted: int
    pvalues: dict[str, float]  # the smallest of each kind of test

    def deviates(self, significance: float) -> bool:
        return min(self.pvalues.values()) < significance

    def line(self, significance: float) -> str:
        pvalues = ", ".join(f"{kind} {pvalue:.2g}" for kind, pvalue in self.pvalues.items())
        return (
            f"{self.job.name:46} {self.num_draws:7} draws, {self.num_accepted / self.num_draws:4.0%} accepted; "
            f"smallest p: {pvalues}{'  DEVIATES' if self.deviates(significance) else ''}"
        )


def chi_square(observed: Sequence[float], expected: Sequence[float]) -> tuple[float, int]:
    """Return the statistic and its degrees of freedom, after pooling the rare cells."""
    common = [(o, e) for o, e in zip(observed, expected, strict=True) if e >= MIN_EXPECTED_COUNT]
    rare = [(o, e) for o, e in zip(observed, expected, strict=True) if e < MIN_EXPECTED_COUNT]
    cells = common + ([(sum(o for o, _ in rare), sum(e for _, e in rare))] if rare else [])
    if any(e == 0 and o > 0 for o, e in cells):
        return math.inf, 1
    cells = [(o, e) for o, e in cells if e > 0]
    return sum((o - e) ** 2 / e for o, e in cells), len(cells) - 1


def chi_square_pvalue(statistic: float, dof: int) -> float:
    """Without degrees of freedom there is a single cell, which cannot deviate."""
    return float(chi2.sf(statistic, dof)) if dof else 1.0


def pvalue_at(responses: Sequence[Tokens], distribution: ResponseDistribution, positions: slice) -> float:
    """Test the tokens at ``positions`` of the padded responses."""
    expected: dict[Tokens, float] = {}
    for tokens, probability in distribution.items():
        expected[tokens[positions]] = expected.get(tokens[positions], 0.0) + probability * len(responses)
    counts = Counter(tokens[positions] for tokens in responses)
    cells = expected.keys() | counts.keys()
    return chi_square_pvalue(*chi_square([counts[c] for c in cells], [expected.get(c, 0.0) for c in cells]))


def pvalue_after_rejections(responses: Sequence[Response], next_token: dict[Tokens, torch.Tensor]) -> float:
    """Test the tokens that follow corrected tokens, conditional on their prefixes."""
    total_statistic = 0.0
    total_dof = 0
    for prefix, counts in counts_after_rejections(responses).items():
        expected = [probability * counts.total() for probability in next_token[prefix].tolist()]
        statistic, dof = chi_square([counts[token] for token in range(len(expected))], expected)
        total_statistic += statistic
        total_dof += dof
    return chi_square_pvalue(total_statistic, total_dof)


def run_job(job: Job) -> JobResult:
    torch.set_num_threads(1)
    gc.freeze()  # keeps the collector from repeatedly scanning the objects that torch creates on import
    case = CASES[job.case]
    case = replace(case, params=replace(case.params, verification_mode=job.mode))
    distribution, next_token = exact_distributions(case)
    engine = BiasedEngine(job.target_bias) if job.target_bias else make_target()
    drafter = make_drafter(MisreportingDrafter) if job.misreport else make_drafter()
    mean_length = sum(p * sum(token != PAD for token in tokens) for tokens, p in distribution.items())
    margin = max(0.01, 4.4 / math.sqrt(job.min_draws))  # several standard deviations, because lengths are random
    responses = list(generate(case, math.ceil(job.min_draws / mean_length * (1 + margin)), engine, drafter))
    padded = [pad_response(response.tokens) for response in responses]
    pvalues = {
        "marginal": min(pvalue_at(padded, distribution, slice(i, i + 1)) for i in range(MAX_TOKENS)),
        "joint": min(pvalue_at(padded, distribution, slice(i, i + 2)) for i in range(MAX_TOKENS - 1)),
        "after rejection": pvalue_after_rejections(responses, next_token),
    }
    sources = [source for response in responses for source in response.sources]
    return JobResult(job, len(sources), sources.count(TokenSource.ACCEPTED), pvalues)


def make_jobs(min_draws: int, only: Sequence[str], planted_bias: float) -> list[Job]:
    modes = (VerificationMode.AGREEMENT, VerificationMode.REJECTION)
    return [
        *(Job(name, mode, min_draws) for name in CASES for mode in modes if not only or name in only),
        *(Job("plain", mode, min_draws, target_bias=planted_bias) for mode in modes),
        Job("plain", VerificationMode.REJECTION, min_draws, misreport=True),
    ]


def measure(arguments: Namespace) -> bool:
    started = time.monotonic()
    jobs = make_jobs(arguments.draws, arguments.only, QUICK_PLANTED_BIAS if arguments.quick else PLANTED_BIAS)
    num_planted = sum(job.is_planted for job in jobs)
    num_cases = len(jobs) - num_planted
    significance = FALSE_ALARM_RATE / (num_cases * TESTS_PER_JOB)
    print(f"{num_cases} cases with {TESTS_PER_JOB} tests each; a test fails at p < {significance:.1g}", flush=True)
    results = []
    with ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool, progress("cases", len(jobs)) as step:
        for future in as_completed([pool.submit(run_job, job) for job in jobs]):
            results.append(future.result())
            print(results[-1].line(significance), flush=True)
            step()
    print(f"finished in {(time.monotonic() - started) / 60:.1f} minutes")
    deviating = [result.job for result in results if result.deviates(significance)]
    num_detected = sum(job.is_planted for job in deviating)
    num_failed = len(deviating) - num_detected
    fewest_draws = min(result.num_draws for result in results)
    return stats.bars(
        {
            f"no case deviates from the target's distribution: {num_failed} of {num_cases}": num_failed == 0,
            f"every planted bug is detected: {num_detected} of {num_planted}": num_detected == num_planted,
            f"at least {arguments.draws} draws per case: {fewest_draws}": fewest_draws >= arguments.draws,
        }
    )


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument(
        "--draws",
        type=int,
        default=SampleSize(200_000, quick=12_500),
        help="committed tokens per case and mode (default: %(default)s)",
    )
    options.add_argument(
        "--only", action="append", default=[], choices=CASES, help="run only this case; may be repeated"
    )
    options.add_argument(
        "--jobs", type=int, default=min(2, os.cpu_count() or 1), help="worker processes (default: %(default)s)"
    )
    with benchmark_run(options) as arguments:
        met = measure(arguments)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
