"""Tracks the workers' speed. What verifiers report replaces the profile, and the traffic corrects the result."""

from paceline.autoscaler.planning.observation import Activity, VerifierReport, ratio
from paceline.autoscaler.planning.settings import PerfModel, Profile
from paceline.common.types.moving_average import Ema

ACCEPTANCE_PRIOR_TOKENS = 100  # an interval with fewer evaluated draft tokens moves the acceptance rate little
MAX_UNDRAFTED_ROUNDS = 200  # after this many without a draft, although draft workers are ready, speculation is off
_NOMINAL = Profile()
_PROPORTIONAL_FIELDS = ("context_ms", "draft_ms", "draft_position_ms", "draft_token_ms")


class Performance:
    def __init__(self, given: Profile) -> None:
        self.profile = given  # completed by the verifiers' reports
        self.acceptance: float | None = None  # of a draft token whose predecessors were accepted
        self._given = given
        self._step_ms: dict[int, Ema] = {}  # by rows; a report follows the last few steps, so one may show a stall
        self._step_slowdown = Ema()
        self._draft_slowdown = Ema()
        self._undrafted_rounds = 0.0

    def add_report(self, report: VerifierReport, kv_tokens_per_session: float) -> None:
        given = self._given
        measured: dict[str, object] = {}
        if len(report.step_ms) > 1:  # one point says nothing about the cost of a larger batch
            if not self._step_ms:  # they were relative to the given profile
                self._step_slowdown, self._draft_slowdown = Ema(), Ema()
            self._step_ms = {rows: self._step_ms.get(rows, Ema()) for rows, _ in report.step_ms}
            for rows, step_ms in report.step_ms:
                self._step_ms[rows].add(step_ms)
            curve = measured["step_ms"] = tuple((rows, mean.get(0.0)) for rows, mean in self._step_ms.items())
            # The traffic corrects these times, so they need only start in proportion to the model's size.
            scale = curve[0][1] / _NOMINAL.step_ms[0][1]
            unset = (name for name in _PROPORTIONAL_FIELDS if name not in given.model_fields_set)
            measured |= {name: scale * getattr(_NOMINAL, name) for name in unset}
        if report.step_tokens:
            measured["step_tokens"] = report.step_tokens
        given_sessions = given.max_sessions if "max_sessions" in given.model_fields_set else 0
        limits = given_sessions, report.max_sessions, ratio(report.kv_tokens, kv_tokens_per_session)
        measured["max_sessions"] = max(1, int(min(filter(None, limits), default=given.max_sessions)))
        self.profile = self.profile.model_copy(update=measured)

    def add(self, activity: Activity, context_tokens: float, *, has_draft_workers: bool) -> None:
        """Record an interval. ``context_tokens`` is the mean of a running session."""
        if evaluated := activity.evaluated_tokens:
            previous = self.profile.acceptance[0] if self.acceptance is None else self.acceptance
            weight = evaluated / (evaluated + ACCEPTANCE_PRIOR_TOKENS) / 2
            self.acceptance = previous + weight * (activity.accepted_tokens / evaluated - previous)
            self._undrafted_rounds = 0.0
        elif has_draft_workers:
            self._undrafted_rounds += activity.rounds
        nominal = PerfModel(self.profile)
        if activity.steps and activity.step_s:
            step_context_tokens = context_tokens * activity.rounds / activity.steps
            step_s = nominal.step_s(activity.step_tokens / activity.steps, step_context_tokens)
            self._step_slowdown.add(activity.step_s / activity.steps / step_s)
        # The time of drafting ahead is an estimate, which says nothing about the speed of a run.
        if activity.draft_runs and not activity.ahead_hits and activity.verified_tokens >= activity.rounds > 0:
            sessions_per_run = activity.rounds / activity.draft_runs
            run_s = nominal.draft_s(activity.verified_tokens / activity.rounds, sessions_per_run)
            self._draft_slowdown.add(ratio(activity.draft_s / activity.draft_runs, run_s))

    def model(self) -> PerfModel:
        measured: dict[str, object] = {}
        if self.acceptance is not None:  # the rate of verified tokens already includes the gain from scheduling
            measured = {"acceptance": (self.acceptance,), "confidence_spread": 0.0}
        if self._undrafted_rounds > MAX_UNDRAFTED_ROUNDS:
            measured["k"] = 0
        profile = self.profile.model_copy(update=measured)
        return PerfModel(profile, self._step_slowdown.get(1.0), self._draft_slowdown.get(1.0))
