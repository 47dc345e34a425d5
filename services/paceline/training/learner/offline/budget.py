"""Divides the answers between training and evaluation, and the time between generating and training."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from paceline.common.files.completions import CapturedCompletion

MIN_CONVERSATIONS = 10
MAX_EPOCHS = 3  # if the prompts run out and leave time for them
_PLANNED_EPOCHS = 1.5
_HELD_OUT_EVERY = 8
_MAX_HELD_OUT = 24  # conversations
_EVALUATION_COST = 1.2  # up to three forward passes, relative to training on the same tokens
_DRAFT_TOKENS_PER_TOKEN = 1.3  # of an answer, with its prompt and in a smaller vocabulary


@dataclass(frozen=True, slots=True)
class Budget:
    total_s: float
    training_token_s: float

    def allows_generating(self, elapsed_s: float, num_tokens: int) -> bool:
        """Whether time is left after training on the ``num_tokens`` of answers that there are."""
        return elapsed_s + _PLANNED_EPOCHS * _DRAFT_TOKENS_PER_TOKEN * num_tokens * self.training_token_s < self.total_s

    def training_s(self, generating_s: float, num_held_out_tokens: int) -> float:
        evaluation_s = _EVALUATION_COST * num_held_out_tokens * self.training_token_s
        return max(self.training_token_s, self.total_s - generating_s - evaluation_s)


def held_out_conversations(answers: Sequence[CapturedCompletion], seen: Collection[str] = ()) -> set[str]:
    """Further answers never change the role of a conversation, so no earlier result was trained on these.

    A conversation that the starting draft has ``seen`` passes its turn to the next one.
    """
    held_out: set[str] = set()
    for index, conversation in enumerate(dict.fromkeys(answer.conversation for answer in answers)):
        is_due = index > _HELD_OUT_EVERY * len(held_out) and len(held_out) < _MAX_HELD_OUT
        if is_due and conversation not in seen:
            held_out.add(conversation)
    return held_out
