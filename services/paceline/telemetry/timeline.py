"""Divides the time of one request into consecutive phases. Times are Unix nanoseconds."""

from collections import Counter
from dataclasses import dataclass, field

from paceline.common.types.facts import DRAINING, RoundFact, VerifierChange
from paceline.telemetry import names
from paceline.telemetry.stretch import Stretch

MIN_WAIT_NS = 20_000_000  # a wait for a step or two explains nothing, so it counts only towards the totals
_WAITS = frozenset({names.QUEUE, names.VERIFIER_QUEUE, names.CACHE_LOAD, names.DRAFT_WAIT, names.ENCODE_IMAGES})


@dataclass(slots=True)
class Phase:
    name: str
    start_ns: int
    end_ns: int = 0
    attributes: dict[str, str | int] = field(default_factory=dict)
    error: str = ""
    stretch: Stretch | None = None  # of a decode phase, from its first round on


class Timeline:
    """A decode phase ends with the round that brings it to ``stretch_tokens``."""

    def __init__(self, start_ns: int, stretch_tokens: int) -> None:
        self.totals_ns: Counter[str] = Counter()  # by name of the phase
        self.first_token_ns = 0
        self.num_failovers = 0
        self.ended: list[Phase] = []  # until they are taken
        self._stretch_tokens = stretch_tokens
        self._current = Phase(names.QUEUE, start_ns)
        self._last_commit_ns = 0

    def take_ended(self) -> list[Phase]:
        ended, self.ended = self.ended, []
        return ended

    def begin(self, name: str, at_ns: int) -> None:
        """End the current phase, and begin another."""
        self.end(at_ns)
        self._current = Phase(name, self._current.end_ns)

    def end(self, at_ns: int) -> None:
        phase = self._current
        phase.end_ns = max(phase.start_ns, at_ns)  # some times come from a verifier's clock
        duration_ns = phase.end_ns - phase.start_ns
        self.totals_ns[phase.name] += duration_ns
        if phase.name in _WAITS and duration_ns < MIN_WAIT_NS:
            return
        if phase.name == names.DECODE and phase.stretch is None:
            return
        if phase.name in _WAITS and self.ended and self.ended[-1].name == phase.name:
            self.ended[-1].end_ns = phase.end_ns
        else:
            self.ended.append(phase)

    def session_opened(self, held_ns: int) -> None:
        """Assume a prefill since the router stopped holding it. The first round tells how much of that was waiting."""
        if self._current.name == names.VERIFIER_QUEUE:
            self.begin(names.PREFILL, self._current.start_ns + held_ns)

    def add_round(self, fact: RoundFact, now_ns: int) -> None:
        if fact.placement is not None:
            self._change_verifier(fact, fact.placement, now_ns)
        committed = fact.committed
        if committed is None:
            return
        stretch = self._current.stretch
        if stretch is None:
            if self._current.name != names.DECODE:
                self.begin(names.DECODE, now_ns)
            self.first_token_ns = self.first_token_ns or now_ns
            stretch = self._current.stretch = Stretch(fact, committed)
        stretch.add(fact, committed)
        self._last_commit_ns = now_ns
        if len(stretch.tokens) >= self._stretch_tokens:
            self.begin(names.DECODE, now_ns)

    def _change_verifier(self, fact: RoundFact, placement: VerifierChange, now_ns: int) -> None:
        self.session_opened(0)  # if the round is reported first
        if self._current.name == names.DECODE:
            # A silent verifier is noticed only after a timeout, which is part of what the failover costs.
            self.begin(names.FAILOVER, self._last_commit_ns)
            self._describe_failover(placement)
        elif self._current.name == names.PREFILL and placement.failover:  # whatever was computed is lost
            self._current = Phase(names.FAILOVER, self._current.start_ns)
            self._describe_failover(placement)
        elif self._current.name == names.PREFILL:  # only now is it known how much of it was waiting
            self._current = Phase(names.VERIFIER_QUEUE, self._current.start_ns)
        if fact.committed is not None:
            self._divide_first_round(fact, placement, now_ns)

    def _describe_failover(self, placement: VerifierChange) -> None:
        reason = placement.failover
        self.num_failovers += 1
        self._current.attributes |= {names.REASON: reason, names.VERIFIER: placement.left_verifier}
        self._current.error = "" if reason == DRAINING else reason

    def _divide_first_round(self, fact: RoundFact, placement: VerifierChange, now_ns: int) -> None:
        """The cache loads from the session's opening on. Only the part that outlasts the wait for drafts is shown."""
        began_ns = now_ns - int(1e9 * fact.lasted_s)
        sent_ns = now_ns - 1000 * fact.waits.verify_us
        prefill_ns = min(now_ns, sent_ns + 1000 * placement.timing.queue_us)
        loaded_ns = min(prefill_ns, began_ns + 1000 * (placement.timing.cache_load_us or 0))
        self.begin(names.DRAFT_WAIT, began_ns)
        self.begin(names.CACHE_LOAD, began_ns + 1000 * fact.waits.draft_us)
        self.begin(names.VERIFIER_QUEUE, loaded_ns)
        if placement.timing.image_us:
            self.begin(names.ENCODE_IMAGES, prefill_ns - 1000 * placement.timing.image_us)
        self.begin(names.PREFILL, prefill_ns)
        self._current.attributes = {
            names.VERIFIER: fact.verifier,
            names.VERIFIER_CHOSEN_FOR: fact.expected_cached_tokens,
        }
