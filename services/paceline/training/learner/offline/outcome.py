"""The verdict on an adapted draft, and its report."""

import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from paceline.engine.loader.checkpoint.adapter import DRAFT_TOKENS
from paceline.training.adaptation.scores import Score

MIN_GAIN = 1.01  # less is not worth a new model id


@dataclass(frozen=True, slots=True)
class Baseline:
    model_id: str
    score: Score


@dataclass(frozen=True, slots=True)
class Outcome:
    num_training_tokens: int
    before: Baseline
    current: Baseline  # of the draft that would otherwise serve
    score: Score
    temperature: float
    is_default_base: bool  # whether `serve` chooses this base model for the target
    installed: Path | None = None
    written: Path | None = None

    def beats(self, other: Baseline) -> bool:
        gain = self.score.gain_over(other.score)
        return gain.ratio >= MIN_GAIN and gain.ratio - gain.margin > 1

    def lines(self) -> Iterator[str]:
        yield f"Trained on {self.num_training_tokens:,} tokens; the fitted draft temperature is {self.temperature:g}."
        held_out = f"{self.score.num_tokens:,} held-out tokens of {len(self.score.rounds)} conversations"
        yield f"Accepted length with {DRAFT_TOKENS} draft tokens, on {held_out}:"
        yield f"  before  {self.before.score.accepted_length:.2f}  {self.before.model_id}"
        if self.current != self.before:
            yield f"  in use  {self.current.score.accepted_length:.2f}  {self.current.model_id}"
        change = str(self.score.gain_over(self.before.score))
        if self.current != self.before:
            change += f", or {self.score.gain_over(self.current.score)} against the draft in use"
        yield f"  after   {self.score.accepted_length:.2f}  {change}"
        if self.written is not None:
            caveat = "" if self.installed else f", although it does not beat {self.current.model_id}"
            yield f"Wrote {self.written}{caveat}"
        if self.installed is None:
            yield "The result is not clearly better, so the draft stays as it is."
            yield "More prompts or minutes narrow the margin. A longer run on the same prompts reuses these answers."
        elif self.is_default_base:
            yield f"On a CPU, `paceline serve` now drafts for this model with {self.installed}"
        else:
            folder = shlex.quote(str(self.installed))
            yield f"`paceline serve` chooses another drafter; to use this one, add --draft-model {folder}"
