"""The requests, the table of faults and the bars that the ``chaos`` and ``fleet`` runs share."""

import statistics
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from paceline_client import GenerateOptions, Speculation

from bench.lib import stats
from tests.acceptance.chaos.probes import ProbeClient, ResponseOutcome, ResponseRecord
from tests.e2e.responses import fixed_length_options, fixed_speculation

NUM_CLIENTS = 32
OUTPUT_LENGTHS = (32, 64, 96, 256)
SPECULATIONS = (Speculation(), fixed_speculation("ngram"), fixed_speculation("model"), Speculation("off"))
FAILURES = (ResponseOutcome.LOST, ResponseOutcome.DIFFERENT, ResponseOutcome.TRUNCATED)
MAX_FAILURES_PRINTED = 10


@dataclass(frozen=True, slots=True)
class FaultSpan:
    """The monotonic times at which a fault was injected and at which the cluster had recovered."""

    name: str
    started_at: float
    ended_at: float


def mixed_requests() -> list[tuple[str, GenerateOptions]]:
    """Return one request per client, covering every speculation mode and length, greedy and sampled."""
    samplings = ("greedy", "sampled")
    return [
        (
            f"Number {n}",
            fixed_length_options(samplings[n // 16], SPECULATIONS[(n + n // 4) % 4], OUTPUT_LENGTHS[n // 4 % 4]),
        )
        for n in range(NUM_CLIENTS)
    ]


@contextmanager
def record_fault_span(name: str, spans: list[FaultSpan]) -> Iterator[None]:
    """Append the duration of the block to ``spans``, even if it raises."""
    started_at = time.monotonic()
    try:
        yield
    finally:
        spans.append(FaultSpan(name, started_at, time.monotonic()))


def count_responses(probes: Sequence[ProbeClient]) -> int:
    """Count the responses. HTTP errors are excluded, because retries during an outage produce many."""
    return sum(response.outcome is not ResponseOutcome.HTTP_ERROR for probe in probes for response in probe.responses)


def print_fault_table(probes: Sequence[ProbeClient], spans: Sequence[FaultSpan]) -> None:
    """Print one row per fault, which covers the time until the next fault."""
    responses = [response for probe in probes for response in probe.responses]
    print(f"{'':44}  recovered   requests       stall, s        over the SDK and HTTP       over HTTP")
    print(f"{'fault':44}   after, s    running  median  longest  lost  different  ended by an error  truncated")
    for span, next_at in zip(spans, [*(span.started_at for span in spans[1:]), time.monotonic()], strict=True):
        print(_table_row(span, responses, next_at))


def _table_row(span: FaultSpan, responses: Sequence[ResponseRecord], next_fault_at: float) -> str:
    affected = [
        response
        for response in responses
        if response.outcome is not ResponseOutcome.HTTP_ERROR and response.overlaps(span.started_at, span.ended_at)
    ]
    stalls_s = [response.stall_s(span.started_at, next_fault_at) for response in affected if response.streamed] or [0.0]
    outcomes = Counter(
        response.outcome for response in responses if span.started_at <= response.timestamps[-1] < next_fault_at
    )
    return (
        f"{span.name:44}{span.ended_at - span.started_at:11.1f}{len(affected):11}"
        f"{statistics.median(stalls_s):8.2f}{max(stalls_s):9.2f}"
        f"{outcomes[ResponseOutcome.LOST]:6}{outcomes[ResponseOutcome.DIFFERENT]:11}"
        f"{outcomes[ResponseOutcome.HTTP_ERROR]:19}{outcomes[ResponseOutcome.TRUNCATED]:11}"
    )


def check_response_bars(
    probes: Sequence[ProbeClient], min_responses: int, num_faults: int, *, all_injected: bool
) -> bool:
    """Print the first failures and the bars. Return whether all bars are met."""
    failed = [(probe, response) for probe in probes for response in probe.responses if response.outcome in FAILURES]
    for probe, response in failed[:MAX_FAILURES_PRINTED]:
        print(f"{probe.name}: {response.outcome.value}: {response.detail}")
    outcomes = Counter(response.outcome for _, response in failed)
    num_responses = count_responses(probes)
    num_resumes = sum(response.resumes for probe in probes for response in probe.responses)
    print(f"{num_responses} responses, resumed {num_resumes} times")
    return stats.bars(
        {
            **{f"no response {outcome.value}: {outcomes[outcome]}": not outcomes[outcome] for outcome in FAILURES},
            f"at least {min_responses} responses: {num_responses}": num_responses >= min_responses,
            f"all {num_faults} faults injected:": all_injected,
        }
    )
