"""Speculation statistics from a router's metrics, summed over its replicas."""

from collections import defaultdict
from dataclasses import dataclass, fields
from typing import Any

from paceline.common.types.facts import AheadOutcome
from paceline.telemetry import metrics
from paceline.telemetry.exposition import parse_samples


@dataclass(frozen=True, slots=True)
class DraftCounters:
    """Draft counters since router startup, for one drafter or for all."""

    rounds: float = 0.0  # rounds that verified at least one draft token
    committed: float = 0.0  # tokens committed in those rounds
    accepted: float = 0.0
    rejected: float = 0.0
    trimmed: float = 0.0  # drafted but not verified

    @property
    def tau(self) -> float | None:
        """Mean accepted length, or None if no round has been verified."""
        return self.committed / self.rounds if self.rounds else None

    @property
    def acceptance(self) -> float | None:
        """Fraction of verified draft tokens that were accepted, or None if there are none."""
        verified = self.accepted + self.rejected
        return self.accepted / verified if verified else None

    def as_json(self) -> dict[str, Any]:
        return {
            "rounds": self.rounds,
            "accepted_length": self.tau,
            "acceptance_rate": self.acceptance,
            "trimmed_tokens": self.trimmed,
        }


@dataclass(frozen=True, slots=True)
class AheadCounters:
    """Rounds since router startup whose draft was requested ahead."""

    rounds: float = 0.0
    hits: float = 0.0
    hidden_s: float = 0.0  # estimated draft time that the hits saved

    def as_json(self) -> dict[str, Any]:
        hit_rate = self.hits / self.rounds if self.rounds else None
        return {"rounds": self.rounds, "hit_rate": hit_rate, "hidden_draft_s": self.hidden_s}


@dataclass(frozen=True, slots=True)
class SpeculationStats:
    """One sample of a router's metrics."""

    running: float
    waiting: float
    committed: float  # tokens committed since router startup
    drafters: dict[str, DraftCounters]
    ahead: AheadCounters = AheadCounters()
    calibration_error: float | None = None  # of the worst drafter

    @classmethod
    def read(cls, text: str) -> SpeculationStats:
        """Parse the response of ``GET /metrics``."""
        totals = defaultdict[str, float](float)
        drafters = dict[str, defaultdict[str, float]]()
        hits = 0.0
        calibration_errors = []
        for name, labels, value in parse_samples(text):
            totals[name] += value
            if name == metrics.AHEAD_ROUNDS.name and labels["result"] == AheadOutcome.HIT:
                hits += value
            elif name == metrics.CALIBRATION_ERROR.name:
                calibration_errors.append(value)
            elif "drafter" in labels:
                drafters.setdefault(labels["drafter"], defaultdict(float))[name + labels.get("fate", "")] += value
        drafts = metrics.DRAFT_TOKENS.name
        return cls(
            totals[metrics.RUNNING.name],
            totals[metrics.WAITING.name],
            totals[metrics.COMMITTED_TOKENS.name],
            {
                drafter: DraftCounters(
                    counts[metrics.VERIFY_ROUNDS.name],
                    counts[metrics.VERIFY_ROUND_TOKENS.name],
                    counts[f"{drafts}accepted"],
                    counts[f"{drafts}rejected"],
                    counts[f"{drafts}unverified"],
                )
                for drafter, counts in sorted(drafters.items())
            },
            AheadCounters(totals[metrics.AHEAD_ROUNDS.name], hits, totals[metrics.HIDDEN_DRAFT_TIME.name]),
            max(calibration_errors, default=None),
        )

    @property
    def drafts(self) -> DraftCounters:
        """Totals over all drafters."""
        counters = self.drafters.values()
        return DraftCounters(*(sum(getattr(one, field.name) for one in counters) for field in fields(DraftCounters)))

    def as_json(self, tokens_per_s: float | None) -> dict[str, Any]:
        return {
            "running": self.running,
            "waiting": self.waiting,
            "tokens_per_s": tokens_per_s,
            **self.drafts.as_json(),
            "drafters": {name: drafts.as_json() for name, drafts in self.drafters.items()},
            "draft_ahead": self.ahead.as_json(),
            "calibration_error": self.calibration_error,
        }
