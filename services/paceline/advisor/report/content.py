"""The wording and tables that the terminal and HTML reports share. Each renderer escapes the strings itself."""

from dataclasses import dataclass

from paceline.advisor.advice import Advice, Capacity, Estimate, LoadPrediction
from paceline.terminal.sizes import format_bytes

MISSING = "–"
GAIN_EXPLAINED = "Gain is speed relative to plain decoding: below 1 is a loss. Ranges are 95 % intervals."


@dataclass(frozen=True, slots=True)
class Table:
    title: str
    caption: str
    header: list[str]
    rows: list[list[str]]
    label_columns: int = 1  # leading columns that identify a row


def labelled(advice: Advice, title: str) -> str:
    return f"{title} (ESTIMATE, not measured)" if advice.costs.is_estimate else title


def counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def interval(gain: Estimate | None) -> str:
    return f"{gain.value:.2f} ({gain.low:.2f}–{gain.high:.2f})" if gain else MISSING


def summary(advice: Advice) -> dict[str, str]:
    target, prompts = advice.target, sum(kind.num_prompts for kind in advice.kinds)
    return {
        "Target": ", ".join(filter(None, (target.model_id, target.weights, f"{target.engine} engine"))),
        "Answers": f"{counted(prompts, 'prompt')}; {advice.answers}",
        "Step costs": advice.costs.description,
    }


def headline(advice: Advice) -> str:
    chosen = advice.recommendation
    if chosen.action == "speculate" and chosen.candidate:
        return f"Speculate with {chosen.candidate.name}"
    return chosen.action.capitalize()


def recommendation_facts(advice: Advice) -> dict[str, str]:
    chosen = advice.recommendation
    facts = {"Load": counted(chosen.streams, "concurrent request")}
    if chosen.action == "train a drafter":
        facts["Until then"] = f"speculate with {chosen.candidate.name}" if chosen.candidate else "plain decoding"
    if chosen.action in {"use a published head", "use a draft pool"}:
        facts["Without it"] = f"speculate with {chosen.candidate.name}" if chosen.candidate else "plain decoding"
        return facts
    if chosen.gain:
        facts["Estimated gain" if advice.costs.is_estimate else "Predicted gain"] = interval(chosen.gain)
    if chosen.candidate:
        fixed = f"the best fixed K is {chosen.num_draft_tokens}" if chosen.num_draft_tokens else "every fixed K loses"
        facts["Draft length"] = f"adaptive; {fixed}"
    if plan := chosen.training:
        facts["After training"] = f"a gain of about {plan.assumed_gain:.2f}, from an assumed acceptance rate"
        facts["Target cache"] = f"{format_bytes(plan.cache_bytes)} for {counted(plan.cache_tokens, 'token')}"
    return facts


def sources(advice: Advice) -> dict[str, str]:
    candidates = [entry.candidate for entry in advice.candidates] + [entry.candidate for entry in advice.skipped]
    return {candidate.name: candidate.source for candidate in candidates if candidate.source}


def at_recommended_load(advice: Advice) -> dict[str, LoadPrediction]:
    streams = advice.recommendation.streams
    return {
        entry.candidate.name: load
        for entry in advice.candidates
        for load in entry.loads
        if load.capacity.streams == streams
    }


def draft_lengths(advice: Advice) -> list[int]:
    return sorted({k for load in at_recommended_load(advice).values() for k in load.gain_by_k})


def tables(advice: Advice) -> dict[str, Table]:
    """Return the tables that have content, by topic: load, kind and k."""
    result = {"load": _by_load(advice)}
    if loads := at_recommended_load(advice):
        where = f"at {counted(advice.recommendation.streams, 'stream')}"
        result["kind"] = Table(
            labelled(advice, f"Gain by kind of prompt {where}"),
            "The gain of each kind's requests within the mixed traffic.",
            ["Kind", "Prompts", *loads],
            [
                [
                    kind.kind,
                    f"{kind.num_prompts:,}",
                    *(interval(at.gain_by_kind.get(kind.kind)) for at in loads.values()),
                ]
                for kind in advice.kinds
            ],
        )
        lengths = draft_lengths(advice)
        result["k"] = Table(
            labelled(advice, f"Gain by draft length {where}"),
            "K is a fixed number of draft tokens per round. By default, Paceline adapts the length.",
            ["Candidate", "Adaptive", *(f"K={k}" for k in lengths)],
            [
                [
                    name,
                    *(f"{gain.value:.2f}" if gain else MISSING for gain in (at.gain, *map(at.gain_by_k.get, lengths))),
                ]
                for name, at in loads.items()
            ],
        )
    return result


def _by_load(advice: Advice) -> Table:
    rows = []
    for index, plain in enumerate(advice.plain):
        rows.append([str(plain.streams), "plain decoding", "1.00", *_capacity(plain), MISSING])
        for entry in advice.candidates:
            load = entry.loads[index]
            gains = {k: gain.value for k, gain in sorted(load.gain_by_k.items()) if gain.value > 1}
            best = str(max(gains, key=gains.__getitem__, default="none"))
            rows.append(
                [str(plain.streams), entry.candidate.name, interval(load.gain), *_capacity(load.capacity), best]
            )
    price = advice.hourly_price
    unit = "in machine-hours" if price is None else f"at {price:g} per machine-hour"
    return Table(
        labelled(advice, "Gain, cost and memory by load"),
        f"Streams are concurrent requests. Cost is per million output tokens, {unit}.",
        ["Streams", "Candidate", "Gain", "Tokens/s", "Cost", "Memory", "Best fixed K"],
        rows,
        label_columns=2,
    )


def _capacity(capacity: Capacity) -> list[str]:
    rates = (capacity.tokens_per_second, capacity.cost_per_million_tokens)
    return [
        *(f"{rate:,.0f}" if rate >= 99.95 else f"{rate:#.3g}" for rate in rates),
        format_bytes(capacity.memory_bytes),
    ]
