"""What a drafter predicts at every position of the target's answers. Every draft length follows from it."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import takewhile
from typing import NamedTuple

from paceline.common.types.params import SamplingParams
from paceline.drafters.window import Window

MAX_DRAFT_TOKENS = 8  # the longest fixed length that is reported, and the longest recorded block


@dataclass(frozen=True, slots=True)
class Exchange:
    """A prompt and the target's answer, which is empty until it has been generated."""

    kind: str
    prompt: tuple[int, ...]
    sampling: SamplingParams
    output: tuple[int, ...] = ()
    kind_count: int = 0  # requests of its kind in the traffic that was sampled; 0 if it stands only for itself

    @property
    def tokens(self) -> tuple[int, ...]:
        return (*self.prompt, *self.output)

    def windowed(self, window_tokens: int) -> Exchange:
        """Return the exchange with the part of its prompt that a draft model reads."""
        return replace(self, prompt=tuple(Window(window_tokens).of_prompt(self.prompt)))


class Prediction(NamedTuple):
    """Empty if the drafter has none."""

    tokens: Sequence[int] = ()
    confidences: Sequence[float] = ()


class RoundCounts(NamedTuple):
    """Of one answer, without the round of its prefill."""

    rounds: int
    drafted_tokens: int


@dataclass(frozen=True)
class Recording:
    """Predictions by exchange and output position, each given the target's tokens before that position."""

    exchanges: Sequence[Exchange]
    predictions: Sequence[Sequence[Prediction]]
    is_autoregressive: bool
    """True if a prediction has the drafter's token and its runners-up; False if it is a whole draft from there on."""

    @cached_property
    def max_draft_tokens(self) -> int:
        if self.is_autoregressive:
            return MAX_DRAFT_TOKENS
        return max(1, *(len(prediction.tokens) for answer in self.predictions for prediction in answer))

    def count_rounds(self, index: int, num_draft_tokens: int) -> RoundCounts:
        """Replay an answer with a fixed draft length.

        This is exact for an autoregressive drafter too: a draft counts only as long as it equals the target's text.
        """
        output, predictions = self.exchanges[index].output, self.predictions[index]
        rounds = drafted_tokens = 0
        position = 1
        while position < len(output):
            length = min(num_draft_tokens, len(output) - position - 1)
            if self.is_autoregressive:
                known = takewhile(lambda item: item.tokens, predictions[position : position + length])
                draft = [item.tokens[0] for item in known]
            else:
                draft = list(predictions[position].tokens[:length])
            accepted = next((at for at, token in enumerate(draft) if token != output[position + at]), len(draft))
            rounds, drafted_tokens, position = rounds + 1, drafted_tokens + len(draft), position + accepted + 1
        return RoundCounts(rounds, drafted_tokens)
