"""An evaluation's results as tables, each with an explanation."""

from paceline.common.types.capabilities import UP_TO_ROUNDING
from paceline.evaluation.paired import margin
from paceline.evaluation.report import DEFAULT, PLAIN, Evaluation
from paceline.evaluation.tables import MISSING, Table, format_number, format_percent, format_table
from paceline.speculation.figures import mean

MAX_POSITIONS = 12  # that fit a line; a lookup drafts many more
_SPEED_COLUMNS = (
    "speed-up and tokens/s: of whole requests, including prefill; tokens/s are those of one request\n"
    "tokens per round: 1 without drafts; accepted: the share of draft tokens that the target kept"
)
_DEFAULT_ROW = f"{DEFAULT}: what a request gets that names no drafter, with drafts from the other prompts' answers"
_LENGTHS = "τ counts only the rounds that had drafts. The figure in brackets counts all rounds."
_POSITIONS = "A position's rate counts the drafts whose earlier tokens were all accepted."


def render(evaluation: Evaluation, *, markdown: bool) -> str:
    legend = "\n".join([_SPEED_COLUMNS, *[_DEFAULT_ROW] * (DEFAULT in evaluation.drafters)])
    parts = [_header(evaluation), format_table(_speeds(evaluation), markdown=markdown)]
    parts.append("\n".join(f"- {line}" for line in legend.splitlines()) if markdown else legend)
    if len(evaluation.domains) > 1:
        parts.append(format_table(_speedups_by_domain(evaluation), markdown=markdown))
    parts += [format_table(_accepted_lengths(evaluation), markdown=markdown), _LENGTHS]
    parts += [format_table(_by_position(evaluation), markdown=markdown), _POSITIONS]
    if (differing := evaluation.differing()) is not None:
        results = len(evaluation.complete) * len(evaluation.drafters)
        exact = evaluation.model is None or evaluation.model.identical_text
        claim = "" if exact else f" This engine is {UP_TO_ROUNDING}, so a near-tie can change the text."
        parts.append(f"{differing} of {results} completions differ from plain decoding.{claim}")
    return "\n\n".join(parts)


def _header(evaluation: Evaluation) -> str:
    options = evaluation.options
    model = evaluation.model.id if evaluation.model is not None else ""
    mode = "greedy" if options.temperature == 0 else f"temperature {options.temperature:g}"
    drafts = "adaptive draft length" if evaluation.speculation == "auto" else f"K = {evaluation.speculation}"
    return (
        f"{model}, {len(evaluation.complete)} prompts, {mode}, {options.verification_mode} mode, {drafts}, "
        f"max tokens {options.max_tokens}, concurrency {evaluation.concurrency}"
    )


def _speeds(evaluation: Evaluation) -> Table:
    rows = [["drafter", "speed-up", "95 % interval", "tokens/s", "tokens per round", "accepted"]]
    for variant in evaluation.variants:
        figures, speedup = evaluation.figures(variant), evaluation.speedup(variant)
        factor = None if variant == PLAIN else margin([evaluation.timings(variant)], [evaluation.timings(PLAIN)])
        rows.append(
            [
                variant,
                format_number(speedup),
                f"{speedup / factor:.2f}–{speedup * factor:.2f}" if speedup and factor else MISSING,
                format_number(evaluation.tokens_per_second(variant), 1),
                format_number(figures.committed_per_step),
                format_percent(figures.over_drafted),
            ]
        )
    return rows


def _speedups_by_domain(evaluation: Evaluation) -> Table:
    domains = evaluation.domains
    speedups = {variant: [evaluation.speedup(variant, domain) for domain in domains] for variant in evaluation.drafters}
    return [["speed-up", *domains], *([variant, *map(format_number, found)] for variant, found in speedups.items())]


def _accepted_lengths(evaluation: Evaluation) -> Table:
    rows = [["accepted length τ", *evaluation.domains, "mean"]]
    for variant in evaluation.drafters:
        found = [evaluation.figures(variant, domain) for domain in evaluation.domains]
        both = [(stats.tau, stats.committed_per_step) for stats in found]
        both.append((mean([tau for tau, _ in both]), mean([step for _, step in both])))
        rows.append([variant, *(f"{format_number(tau)} ({format_number(step)})" for tau, step in both)])
    return rows


def _by_position(evaluation: Evaluation) -> Table:
    found = {variant: evaluation.figures(variant).acceptance()[:MAX_POSITIONS] for variant in evaluation.drafters}
    num_positions = max(map(len, found.values()), default=0)
    rows = [["accepted at position", *(str(index + 1) for index in range(num_positions))]]
    for variant, rates in found.items():
        rows.append([variant, *map(format_percent, rates), *[MISSING] * (num_positions - len(rates))])
    return rows
