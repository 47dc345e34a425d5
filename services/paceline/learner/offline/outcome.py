"""The verdict on an adapted draft, and its report."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from paceline.engine.loader.adapter import DRAFT_TOKENS

MIN_GAIN = 1.01  # less is within the noise of the held-out answers


@dataclass(frozen=True, slots=True)
class Score:
    model_id: str
    accepted_length: float


@dataclass(frozen=True, slots=True)
class Outcome:
    num_training_tokens: int
    num_held_out_tokens: int
    before: Score
    current: Score  # of the draft that would otherwise serve
    accepted_length: float
    temperature: float
    is_default_base: bool  # whether `up` chooses this base model for the target
    installed: Path | None = None
    written: Path | None = None

    def beats(self, other: Score) -> bool:
        return self.accepted_length >= MIN_GAIN * other.accepted_length

    def lines(self) -> Iterator[str]:
        yield f"Trained on {self.num_training_tokens:,} tokens; the fitted draft temperature is {self.temperature:g}."
        yield f"Accepted length with {DRAFT_TOKENS} draft tokens, on {self.num_held_out_tokens:,} held-out tokens:"
        yield f"  before  {self.before.accepted_length:.2f}  {self.before.model_id}"
        if self.current != self.before:
            yield f"  in use  {self.current.accepted_length:.2f}  {self.current.model_id}"
        change = self._change_from(self.before)
        if self.current != self.before:
            change += f", or {self._change_from(self.current)} against the draft in use"
        yield f"  after   {self.accepted_length:.2f}  {change}"
        if self.written is not None:
            caveat = "" if self.installed else f", although it does not beat {self.current.model_id}"
            yield f"Wrote {self.written}{caveat}"
        if self.installed is None:
            yield "The result is not clearly better, so the draft stays as it is. A longer run reuses these answers."
        elif self.is_default_base:
            yield f"On a CPU, `paceline up` now drafts for this model with {self.installed}"
        else:
            folder = shlex.quote(str(self.installed))
            yield f"`paceline up` chooses another drafter; to use this one, add --draft-model {folder}"

    def _change_from(self, other: Score) -> str:
        return f"{self.accepted_length / other.accepted_length - 1:+.0%}"
