"""Plausible ``Advice`` values for the tests of its renderers."""

from collections.abc import Sequence
from dataclasses import replace

from paceline.evaluation.advisor.advice import (
    Action,
    Advice,
    CandidatePrediction,
    Capacity,
    CostSource,
    DrafterOption,
    Estimate,
    KindSummary,
    LoadPrediction,
    Recommendation,
    SkippedCandidate,
    Target,
    TrainingPlan,
)

NAMES = ("SmolLM2-135M-Instruct", "SmolLM2-360M-Instruct", "ngram", "self")
KINDS = ("chat", "code", "extraction", "math", "summarisation")
SOURCE = "https://example.org/models/draft"
COMMAND = "paceline up --model HuggingFaceTB/SmolLM2-1.7B-Instruct --draft-model HuggingFaceTB/SmolLM2-135M-Instruct"
HOSTILE = (
    "\"'></title></text></svg><img src=x onerror=alert(1)><script>alert(1)</script>&amp;{{7*7}}\x1b[2J\n\u202e\ud800"
)
HOSTILE_SHOWN = HOSTILE.partition("\x1b")[0] + r"\x1b[2J\n\u202e\ud800"


def sample_advice(
    names: Sequence[str] = NAMES,
    kinds: Sequence[str] = KINDS,
    streams: Sequence[int] = (1, 8, 32),
    action: Action = "speculate",
    *,
    is_estimate: bool = False,
    trains: bool = False,
) -> Advice:
    """Later candidates gain less and have a smaller largest K; higher loads gain less, down to losses."""
    candidates = tuple(
        CandidatePrediction(
            DrafterOption(name, "model", name, SOURCE if rank == 0 else ""),
            {k: 1 + k / 3 for k in range(1, max(2, 9 - rank))},
            tuple(_load(rank, count, kinds) for count in streams),
        )
        for rank, name in enumerate(names)
    )
    chosen = Recommendation(action, streams[0], "No other setting is predicted to be faster at this load.", (COMMAND,))
    if candidates and action != "do not speculate":
        chosen = replace(
            chosen, candidate=candidates[0].candidate, gain=candidates[0].loads[0].gain, num_draft_tokens=3
        )
    if trains:
        chosen = replace(chosen, training=TrainingPlan(2.1, 2_000_000, 12 * 2**30, ("paceline train",)))
    return Advice(
        Target("HuggingFaceTB/SmolLM2-1.7B-Instruct", "SmolLM2-1.7B-Instruct", "int8"),
        "generated at temperature 0, up to 128 tokens",
        tuple(KindSummary(kind, 12, 80.0, 110.0) for kind in kinds),
        CostSource("from a data sheet" if is_estimate else "measured on this machine (2 threads)", is_estimate),
        None,
        tuple(_capacity(count, 1, 0) for count in streams),
        candidates,
        (SkippedCandidate(DrafterOption("Qwen3-0.6B", "model"), "its tokenizer differs from the target's"),),
        chosen,
        ("Some answers reached the token limit.",),
        {"generate": 60.0},
    )


def hostile_advice() -> Advice:
    """Every field that holds a user's text holds markup, terminal controls and a lone surrogate."""
    advice = sample_advice([HOSTILE], [HOSTILE], trains=True)
    return replace(
        advice,
        target=Target(HOSTILE, HOSTILE, HOSTILE),
        answers=HOSTILE,
        costs=CostSource(HOSTILE),
        skipped=(
            SkippedCandidate(DrafterOption(f"a{HOSTILE}", "model", source="javascript:alert(1)"), HOSTILE),
            SkippedCandidate(DrafterOption("b", "model", source=f"{SOURCE}{HOSTILE}"), HOSTILE),
        ),
        recommendation=replace(advice.recommendation, reason=HOSTILE, commands=(HOSTILE,)),
        notes=(HOSTILE,),
    )


def _around(value: float) -> Estimate:
    return Estimate(value, 0.94 * value, 1.06 * value)


def _capacity(streams: int, gain: float, extra_bytes: int) -> Capacity:
    speed = 12 * streams**0.7 * gain
    return Capacity(streams, speed, 1e6 / 3600 / speed, 2**31 + streams * 2**25 + extra_bytes)


def _load(rank: int, streams: int, kinds: Sequence[str]) -> LoadPrediction:
    gain = 0.8 + 0.9 / (1 + 0.6 * rank) / streams**0.4
    return LoadPrediction(
        _capacity(streams, gain, 2**28),
        _around(gain),
        {kind: _around(gain * (0.8 + (3 * index + rank) % 5 / 10)) for index, kind in enumerate(kinds)},
        {k: _around(gain * (0.97 - 0.015 * (k - 3) ** 2)) for k in range(1, max(2, 9 - rank))},
    )


SAMPLES = {
    "typical": sample_advice(),
    "estimate": sample_advice(trains=True, is_estimate=True),
    "losses": sample_advice(streams=(64, 256), action="do not speculate"),
    "no candidates": sample_advice(names=(), action="do not speculate"),
    "one of each": sample_advice(NAMES[:1], KINDS[:1], (1,)),
    "many": sample_advice([f"draft-{n}" for n in range(10)], [f"kind {n}" for n in range(30)], range(1, 33)),
    "long names": sample_advice(["W" * 300, "checkpoints/" * 20], ["W" * 300, "要約" * 40]),
    "hostile": hostile_advice(),
}
