"""Chooses between drafting ahead, waiting for drafts and decoding plainly, by their measured speeds at one load.

A mode stays in use until it has lost a few steps' time against the fastest other mode. It then rests for so long that
this loss is a small share of the time, and gets another trial. Decisions depend on past steps alone, so they cannot
change the output.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

WINDOW_STEPS = 128  # over which a speed is averaged
TRIAL_STEPS = 16  # trees take several steps to arrive, and the services as long to work off a backlog
TRIAL_LOSS_STEPS = 1.0  # the time that a mode may lose in a trial, with one request
EXCUSED_STEPS = 2.0  # in addition: outside a trial, or while the drafter catches up
BAD_LUCK_STEPS = 6.0  # at most in addition, for waiting: a run of rejections loses this much even with useful drafts
BAD_LUCK_PER_GAIN = 3.0  # only rounds that gain earn that allowance, so useless or slow drafts get none
TRIAL_SHARE = 1 / 128  # of the time, which the trials of one mode may lose
LONG_REST_STEPS = 1024  # the shortest of a mode other than the first, since switching has unmeasured costs too
MAX_REST_STEPS = 4096
STALL_TOKENS = 16  # a stall counts for at most the usual time of this many tokens
MAX_STEP_SLOWDOWN = 1.25  # that drafting ahead is assumed to cause, by competing with the verifier for CPU time
PLAIN_MARGIN = 1.02  # drafts win a tie, because the next text may suit them better


class Mode(StrEnum):
    AHEAD = "ahead"
    WAITING = "waiting"
    PLAIN = "plain"


@dataclass(slots=True)
class Measurement:
    """One step of an average request, or a decaying sum of them."""

    tokens: float = 0.0
    seconds: float = 0.0
    plain_s: float = 0.0  # the time of that many steps without drafts, by the verifier's step curve
    draft_prefill_s: float = 0.0  # not yet part of ``seconds``: only later steps can repay it

    def add(self, step: Measurement) -> None:
        kept = 1 - 1 / WINDOW_STEPS
        seconds = step.seconds
        if self.tokens > STALL_TOKENS:
            seconds = min(seconds, (step.tokens + STALL_TOKENS) * self.seconds / self.tokens)
        self.tokens = kept * self.tokens + step.tokens
        self.seconds = kept * self.seconds + seconds + (1 - kept) * self.draft_prefill_s
        self.plain_s = kept * self.plain_s + step.plain_s
        self.draft_prefill_s = kept * self.draft_prefill_s + step.draft_prefill_s

    def beats(self, speed: float) -> bool:
        """Whether this mode exceeds ``speed`` even when the draft model's prefills count towards its time."""
        return self.tokens > speed * (self.seconds + self.draft_prefill_s)

    def write_off_prefill(self) -> None:
        self.seconds += self.draft_prefill_s
        self.draft_prefill_s = 0.0

    def as_catching_up(self) -> Measurement:
        """Count a short delay as a prefill: the drafter must first read the text that it lacks."""
        limit_s = EXCUSED_STEPS * self.plain_s / self.tokens
        lost_s = min(max(0.0, self.seconds - self.plain_s), limit_s)
        return Measurement(self.tokens, self.seconds - lost_s, self.plain_s, self.draft_prefill_s + lost_s)


class ModeController:
    """``modes`` are those to choose from, the most promising first."""

    def __init__(self, modes: Sequence[Mode], load: int = 1) -> None:
        self.modes = modes
        self.load = load
        self.mode = modes[0]
        self.measured: dict[Mode, Measurement] = {}  # each since its latest trial
        self._num_steps = 0
        self._entered_at = 0
        self._is_trial = False
        self._bad_luck_steps = 0.0
        self._num_waiting_losses = 0  # since it last gained over a whole window
        self._next_trial_at = dict.fromkeys(modes, float(LONG_REST_STEPS))

    def for_load(self, load: int) -> ModeController:
        """Return a controller that begins in this one's mode. Drafts gain more in a smaller batch, so it rests less."""
        other = ModeController(self.modes, load)
        other.mode = self.mode
        remaining_rest = self._next_trial_at[self.modes[0]] - self._num_steps
        other._next_trial_at[self.modes[0]] = remaining_rest * min(1.0, load / self.load)
        return other

    def retry(self) -> None:
        """Try the first mode at once, because the text may have become predictable."""
        self._enter(self.modes[0], is_trial=True)

    def observe(self, step: Measurement) -> None:
        may_be_behind = self._entered_at > 0 or self.load > 1  # after a rest, or after a burst of prompts
        if self.mode is Mode.WAITING and self._num_steps == self._entered_at and may_be_behind:
            step = step.as_catching_up()
        current = self.measured.setdefault(self.mode, Measurement())
        current.add(step)
        self._num_steps += 1
        steps_in_mode = self._num_steps - self._entered_at
        others = [mode for mode in self.modes if mode is not self.mode]
        # Each round that waits shows its own gain, and can lose several steps' time.
        if not others or (steps_in_mode < TRIAL_STEPS and self.mode is not Mode.WAITING):
            return

        fastest = max(others, key=self.speed)
        speed = self.speed(fastest)
        if self.mode is Mode.WAITING:
            rival_speed = max(speed, step.tokens / step.plain_s)  # a stall may have lowered the measured one
            gain = max(0.0, step.tokens - step.seconds * rival_speed)
            self._bad_luck_steps = min(BAD_LUCK_STEPS, self._bad_luck_steps + BAD_LUCK_PER_GAIN * gain)
        is_trial = self._is_trial and steps_in_mode <= WINDOW_STEPS
        has_lost, lost_steps = self._compare(speed, is_trial=is_trial)
        if has_lost:
            self._rest_after_loss(lost_steps + current.draft_prefill_s * speed, is_trial=is_trial)
            current.write_off_prefill()
            self._enter(fastest, is_trial=False)
        elif steps_in_mode >= TRIAL_STEPS:
            if self.mode is Mode.WAITING and steps_in_mode >= WINDOW_STEPS and current.beats(speed):
                self._num_waiting_losses = 0
            due = [mode for mode in others if self._num_steps >= self._next_trial_at[mode] and self._could_win(mode)]
            if due:
                self._rest(0.0)
                self._enter(due[0], is_trial=True)

    def speed(self, mode: Mode) -> float:
        """Return the tokens per second of an average request, or 0 if they are unknown."""
        last = self.measured.get(mode)
        speed = last.tokens / last.seconds if last else 0.0
        current = self.measured.get(self.mode)
        if mode is not Mode.PLAIN or mode is self.mode or current is None:
            return speed
        # The step curve follows longer contexts and a slower machine, which an old measurement cannot.
        by_curve = current.tokens / current.plain_s
        return min(speed, by_curve * self._step_slowdown()) if last else by_curve

    def _compare(self, other_speed: float, *, is_trial: bool) -> tuple[bool, float]:
        """Return whether the mode in use has lost to that speed, and the lost steps that its rest must make up for."""
        current = self.measured[self.mode]
        lost_steps = current.seconds * other_speed - current.tokens
        if self.mode is Mode.PLAIN:
            return PLAIN_MARGIN * other_speed > self.speed(Mode.PLAIN), lost_steps
        if self.mode is Mode.AHEAD:  # it loses through the services' CPU time, whose jitter no batch averages out
            return lost_steps > TRIAL_LOSS_STEPS + EXCUSED_STEPS, lost_steps
        noise = 1 / math.sqrt(self.load)  # the luck of a batch's requests averages out
        # As in a sequential test, this follows the variance. Each loss makes bad luck a less likely cause of the next.
        lost_steps -= noise**2 * self._bad_luck_steps * 0.5**self._num_waiting_losses
        if not is_trial:
            lost_steps -= noise * EXCUSED_STEPS
        return lost_steps > noise * TRIAL_LOSS_STEPS, lost_steps

    def _step_slowdown(self) -> float:
        return MAX_STEP_SLOWDOWN if self.mode is Mode.AHEAD else 1.0

    def _could_win(self, mode: Mode) -> bool:
        """Plain decoding cannot be faster than the verifier's steps."""
        current = self.measured[self.mode]
        return mode is not Mode.PLAIN or current.plain_s < self._step_slowdown() * current.seconds

    def _rest_after_loss(self, lost_steps: float, *, is_trial: bool) -> None:
        """Outside a trial, a stall, a burst or one hard answer may be to blame, so a trial must soon confirm a loss."""
        is_confirmed = is_trial
        if self.mode is Mode.WAITING:
            self._num_waiting_losses += 1
            is_confirmed |= self._num_waiting_losses > 1 or self.load > 1  # a batch has many answers
        if is_confirmed:
            self._rest(lost_steps)
        elif self.mode is Mode.WAITING:
            self._rest(min(lost_steps, EXCUSED_STEPS))
        else:
            self._next_trial_at[self.mode] = self._num_steps + WINDOW_STEPS

    def _rest(self, lost_steps: float) -> None:
        shortest = WINDOW_STEPS if self.mode is self.modes[0] else LONG_REST_STEPS
        rest_steps = min(max(shortest, lost_steps / TRIAL_SHARE), MAX_REST_STEPS)
        self._next_trial_at[self.mode] = self._num_steps + rest_steps

    def _enter(self, mode: Mode, *, is_trial: bool) -> None:
        self.mode = mode
        self._entered_at = self._num_steps
        self._is_trial = is_trial
        if is_trial:
            self.measured.pop(mode, None)
