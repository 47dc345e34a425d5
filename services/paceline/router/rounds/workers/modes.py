"""Measures a verifier's steps for the controllers that choose the modes of its drafters.

Speeds count all requests of the verifier, because all of them wait when some do. They leave out the time of prefills,
which no mode shortens.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from paceline.common.types.messages import NGRAM, StepReport, Verdict, VerifyResult
from paceline.common.types.workers import DrafterInfo
from paceline.router.rounds.sessions.session import Session
from paceline.router.rounds.workers.cohorts import Cohorts
from paceline.speculation.controller import Measurement, Mode
from paceline.speculation.mode_choice import ModeChoice

_MIN_STEP_S = 1e-6  # the reports of several steps can arrive together


class _DecodedRounds:
    """The rounds of a step, except those that end a prefill."""

    def __init__(self, stepped: Sequence[tuple[Session, Verdict]], now: float, total_prefill_s: float) -> None:
        self.count = 0
        self.rows = 0
        self.seconds = 0.0  # their sum, without the prefills of earlier steps
        self.has_waited = False
        self.draft_prefill_s = 0.0
        self.saved_rounds: dict[ModeChoice, float] = {}  # by accepted drafts
        for session, verdict in stepped:
            if not session.rounds_on_verifier:
                continue
            self.count += 1
            self.rows += 1
            self.seconds += now - session.times.began_at - (total_prefill_s - session.times.earlier_prefill_s)
            choice = session.slot.choice
            if choice is None:
                continue
            saved = 0.0
            if verdict.verify_len and not verdict.drafter:  # the verifier has its own drafts in every mode
                self.rows += verdict.verify_len
                saved = verdict.accepted if session.head is None else session.head.saved_rounds(verdict.accepted)
            self.saved_rounds[choice] = self.saved_rounds.get(choice, 0.0) + saved
            if session.slot.is_awaited:
                self.has_waited = True
                self.draft_prefill_s = max(self.draft_prefill_s, session.slot.prefill_s)


class VerifierModes:
    def __init__(self, cohorts: Cohorts) -> None:
        self.choices: dict[tuple[DrafterInfo, tuple[Mode, ...]], ModeChoice] = {}
        self._cohorts = cohorts
        self._prefill_s = 0.0  # of all steps so far
        self._last_step_id = 0
        self._priced_load = 0
        self._is_compute_bound = False  # at that load

    def choice(self, drafter: DrafterInfo, modes: tuple[Mode, ...]) -> ModeChoice:
        choice = self.choices.get((drafter, modes))
        if choice is None:
            choice = self.choices[drafter, modes] = ModeChoice(modes)
        self.update(choice)
        return choice

    def describe_choices(self) -> Iterator[tuple[DrafterInfo, str, ModeChoice]]:
        """Yield each choice with the requests that share it. Several drafters can have one model id."""
        num_choices = Counter(drafter for drafter, _ in self.choices)
        for (drafter, modes), choice in self.choices.items():
            possible = f", limited to {' or '.join(modes)}" if num_choices[drafter] > 1 else ""
            yield drafter, f"the drafter {drafter.name}{possible}", choice

    def forget(self, drafters: set[DrafterInfo]) -> None:
        self.choices = {key: choice for key, choice in self.choices.items() if key[0] not in drafters}

    def update(self, choice: ModeChoice) -> None:
        load = self._cohorts.load
        if load != self._priced_load:  # pricing takes too long to repeat in every step
            self._priced_load = load
            self._is_compute_bound = self._cohorts.costs.compute_bound
        choice.update(load, is_compute_bound=self._is_compute_bound)

    def observe_step(
        self, sessions: Mapping[str, Session], results: Sequence[VerifyResult], step: StepReport, now: float
    ) -> None:
        """Call this before the step is committed, so that a new mode applies to the next rounds."""
        cohorts = self._cohorts
        if step.cost_curve:
            self._priced_load = 0
        stepped = [
            (session, result.outcome)
            for result in results
            if (session := sessions.get(result.fence.session_id)) is not None
            and session.verifier is not None
            and session.verifier.epoch == result.fence.lease_epoch
            and isinstance(result.outcome, Verdict)
            and result.outcome.drafter != NGRAM  # its session's second round in this step
        ]
        rounds = _DecodedRounds(stepped, now, self._prefill_s)
        prefill_s = rounds.draft_prefill_s
        if step.tokens > rounds.rows or step.sessions > rounds.count:
            prefill_s += max(0.0, step.duration_us / 1e6 - cohorts.curve.seconds(rounds.rows))
        self._prefill_s += prefill_s
        for session, _ in stepped:
            if session.times.earlier_prefill_s != self._prefill_s:
                session.times.mark_prefills(self._prefill_s)

        # A step that only continues a prefill has no report, so its time is unknown.
        follows_prefill = step.step_id > self._last_step_id + 1 and cohorts.load > cohorts.num_decoding
        self._last_step_id = step.step_id
        batch_size = max(1, rounds.count, cohorts.num_decoding)
        seconds = max(_MIN_STEP_S, rounds.seconds - rounds.count * prefill_s) / batch_size
        plain_token_s = cohorts.curve.seconds(batch_size) / batch_size
        for choice, saved_rounds in rounds.saved_rounds.items():
            # Rounds go on without waiting until the recall of their credit has taken effect.
            is_in_effect = not choice.is_compute_bound and (rounds.has_waited or choice.mode is not Mode.WAITING)
            if is_in_effect and plain_token_s and not follows_prefill:
                plain_s = (rounds.count + saved_rounds) * plain_token_s
                tokens = plain_s / cohorts.curve.seconds(choice.controller.load)  # as if at exactly that load
                choice.controller.observe(Measurement(tokens, seconds, plain_s, rounds.draft_prefill_s))
            self.update(choice)
