"""Steps through a conversation turn by turn, as a client of the server would."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from paceline.common.files.completions import CapturedCompletion
from paceline.common.types.messages import TokenLogprobs
from paceline.common.types.params import SamplingParams
from paceline.text.codec import TextCodec
from paceline.training.capture.conversations import Conversation
from paceline.training.capture.recipe import CaptureRecipe

_LOGPROB_DIGITS = 2


@dataclass(frozen=True, slots=True)
class TurnRequest:
    dialogue: Dialogue
    session_id: str
    prompt: tuple[int, ...]
    sampling: SamplingParams
    choice: int


@dataclass(slots=True)
class Dialogue:
    """One choice of a conversation, with the target's replies so far."""

    conversation: Conversation
    choice: int
    recipe: CaptureRecipe
    codec: TextCodec
    max_length: int  # tokens of a prompt and its completion together
    eos_token_ids: Collection[int]
    replies: list[str] = field(default_factory=list)

    @property
    def turn(self) -> int:
        """The index of the next turn to complete."""
        return len(self.replies)

    def next_request(self) -> TurnRequest | None:
        """Return None if no turn is left, or if the next prompt already fills ``max_length``."""
        if self.turn == len(self.conversation.turns):
            return None
        prompt = self._prompt()
        if len(prompt) >= self.max_length:
            return None
        sampling = self.recipe.sampling(self.conversation, self.turn, self.max_length - len(prompt))
        return TurnRequest(self, f"{self.conversation.digest}-{self.choice}-{self.turn}", prompt, sampling, self.choice)

    def add_reply(self, prompt: Sequence[int], tokens: Sequence[int]) -> None:
        self.replies.append(
            self.codec.decode(tokens[:-1] if tokens[-1] in self.eos_token_ids else tokens, prompt=prompt)
        )

    def complete_turn(
        self, request: TurnRequest, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs] = ()
    ) -> CapturedCompletion:
        """Add the target's output for ``request``, and return its record for the completions file."""
        self.add_reply(request.prompt, tokens)
        return CapturedCompletion(
            conversation=self.conversation.digest,
            choice=self.choice,
            turn=self.turn - 1,
            last=self.next_request() is None,
            seed=request.sampling.seed,
            temperature=request.sampling.temperature,
            prompt=request.prompt,
            tokens=tuple(tokens),
            finish="stop" if tokens[-1] in self.eos_token_ids else "length",
            top_ids=tuple(entry.top_ids for entry in logprobs),
            top_logprobs=tuple([round(value, _LOGPROB_DIGITS) for value in entry.top_logprobs] for entry in logprobs),
        )

    def _prompt(self) -> tuple[int, ...]:
        """Tokenise as the server does: only the chat template adds special tokens."""
        messages = self.conversation.messages(self.replies)
        return tuple(self.codec.encode(self.codec.render_chat(messages), special=False))
