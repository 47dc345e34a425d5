"""Ranks candidates by the times of their turns. It reads no clock."""

from collections.abc import Mapping, Sequence

from paceline.evaluation.advisor.advice import Confirmation, DrafterOption, Estimate, MeasuredCandidate
from paceline.evaluation.paired import Timings, margin

PLAIN = "plain decoding"
MIN_TURNS_TO_LOSE = 8
LOSING_CONFIDENCE = 0.99  # stricter than the report's, because it is tested after every turn
_UNKNOWN_MARGIN = 2.0  # of a gain from too few turns


class Contest:
    """Compares drafters' throughput on the same prompts, and eliminates those significantly slower than the best."""

    def __init__(self, candidates: Sequence[DrafterOption]) -> None:
        self._candidates = {candidate.name: candidate for candidate in candidates}
        self._timings = dict.fromkeys((PLAIN, *self._candidates), Timings((), ()))
        self.running = list(self._timings)

    def add_turn(self, turn: Mapping[str, tuple[float, float]]) -> None:
        """Record the tokens and seconds of each name that is running."""
        for name, (tokens, seconds) in turn.items():
            before = self._timings[name]
            self._timings[name] = Timings((*before.tokens, tokens), (*before.seconds, seconds))
        if len(self._timings[PLAIN].tokens) >= MIN_TURNS_TO_LOSE:
            leader = self._leader()
            self.running = [
                name for name in self.running if name == PLAIN or not self._beats(leader, name, LOSING_CONFIDENCE)
            ]

    def result(self, *, was_busy: bool) -> Confirmation:
        leader = self._leader()
        others = sorted(self._candidates.keys() - {leader}, key=lambda name: (-self._gain(name).value, name))
        measured = tuple(
            MeasuredCandidate(self._candidates[name], self._gain(name), len(self._timings[name].tokens))
            for name in (leader, *others)
        )
        rivals = tuple(name for name in others if name in self.running and not self._beats(leader, name))
        return Confirmation(self._timings[PLAIN].rate, measured, rivals, was_busy)

    def _leader(self) -> str:
        return max((name for name in self.running if name != PLAIN), key=lambda name: self._timings[name].rate)

    def _beats(self, winner: str, loser: str, confidence: float = 0.95) -> bool:
        ours, theirs = self._timings[winner], self._timings[loser]
        factor = margin([ours], [theirs], confidence)
        return factor is not None and ours.rate > factor * theirs.rate

    def _gain(self, name: str) -> Estimate:
        own = self._timings[name]
        plain = self._timings[PLAIN].first(len(own.tokens))
        gain = own.rate / plain.rate
        factor = margin([own], [plain]) or _UNKNOWN_MARGIN
        return Estimate(gain, gain / factor, gain * factor)
