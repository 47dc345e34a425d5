"""The served settings of one target, and the bars on what was predicted for them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from paceline.advisor.advice import Advice, DrafterOption, Estimate, LoadPrediction, TrainingPlan
from paceline.advisor.recommendation import Constraints, recommend

from bench.lib import stats

MAX_ERROR = 0.15
MIN_SHARE_OF_BEST = 0.95
_K_DISTANCE = 2
_NO_TRAINING = TrainingPlan(0.0, 0, 0)  # either way, a recommendation names what to serve until a drafter is trained


class Setting(NamedTuple):
    candidate: DrafterOption
    k: int = 0  # 0 is the default, adaptive length

    def __str__(self) -> str:
        return f"{self.candidate.name}, K = {self.k}" if self.k else self.candidate.name


@dataclass(frozen=True, slots=True)
class LoadCase:
    advice: Advice
    streams: int

    @property
    def recommended(self) -> DrafterOption | None:
        advice = self.advice
        return recommend(advice.target, advice.candidates, Constraints(self.streams), _NO_TRAINING).candidate

    def predictions(self) -> dict[Setting, Estimate]:
        """Every candidate with default settings, and the best one also at and around its best fixed K."""
        loads: dict[DrafterOption, LoadPrediction] = {
            item.candidate: load
            for item in self.advice.candidates
            for load in item.loads
            if load.capacity.streams == self.streams
        }
        best = max(loads, key=lambda candidate: loads[candidate].gain.value)
        by_k = loads[best].gain_by_k
        best_k = max(by_k, key=lambda k: by_k[k].value)
        fixed = {Setting(best, k): by_k[k] for k in (best_k - _K_DISTANCE, best_k, best_k + _K_DISTANCE) if k in by_k}
        return {Setting(candidate): load.gain for candidate, load in loads.items()} | fixed

    def judge(self, served: Mapping[Setting, float]) -> bool:
        met = []
        for setting, predicted in self.predictions().items():
            interval = stats.Interval(predicted.value, predicted.low, predicted.high)
            print(f"{self.streams} streams, {setting}: predicted {interval}, served {served[setting]:.3g}")
            error = abs(predicted.value / served[setting] - 1)
            met.append(stats.goal_at_most(f"{self.streams} streams, {setting}, error", error, MAX_ERROR))
        recommended = self.recommended
        print(f"{self.streams} streams, recommended: {recommended.name if recommended else 'do not speculate'}")
        share = (served[Setting(recommended)] if recommended else 1.0) / max(1.0, *served.values())
        met.append(
            stats.goal_at_least(
                f"{self.streams} streams, recommendation relative to the best setting", share, MIN_SHARE_OF_BEST
            )
        )
        return all(met)

    def correct_losses(self, served: Mapping[Setting, float]) -> Sequence[Setting]:
        """Return the draft models that lose with default settings, were predicted to, and were advised against."""
        return [
            setting
            for setting, predicted in self.predictions().items()
            if setting.candidate.method != "ngram" and not setting.k
            if max(predicted.value, served[setting]) < 1 and self.recommended is None
        ]
