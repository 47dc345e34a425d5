"""The results of an evaluation, the figures that follow from them, and their JSON."""

import dataclasses
import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from paceline_client import Model

from paceline.common.files.prompts import Prompt
from paceline.evaluation.conversations import ConversationResult, PromptOptions
from paceline.evaluation.paired import Timings
from paceline.evaluation.turns import batches
from paceline.speculation.calibration import fit_temperatures, survival_ece
from paceline.speculation.cost import CostCurve
from paceline.speculation.figures import AcceptanceStats, ObservedRound, mean

PLAIN = "plain"  # the variant without speculation
DEFAULT = "default"  # the variant that names no drafter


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
        self.model: Model | None = None

    def begin(self, model: Model, drafters: Sequence[str]) -> None:
        self.model = model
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
        return Cost(draft, step, predicted, self.speedup(variant, domain))

    def tokens_per_second(self, variant: str, domain: str | None = None) -> float | None:
        """Return output tokens per second of request time, which includes prefill."""
        results = self._results(variant, domain)
        return _ratio(sum(len(result.token_ids) for result in results), sum(result.seconds for result in results))

    def speedup(self, variant: str, domain: str | None = None) -> float | None:
        return _ratio(self.tokens_per_second(variant, domain), self.tokens_per_second(PLAIN, domain))

    def timings(self, variant: str) -> Timings:
        results = self._results(variant, None)
        turns = [results[batch.start : batch.stop] for batch in batches(len(results), self.concurrency)]
        tokens = [sum(len(result.token_ids) for result in turn) for turn in turns]
        return Timings(tokens, [sum(result.seconds for result in turn) for turn in turns])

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
        points = self.model.cost_curve if self.model is not None else ()
        curve = CostCurve(points)
        sessions = self.concurrency
        return mean(
            [_ratio(curve.seconds(sessions * (1 + round_.verified)), curve.seconds(sessions)) for round_ in rounds]
        )

    # JSON -------------------------------------------------------------------------------------------------------

    def record(self) -> dict[str, Any]:
        """Return all results in the format of ``--json``."""
        return {
            "model": self.model.id if self.model is not None else None,
            "numerics_class": self.model.numerics_class if self.model is not None else None,
            "identical_text": self.model.identical_text if self.model is not None else None,
            "ask": dataclasses.asdict(self.options),
            "speculation": self.speculation,
            "together": self.concurrency,
            "prompts": {domain: sum(prompt.domain == domain for prompt in self.complete) for domain in self.domains},
            "prompts_digest": self.prompts_digest,
            "interrupted": len(self.complete) < len(self.prompts),
            "tokens_per_second": {variant: self.tokens_per_second(variant) for variant in self.variants},
            "turns": {variant: dataclasses.asdict(self.timings(variant)) for variant in self.variants},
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
