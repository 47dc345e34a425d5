"""Speculative decoding metrics: accepted length, acceptance rates and acceptance by position."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ObservedRound:
    drafted: int
    verified: int
    accepted: int
    committed: int
    drafter: str = ""
    confidence: tuple[float, ...] = ()  # one per draft token, or empty

    def __post_init__(self) -> None:
        assert 0 <= self.accepted <= self.verified <= self.drafted, self
        assert not self.confidence or len(self.confidence) >= self.verified, self


class AcceptanceStats:
    """Aggregates over rounds. A ratio is None when its denominator is zero."""

    def __init__(self, rounds: Iterable[ObservedRound]) -> None:
        self.rounds = tuple(rounds)
        self.verify_rounds = tuple(observed for observed in self.rounds if observed.verified)

    @property
    def tau(self) -> float | None:
        """Accepted length τ: tokens committed per round that verified drafts, including the corrected or bonus one."""
        return _ratio(sum(observed.committed for observed in self.verify_rounds), len(self.verify_rounds))

    @property
    def committed_per_step(self) -> float | None:
        """Committed tokens per round, over all rounds."""
        return _ratio(sum(observed.committed for observed in self.rounds), len(self.rounds))

    @property
    def over_drafted(self) -> float | None:
        """Accepted tokens as a fraction of drafted tokens."""
        return _ratio(self._accepted, sum(observed.drafted for observed in self.rounds))

    @property
    def over_verified(self) -> float | None:
        """Accepted tokens as a fraction of verified tokens."""
        return _ratio(self._accepted, sum(observed.verified for observed in self.rounds))

    @property
    def _accepted(self) -> int:
        return sum(observed.accepted for observed in self.rounds)

    @property
    def positions(self) -> int:
        """The largest number of draft tokens verified in one round."""
        return max((observed.verified for observed in self.rounds), default=0)

    def num_rounds_reaching(self, position: int) -> int:
        """Count the rounds that verified this 0-based position and accepted all earlier ones."""
        return sum(observed.verified > position and observed.accepted >= position for observed in self.rounds)

    def acceptance(self) -> tuple[float | None, ...]:
        """Return the acceptance rate at each position, given that all earlier positions were accepted."""
        accepted = [sum(observed.accepted > position for observed in self.rounds) for position in range(self.positions)]
        return tuple(_ratio(count, self.num_rounds_reaching(position)) for position, count in enumerate(accepted))

    def survival(self) -> tuple[float, ...]:
        """Return, for each position, the probability that all draft tokens up to it are accepted."""
        survivals: list[float] = []
        for rate in self.acceptance():
            survivals.append((survivals[-1] if survivals else 1.0) * (rate or 0.0))
        return tuple(survivals)


def mean(values: Sequence[float | None]) -> float | None:
    """Return the mean of the values that are not None."""
    present = [value for value in values if value is not None]
    return _ratio(sum(present), len(present))


def _ratio(numerator: float, denominator: float) -> float | None:
    return numerator / denominator if denominator else None
