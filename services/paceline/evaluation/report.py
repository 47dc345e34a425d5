"""Evaluation results, as text tables and as JSON."""

import dataclasses
import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from paceline_client import Model

from paceline.evaluation.conversations import ConversationResult, PromptOptions
from paceline.files.prompts import Prompt
from paceline.speculation.calibration import fit_temperatures, survival_ece
from paceline.speculation.cost import CostCurve
from paceline.speculation.figures import AcceptanceStats, ObservedRound, mean
from paceline.types.capabilities import UP_TO_ROUNDING

PLAIN = "plain"  # the variant without speculation
CONTINUATION = "continuation"  # drafts from earlier responses, including those of earlier runs
MISSING = "–"
Table = Sequence[Sequence[str]]  # the first row is the header


@dataclass(slots=True)
class Case:
    """A prompt and, once all variants have finished, its result for each variant."""

    domain: str
    prompt: Prompt
    results: dict[str, ConversationResult] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost and speed-up of drafting. The field names are JSON keys."""

    draft: float | None  # draft wait per round, relative to the verify wait of a plain round
    step: float | None  # verify step time relative to a plain step, from the cost curve
    predicted: float | None  # speed-up predicted from the two costs
    measured: float | None  # wall-clock speed-up over plain decoding


class Evaluation:
    """Prompts, the variants that they run with (plain decoding and each drafter), and the resulting metrics.

    ``speculation`` is a draft length or "auto".
    """

    def __init__(self, *, speculation: str, concurrency: int, options: PromptOptions) -> None:
        self.speculation = speculation
        self.concurrency = concurrency
        self.options = options
        self.prompts: list[Case] = []
        self.variants: tuple[str, ...] = (PLAIN,)
        self._model: Model | None = None

    def begin(self, model: Model, drafters: Sequence[str]) -> None:
        self._model = model
        self.variants = (PLAIN, *drafters)

    @property
    def drafters(self) -> tuple[str, ...]:
        return self.variants[1:]

    @property
    def complete(self) -> list[Case]:
        """Prompts for which every variant has finished."""
        return [prompt for prompt in self.prompts if prompt.results]

    @property
    def domains(self) -> list[str]:
        return list(dict.fromkeys(prompt.domain for prompt in self.complete))

    @property
    def prompts_digest(self) -> str:
        """Identifies the text that is sent and its order, which sets the seeds. File names and formats do not count."""
        return digest([(case.prompt.system, case.prompt.turns[: self.options.turns]) for case in self.prompts])

    # Figures ----------------------------------------------------------------------------------------------------

    def rounds(self, variant: str, domain: str | None = None) -> list[ObservedRound]:
        """Return a variant's rounds for one domain, or for all."""
        return [round_ for result in self._results(variant, domain) for round_ in result.rounds]

    def figures(self, variant: str, domain: str | None = None) -> AcceptanceStats:
        return AcceptanceStats(self.rounds(variant, domain))

    def cost(self, variant: str, domain: str | None = None) -> Cost:
        """Return a variant's costs, assuming that ``concurrency`` requests are batched in each step."""
        plain = self._results(PLAIN, domain)
        drafted = self._results(variant, domain)
        rounds = self.rounds(variant, domain)
        plain_s = _ratio(sum(result.verify_wait_s for result in plain), sum(len(result.rounds) for result in plain))
        draft = _ratio(_ratio(sum(result.draft_wait_s for result in drafted), len(rounds)), plain_s)
        step = self._step(rounds)
        per_step = AcceptanceStats(rounds).committed_per_step
        predicted = None if draft is None or step is None else _ratio(per_step, draft + step)
        seconds = sum(result.seconds for result in drafted)
        return Cost(draft, step, predicted, _ratio(sum(result.seconds for result in plain), seconds))

    def tokens_per_second(self, variant: str) -> float | None:
        """Return output tokens per second of request time, which includes prefill."""
        results = self._results(variant, None)
        return _ratio(sum(len(result.token_ids) for result in results), sum(result.seconds for result in results))

    def calibration(self, variant: str) -> tuple[float | None, float | None, tuple[float, ...]]:
        """Return the ECE before and after temperature scaling, and the temperatures.

        Temperatures are fitted on half of the prompts; both errors are measured on the other half.
        """
        fit, rest = (
            [
                round_
                for prompt in self.complete[start::2]
                for round_ in prompt.results[variant].rounds
                if round_.confidence
            ]
            for start in (0, 1)
        )
        found = fit_temperatures(fit)
        return survival_ece(rest), survival_ece(rest, found), found

    def differing(self) -> int | None:
        """Count outputs that differ from plain decoding. None for rejection sampling, where they may differ."""
        if self.options.temperature > 0 and self.options.verification_mode == "rejection":
            return None
        return sum(
            prompt.results[variant].token_ids != prompt.results[PLAIN].token_ids
            for prompt in self.complete
            for variant in self.drafters
        )

    def _results(self, variant: str, domain: str | None) -> list[ConversationResult]:
        return [prompt.results[variant] for prompt in self.complete if domain in {None, prompt.domain}]

    def _step(self, rounds: Sequence[ObservedRound]) -> float | None:
        points = self._model.cost_curve if self._model is not None else ()
        curve = CostCurve(points)
        sessions = self.concurrency
        return mean(
            [_ratio(curve.seconds(sessions * (1 + round_.verified)), curve.seconds(sessions)) for round_ in rounds]
        )

    # Text -------------------------------------------------------------------------------------------------------

    def text(self, *, markdown: bool) -> str:
        differing = self.differing()
        parts = [
            self._header(),
            format_table(self.accepted_lengths(), markdown=markdown),
            format_table(self.totals(), markdown=markdown),
            format_table(self.by_position(), markdown=markdown),
        ]
        if CONTINUATION in self.drafters:
            parts.append(
                f"{CONTINUATION} drafts from this tenant's earlier answers. If these prompts have run before, its "
                "figures are those of exact repeats."
            )
        if differing is not None:
            results = len(self.complete) * len(self.drafters)
            exact = self._model is None or self._model.identical_text
            claim = "" if exact else f" This engine is {UP_TO_ROUNDING}, so a near-tie can change the text."
            parts.append(f"{differing} of {results} completions differ from plain decoding.{claim}")
        return "\n\n".join(parts)

    def _header(self) -> str:
        model = self._model.id if self._model is not None else ""
        mode = "greedy" if self.options.temperature == 0 else f"temperature {self.options.temperature:g}"
        drafts = "adaptive draft length" if self.speculation == "auto" else f"K = {self.speculation}"
        return (
            f"{model}, {len(self.complete)} prompts, {mode}, {self.options.verification_mode} mode, {drafts}, "
            f"max tokens {self.options.max_tokens}, concurrency {self.concurrency}"
        )

    def accepted_lengths(self) -> Table:
        """τ by drafter and domain, with committed tokens per target step over all rounds in brackets."""
        rows = [["τ (committed per step)", *self.domains, "mean"]]
        for variant in self.drafters:
            found = [self.figures(variant, domain) for domain in self.domains]
            both = [(stats.tau, stats.committed_per_step) for stats in found]
            both.append((mean([tau for tau, _ in both]), mean([step for _, step in both])))
            rows.append([variant, *(f"{format_number(tau)} ({format_number(step)})" for tau, step in both)])
        return rows

    def totals(self) -> Table:
        """Rates, costs and calibration by drafter, over all domains."""
        rows = [
            [
                "overall",
                "accepted of drafted",
                "of verified",
                "draft cost",
                "step cost",
                "predicted",
                "measured",
                "ECE",
                "ECE scaled",
            ]
        ]
        for variant in self.drafters:
            figures, cost = self.figures(variant), self.cost(variant)
            before, after, _ = self.calibration(variant)
            values = (cost.draft, cost.step, cost.predicted, cost.measured)
            rates = [_percent(figures.over_drafted), _percent(figures.over_verified)]
            rows.append(
                [variant, *rates, *map(format_number, values), format_number(before, 3), format_number(after, 3)]
            )
        return rows

    def by_position(self) -> Table:
        """Conditional acceptance by draft position."""
        found = {variant: self.figures(variant).acceptance() for variant in self.drafters}
        num_positions = max(map(len, found.values()), default=0)
        rows = [["accepted at position", *(str(index + 1) for index in range(num_positions))]]
        for variant, rates in found.items():
            rows.append([variant, *(_percent(rate) for rate in rates), *[MISSING] * (num_positions - len(rates))])
        return rows

    def record(self) -> dict[str, Any]:
        """Return all results in the format of ``--json``."""
        return {
            "model": self._model.id if self._model is not None else None,
            "numerics_class": self._model.numerics_class if self._model is not None else None,
            "identical_text": self._model.identical_text if self._model is not None else None,
            "ask": dataclasses.asdict(self.options),
            "speculation": self.speculation,
            "together": self.concurrency,
            "prompts": {domain: sum(prompt.domain == domain for prompt in self.complete) for domain in self.domains},
            "prompts_digest": self.prompts_digest,
            "interrupted": len(self.complete) < len(self.prompts),
            "tokens_per_second": {variant: self.tokens_per_second(variant) for variant in self.variants},
            "differing_answers": self.differing(),
            "drafters": {variant: self._record(variant) for variant in self.drafters},
        }

    def _record(self, variant: str) -> dict[str, Any]:
        before, after, found = self.calibration(variant)
        return {
            "all": self._domain_record(variant, None),
            "domains": {domain: self._domain_record(variant, domain) for domain in self.domains},
            "calibration": {"ece": before, "ece_scaled": after, "temperatures": found},
        }

    def _domain_record(self, variant: str, domain: str | None) -> dict[str, Any]:
        figures = self.figures(variant, domain)
        return {
            "tau": figures.tau,
            "committed_per_step": figures.committed_per_step,
            "acceptance_over_drafted": figures.over_drafted,
            "acceptance_over_verified": figures.over_verified,
            "acceptance_by_position": figures.acceptance(),
            "survival_by_position": figures.survival(),
            "rounds": len(figures.rounds),
            "verify_rounds": len(figures.verify_rounds),
            "cost": dataclasses.asdict(self.cost(variant, domain)),
        }


def digest(value: object) -> str:
    """Return the SHA-256 of a JSON value."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def _ratio(numerator: float | None, denominator: float | None) -> float | None:
    """A very fast model has steps that are measured as taking no time."""
    return numerator / denominator if numerator is not None and denominator else None


def format_number(value: float | None, digits: int = 2) -> str:
    return MISSING if value is None else f"{value:.{digits}f}"


def _percent(value: float | None) -> str:
    return MISSING if value is None else f"{100 * value:.0f} %"


def format_table(rows: Table, *, markdown: bool) -> str:
    if markdown:
        lines = [f"| {' | '.join(row)} |" for row in rows]
        return "\n".join([lines[0], f"| --- |{' ---: |' * (len(rows[0]) - 1)}", *lines[1:]])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(
        "  ".join(cell.ljust(width) if index == 0 else cell.rjust(width) for index, (cell, width) in enumerate(cells))
        for cells in (list(zip(row, widths, strict=True)) for row in rows)
    )
