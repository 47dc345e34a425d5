"""What a router's metrics say about speculation, all its replicas together."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import Any

from paceline.telemetry import metrics
from paceline.telemetry.exposition import samples


@dataclass(frozen=True, slots=True)
class Drafts:
    """What became of drafts since the routers started: one drafter's, or everybody's."""

    rounds: float = 0.0  # that verified some
    committed: float = 0.0  # tokens of these rounds
    accepted: float = 0.0
    rejected: float = 0.0

    @property
    def tau(self) -> float | None:
        """The accepted length; None before the first."""
        return self.committed / self.rounds if self.rounds else None

    @property
    def acceptance(self) -> float | None:
        """Accepted over verified; None before the first."""
        verified = self.accepted + self.rejected
        return self.accepted / verified if verified else None

    def as_json(self) -> dict[str, Any]:
        """Plain values."""
        return {"rounds": self.rounds, "accepted_length": self.tau, "acceptance_rate": self.acceptance}


@dataclass(frozen=True, slots=True)
class Speculating:
    """One look at a router."""

    running: float
    waiting: float
    committed: float  # tokens, since the routers started
    drafters: dict[str, Drafts]

    @classmethod
    def read(cls, text: str) -> Speculating:
        """Of what ``GET /metrics`` tells."""
        totals, drafters = defaultdict[str, float](float), dict[str, defaultdict[str, float]]()
        for name, labels, value in samples(text):
            totals[name] += value
            if "drafter" in labels:
                drafters.setdefault(labels["drafter"], defaultdict(float))[name + labels.get("fate", "")] += value
        drafts = metrics.DRAFT_TOKENS.name
        return cls(
            totals[metrics.RUNNING.name],
            totals[metrics.WAITING.name],
            totals[metrics.COMMITTED_TOKENS.name],
            {
                drafter: Drafts(
                    counts[metrics.VERIFY_ROUNDS.name],
                    counts[metrics.VERIFY_ROUND_TOKENS.name],
                    counts[f"{drafts}accepted"],
                    counts[f"{drafts}rejected"],
                )
                for drafter, counts in sorted(drafters.items())
            },
        )

    @property
    def drafts(self) -> Drafts:
        """Everybody's."""
        each = self.drafters.values()
        return Drafts(
            sum(one.rounds for one in each),
            sum(one.committed for one in each),
            sum(one.accepted for one in each),
            sum(one.rejected for one in each),
        )

    def as_json(self, tokens_per_s: float | None) -> dict[str, Any]:
        """Plain values, with the speed between two looks."""
        return {
            "running": self.running, "waiting": self.waiting, "tokens_per_s": tokens_per_s, **self.drafts.as_json(),
            "drafters": {name: drafts.as_json() for name, drafts in self.drafters.items()},
        }  # fmt: skip
