"""A draft model's drafts in progress, and the engine steps that extend them."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from paceline.common.types.messages import Proposal, SparseDistribution
from paceline.drafters.interface import DraftSession
from paceline.drafters.logits_processing import DraftProcessors
from paceline.engine import isolation
from paceline.engine.interface import DraftSequence, DraftStepper, PagedEngine, Slice, SliceResult, StepPlan
from paceline.engine.sampling.logits_processors import LogitsProcessor
from paceline.engine.sampling.sampler import NO_TOKEN
from paceline.speculation.length import DraftLength

MAX_CATCH_UP_TOKENS = 32  # computed while a round waits; more are left to the prefill


@dataclass(slots=True)
class ModelSession:
    """A draft model's state for one session."""

    session: DraftSession
    length: DraftLength
    logits_processor: LogitsProcessor | None = None  # state at the last request's ``base_len``
    error: Exception | None = None  # once set, the session gets no more drafts under this lease

    def update_processor(self, processors: DraftProcessors, text_len: int) -> None:
        self.logits_processor = processors.at(self.session, self.logits_processor, text_len)

    def step_slice(
        self, sequence: DraftSequence, drafts: Sequence[int], rows: int, *, samples: bool, num_runners_up: int = 0
    ) -> Slice:
        """Return the first ``rows`` pending tokens of a sequence that continues the text with ``drafts``."""
        processor = self.logits_processor
        return Slice(
            session_id=sequence.session_id,
            start=sequence.start,
            tokens=tuple(sequence.pending[:rows]),
            samples=int(samples),
            sampling=sequence.sampling,
            prompt_len=sequence.prompt_len,
            choice=sequence.choice,
            logits_processors=(processor.row(drafts),) if processor and samples else (),
            proposes=sequence.sampling.rejects,
            confidence=samples and not sequence.sampling.rejects,
            alternatives=1 + num_runners_up if num_runners_up else 0,
        )


@dataclass(slots=True)
class ModelDraft:
    """One draft in progress."""

    state: ModelSession
    sequence: DraftSequence
    computed: list[int]  # see DraftKvCache.prepare
    max_tokens: int
    ends: frozenset[int]  # tokens that end the draft
    drafts: list[int] = field(default_factory=list)
    stopped: bool = False
    distributions: list[SparseDistribution] = field(default_factory=list)  # one per draft, in rejection mode
    num_skipped: int = 0  # tokens of the session that are outside the model's window

    def position(self, text_len: int) -> int:
        """Return the engine's position for the token after the session's first ``text_len``."""
        return text_len - self.num_skipped

    @property
    def active(self) -> bool:
        return len(self.drafts) < self.max_tokens and not self.stopped

    @property
    def needs_full_sampler(self) -> bool:
        return self.state.logits_processor is not None or self.sequence.sampling.rejects

    @property
    def num_runners_up(self) -> int:
        return 0

    @property
    def needs_all_logits(self) -> bool:
        return False

    @property
    def max_steps(self) -> int:
        return self.max_tokens

    @property
    def fragment_probability(self) -> float:
        """The probability that the last token is incomplete, which only a translated one can be."""
        return 0.0

    def next_step_value_s(self) -> float:
        return self.state.length.next_token_value_s(self.fragment_probability) if self.active else 0.0

    def next_slice(self, rows: int) -> Slice:
        samples = self.active and rows >= len(self.sequence.pending)
        return self.state.step_slice(self.sequence, self.drafts, rows, samples=samples)

    def apply_result(self, step_slice: Slice, result: SliceResult) -> None:
        if result.error is not None:
            self.state.error = result.error
            self.stopped = True
            return
        self.advance(len(step_slice.tokens))
        if step_slice.proposes:
            self.distributions.extend(result.distributions)
        if NO_TOKEN in result.samples:
            self.stopped = True
        elif result.samples:
            self.append(result.samples[0], result.confidence)
            self.append_forced()

    def apply_fast_step(self) -> None:
        self.append(self.sequence.sampled, self.sequence.confidence)

    def advance(self, rows: int) -> None:
        """Mark the first ``rows`` pending tokens as computed."""
        self.computed += self.sequence.pending[:rows]
        del self.sequence.pending[:rows]
        self.sequence.start += rows

    def append(self, token: int, confidence: float | None) -> None:
        self.sequence.pending.append(token)
        self.drafts.append(token)
        self.state.length.add(token, confidence)
        self.stopped = token in self.ends

    def apply_loop(self, tokens: Sequence[int], confidences: Sequence[float]) -> None:
        """Take a device loop's tokens up to where the draft ends. Their drafting time is already spent."""
        if min(tokens) < 0:
            self.fail_not_finite()
        for token, confidence in zip(tokens, confidences, strict=True):
            if not self.next_step_value_s():
                return
            self.advance(len(self.sequence.pending))
            self.append(token, confidence)

    def fail_not_finite(self) -> None:
        self.state.error = FloatingPointError("the logits are not finite")
        self.stopped = True

    def append_forced(self) -> None:
        """Append the tokens that the grammar forces, without running the model.

        Skipped in rejection mode, where every draft needs its distribution.
        """
        logits_processor = self.state.logits_processor
        if logits_processor is not None and self.active and not self.sequence.sampling.rejects:
            forced = logits_processor.forced(self.drafts)
            for token in forced[: self.max_tokens - len(self.drafts)]:
                self.append(token, 1.0)

    def proposal(self, drafter: str, model_id: str) -> Proposal:
        drafted = Proposal(tuple(self.drafts), drafter, model_id, distributions=tuple(self.distributions))
        return self.state.length.trim(drafted, self.fragment_probability)


def engine_step(engine: PagedEngine, runs: Sequence[ModelDraft], rows: int) -> float:
    """Run one general step of at most ``rows`` rows and return its duration in seconds."""
    slices: list[tuple[ModelDraft, Slice]] = []
    for run in runs:
        if rows:
            step_slice = run.next_slice(rows)
            slices.append((run, step_slice))
            rows -= len(step_slice.tokens)
    result = isolation.step(engine, StepPlan(0, tuple(step_slice for _, step_slice in slices)))
    for (run, step_slice), slice_result in zip(slices, result.by_slice(), strict=True):
        run.apply_result(step_slice, slice_result)
    return result.duration_s


def fast_step(stepper: DraftStepper, runs: Sequence[ModelDraft]) -> float:
    """Compute all pending tokens with the low-overhead stepper and return the duration in seconds."""
    for run in runs:
        run.sequence.num_runners_up = run.num_runners_up
        run.sequence.needs_all_logits = run.needs_all_logits
    duration_s = stepper.step([run.sequence for run in runs])
    for run in runs:
        run.advance(len(run.sequence.pending))
        if run.sequence.sampled < 0:
            run.fail_not_finite()
        else:
            run.apply_fast_step()
    return duration_s
