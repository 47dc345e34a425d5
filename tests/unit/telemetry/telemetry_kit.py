"""Requests, rounds, runs and steps as the services describe them, for the tests of their spans."""

from paceline.common.types.facts import DraftPart, DraftRun, RoundFact, StepPart, StepRun
from paceline.common.types.messages import (
    Finish,
    FinishReason,
    RoundStats,
    StepReport,
    TokenSource,
    Trace,
    Verdict,
    round_trace,
)
from paceline.common.types.requests import Committed, Completed, Request, SamplingRequest, Waits

A, C, B = TokenSource.ACCEPTED, TokenSource.CORRECTED, TokenSource.BONUS
REQUEST = Request(
    request_id="r-1",
    model="demo",
    messages=(("user", "hi"),),
    sampling=SamplingRequest(temperature=0.7, top_k=40, top_p=0.9, seed=7, max_tokens=12),
    tenant="acme",
)
CALLER = Trace("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "vendor=value")
UNSAMPLED = Trace(CALLER.traceparent[:-2] + "00")


def fact(
    request: Trace, count: int = 3, *, number: int = 9, last: TokenSource = C, model: str = "big", small: str = "small"
) -> RoundFact:
    """Build a round of session ``s`` that commits ``count`` tokens, all but the last of them accepted drafts."""
    committed = Committed(
        index=4,
        verdict=Verdict(
            tokens=tuple(range(100, 100 + count)),
            sources=(A,) * (count - 1) + (last,),
            verify_len=count,
            accepted=count - 1,
            verifier_model_id=model,
        ),
        round_id=number,
        lease_epoch=2,
        drafted=count,
        drafter="model",
        proposer_model_id=small,
    )
    trace = round_trace(request, number)
    return RoundFact("s", trace, number, committed, 0.5, False, Waits(1, 2, 0, 3), draft_worker="d:1", verifier="t:1")


def lost(request: Trace, number: int) -> RoundFact:
    """Build a round that ended without a verdict."""
    return RoundFact("s", round_trace(request, number), number, None)


def completed() -> Completed:
    stats = RoundStats()
    stats.add(Verdict((1, 2, 3), (A, A, C), 3, 2), drafted=3, missed=False)
    return Completed(Finish(FinishReason.STOP), prompt_tokens=5, completion_tokens=3, stats=stats)


def run(*traces: Trace, error: str = "") -> DraftRun:
    drafts = tuple(DraftPart(trace, "s", 9, asked=4, drafted=3) for trace in traces)
    return DraftRun("model", "small", 1_000, 2_000, drafts, error)


def part(trace: Trace, number: int = 0) -> StepPart:
    return StepPart(trace, f"s{number}", "r-1", "acme", 9, rows=4, verify_len=3, accepted=2)


def step(*parts: StepPart, error: str = "") -> StepRun:
    return StepRun(StepReport(77, len(parts), 4 * len(parts), 900), "big", 3_000, 4_000, parts, error)
