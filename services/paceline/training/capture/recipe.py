"""The sampling parameters of a capture. A conversation's parameters depend only on the recipe and its own text."""

import hashlib
from dataclasses import dataclass

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import MIN_TEMPERATURE, SamplingParams
from paceline.training.capture.conversations import Conversation

_MAX_SAMPLES = 256


@dataclass(frozen=True, slots=True)
class CaptureRecipe:
    """The generation settings. The field names are stored in completions files and cache manifests."""

    seed: int = 0
    temperature: float = 1.0
    top_p: float = 1.0
    top_k: int = 0
    min_p: float = 0.0
    greedy_share: float = 0.0  # the fraction of conversations that are decoded greedily, and therefore only once
    samples: int = 1  # completions of each other conversation
    max_tokens: int = 512  # per completion
    max_length: int = 4096  # tokens of a prompt and its completion together

    def __post_init__(self) -> None:
        if not 1 <= self.samples <= _MAX_SAMPLES:
            raise InvalidRequest("samples", expected=f"1 to {_MAX_SAMPLES}", got=self.samples)
        if not 0 <= self.greedy_share <= 1:
            raise InvalidRequest("greedy_share", expected="0 to 1", got=self.greedy_share)
        if self.max_length < 2:
            raise InvalidRequest("max_length", expected="2 or more", got=self.max_length)
        self._params(self.temperature, 0, self.max_tokens)  # validates the remaining fields

    def choices(self, conversation: Conversation) -> range:
        return range(1 if self._is_greedy(conversation) else self.samples)

    def sampling(self, conversation: Conversation, turn: int, remaining_tokens: int) -> SamplingParams:
        """Return the parameters for one turn. With them and the same choice, the server generates the same tokens.

        Each turn has its own seed, so that completions do not share their sampling noise.
        """
        temperature = 0.0 if self._is_greedy(conversation) else self.temperature
        seed = self._hash64(conversation, f"turn {turn}")
        return self._params(temperature, seed, min(self.max_tokens, remaining_tokens))

    def _is_greedy(self, conversation: Conversation) -> bool:
        return self.temperature < MIN_TEMPERATURE or self._hash64(conversation, "greedy") < self.greedy_share * 2**64

    def _params(self, temperature: float, seed: int, max_tokens: int) -> SamplingParams:
        return SamplingParams(
            temperature=temperature,
            top_p=self.top_p,
            top_k=self.top_k,
            min_p=self.min_p,
            seed=seed,
            max_tokens=max_tokens,
        )

    def _hash64(self, conversation: Conversation, purpose: str) -> int:
        text = f"{self.seed} {conversation.digest} {purpose}"
        return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "little")
