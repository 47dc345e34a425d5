"""The wording and tables that the terminal and HTML reports share. Each renderer escapes the strings itself."""

from dataclasses import dataclass

from paceline.common.terminal.sizes import format_bytes
from paceline.evaluation.advisor.advice import Advice, Capacity, Confirmation, Estimate, LoadPrediction, TrainingPlan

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
    action = (
        f"speculate with {chosen.candidate.name}"
        if chosen.action == "speculate" and chosen.candidate
        else chosen.action
    )
    return f"Cannot tell; the best guess is: {action}" if chosen.doubt else action[0].upper() + action[1:]


def recommendation_facts(advice: Advice) -> dict[str, str]:
    chosen = advice.recommendation
    facts = {"Load": counted(chosen.streams, "concurrent request")}
    if chosen.doubt:
        facts["Doubt"] = chosen.doubt
    if chosen.action in {"use a published head", "use a draft pool"}:
        facts["Without it"] = f"speculate with {chosen.candidate.name}" if chosen.candidate else "plain decoding"
        return facts
    if chosen.gain:
        origin = "Measured" if chosen.is_measured else "Estimated" if advice.costs.is_estimate else "Predicted"
        facts[f"{origin} gain"] = interval(chosen.gain)
    if chosen.candidate:
        fixed = f"K = {chosen.num_draft_tokens} is the best" if chosen.num_draft_tokens else "every K loses"
        facts["Draft length"] = f"adaptive; by the prediction for fixed lengths, {fixed}"
    return facts


def training_idea(plan: TrainingPlan) -> str:
    return (
        f"Not tested: a trained drafter could gain about {plan.assumed_gain:.1f}, at an assumed acceptance rate. "
        f"Its target cache takes {format_bytes(plan.cache_bytes)} for {counted(plan.cache_tokens, 'token')}. "
        "To try it, replace PROMPTS with as many of your prompts as you have:"
    )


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
    """Return the tables that have content, by topic: load, kind, k and measured."""
    result = {"load": _by_load(advice)}
    if loads := at_recommended_load(advice):
        where = f"at {counted(advice.recommendation.streams, 'stream')}"
        result["kind"] = Table(
            labelled(advice, f"Predicted gain by kind of prompt {where}"),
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
            labelled(advice, f"Predicted gain by draft length {where}"),
            "K is a fixed number of draft tokens per round. The adaptive default is about as good as the best.",
            ["Candidate", *(f"K={k}" for k in lengths)],
            [
                [name, *(f"{gain.value:.2f}" if gain else MISSING for gain in map(at.gain_by_k.get, lengths))]
                for name, at in loads.items()
            ],
        )
    if advice.confirmation is not None:
        result["measured"] = _measured(advice.confirmation, advice.recommendation.streams)
    return result


def _measured(confirmation: Confirmation, streams: int) -> Table:
    plain_rate = confirmation.plain_tokens_per_second
    rows = [["plain decoding", "1.00", f"{plain_rate:.1f}", str(confirmation.candidates[0].turns)]]
    rows += [
        [each.candidate.name, interval(each.gain), f"{plain_rate * each.gain.value:.1f}", str(each.turns)]
        for each in confirmation.candidates
    ]
    caption = (
        "Whole requests with default settings, which include drafts from the answers to other prompts. "
        "Tokens/s are those of one request. A candidate that has clearly lost gets no further turns."
    )
    return Table(
        f"Measured gain at {counted(streams, 'stream')}", caption, ["Candidate", "Gain", "Tokens/s", "Turns"], rows
    )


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
        labelled(advice, "Predicted gain, cost and memory by load"),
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
