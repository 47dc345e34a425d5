"""Logits processors: token masks, logit bias and penalties, applied before temperature and truncation.

The order is vLLM's: masks (grammar, bad words, ``min_tokens``), logit bias, repetition penalty, then presence and
frequency penalties. All of it is element-wise float32 arithmetic, so a row's result depends neither on the batch nor on
which of the preceding tokens were still drafts.

- The repetition penalty (Keskar et al., arXiv 1909.05858, with the usual fix for negative logits) divides the positive
  logits of prompt and output tokens and multiplies the negative ones.
- Presence and frequency penalties subtract presence + frequency × count from the logit of every output token.
- ``min_tokens`` masks stop tokens. A stop string cannot be predicted from one token, so it may still end the output
  earlier.
- A bad word's last token is masked when the preceding tokens, prompt included, match the rest of it.
"""

import math
from array import array
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import torch
from torch import Tensor

from paceline.common.types.params import SamplingParams


class GrammarState(Protocol):
    """A request's grammar matcher. ``allowed`` runs on the engine thread; the other methods are bookkeeping."""

    def allowed(self, following: Sequence[int]) -> Tensor | None:
        """Return the mask (bool [V], on the CPU) of tokens allowed after the committed ones and ``following``.

        Returns None if ``following`` itself violates the grammar. The state is not changed.
        """
        ...

    def num_valid_tokens(self, drafts: Sequence[int]) -> int:
        """Return how many leading draft tokens the grammar may accept. Cheaper than computing masks."""
        ...

    def forced(self, following: Sequence[int]) -> tuple[int, ...]:
        """Return the run of tokens after ``following`` that are the only choice, excluding stop tokens."""
        ...

    def commit(self, tokens: Sequence[int]) -> None: ...


@dataclass(slots=True)
class _TokenCounts:
    """Penalised tokens and their counts in the output, as parallel arrays in order of first appearance."""

    tokens: array[int] = field(default_factory=lambda: array("q"))
    counts: array[int] = field(default_factory=lambda: array("q"))
    index_of: dict[int, int] = field(default_factory=dict)

    def add(self, token: int, count: int) -> None:
        index = self.index_of.setdefault(token, len(self.tokens))
        if index == len(self.tokens):
            self.tokens.append(token)
            self.counts.append(count)
        else:
            self.counts[index] += count

    def after(self, following: Iterable[int]) -> tuple[array[int], array[int]]:
        """Return copies of the tokens and counts with ``following`` appended to the output."""
        tokens, counts = self.tokens[:], self.counts[:]
        for token, count in Counter(following).items():
            index = self.index_of.get(token)
            if index is None:
                tokens.append(token)
                counts.append(count)
            else:
                counts[index] += count
        return tokens, counts


class LogitsProcessor:
    """The logits processing state of one session. Create it with ``make_logits_processor``.

    Construction and ``commit`` may run on any thread. ``apply`` runs on the engine thread and must not overlap with
    ``commit``. Token ids outside the vocabulary are ignored.

    Args:
        tokens: The prompt and the output so far.
        vocab_size: The width of a row of logits, V.
        stop_token_ids: Tokens that end the output.
        grammar: The grammar state after ``tokens``.
    """

    def __init__(
        self,
        params: SamplingParams,
        tokens: Sequence[int],
        *,
        prompt_len: int,
        vocab_size: int,
        stop_token_ids: Iterable[int],
        grammar: GrammarState | None = None,
    ) -> None:
        self.params = params
        self._grammar = grammar
        self._vocab_size = vocab_size
        self.length = prompt_len  # prompt and committed tokens
        self._prompt_len = prompt_len
        self._stop_token_ids = tuple(sorted(token for token in stop_token_ids if token < vocab_size))
        words = [word for word in params.bad_words if max(word) < vocab_size]
        self._banned = tuple(sorted({word[0] for word in words if len(word) == 1}))
        self._bad_words = tuple(word for word in words if len(word) > 1)
        self._tail_len = max((len(word) - 1 for word in self._bad_words), default=0)
        self._tail: tuple[int, ...] = tuple(tokens[max(0, prompt_len - self._tail_len) : prompt_len])
        self._bias = [(token, bias) for token, bias in params.logit_bias if token < vocab_size]
        self._has_additive_penalty = params.presence_penalty != 0 or params.frequency_penalty != 0
        self._has_penalty = self._has_additive_penalty or params.repetition_penalty != 1
        self._token_counts = _TokenCounts()
        if params.repetition_penalty != 1:
            for token in tokens[:prompt_len]:
                if token < vocab_size:
                    self._token_counts.add(token, 0)
        self._append(tokens[prompt_len:])

    def commit(self, tokens: Sequence[int]) -> None:
        self._append(tokens)
        if self._grammar is not None:
            self._grammar.commit(tokens)

    def num_valid_tokens(self, drafts: Sequence[int]) -> int:
        """Return how many leading draft tokens are worth verifying: none after the first grammar violation."""
        return len(drafts) if self._grammar is None else self._grammar.num_valid_tokens(drafts)

    def forced(self, following: Sequence[int]) -> tuple[int, ...]:
        """Return the tokens after ``following`` that the grammar determines without logits."""
        return () if self._grammar is None else self._grammar.forced(following)

    def row(self, following: Sequence[int] = ()) -> RowLogitsProcessor:
        return RowLogitsProcessor(self, tuple(following))

    def rows(self, drafts: Sequence[int]) -> tuple[RowLogitsProcessor, ...]:
        """Return ``len(drafts) + 1`` processors, one for the position after each prefix of ``drafts``."""
        return tuple(self.row(drafts[:count]) for count in range(len(drafts) + 1))

    @property
    def has_masks(self) -> bool:
        """Whether ``mask`` can exclude a token, now or later."""
        below_min_tokens = self.length - self._prompt_len < self.params.min_tokens
        return self._grammar is not None or below_min_tokens or bool(self._banned or self._bad_words)

    def mask(self, following: Sequence[int]) -> tuple[list[int], Tensor | None]:
        """Return the tokens forbidden after ``following``, and the grammar's allowed tokens if there is a grammar."""
        forbidden = list(self._banned)
        if self.length + len(following) - self._prompt_len < self.params.min_tokens:
            forbidden += self._stop_token_ids
        if self._bad_words:
            forbidden += self._bad_word_endings((*self._tail, *following))
        return forbidden, None if self._grammar is None else self._grammar.allowed(following)

    def apply(self, logits: Tensor, following: Sequence[int]) -> Tensor:
        """Process the logits of the position after the committed tokens and ``following``.

        If ``following`` contains a disallowed token, the result is meaningless but no error is raised.

        Args:
            logits: [V], any float type and device. Not modified.

        Returns:
            float32 [V], all -inf if every token is masked.
        """
        out = logits.to(torch.float32, copy=True)
        self._apply_mask(out, following)
        if self._bias:
            index = torch.tensor([token for token, _ in self._bias], device=out.device)
            out[index] += torch.tensor([bias for _, bias in self._bias], dtype=torch.float32, device=out.device)
        if self._has_penalty:
            self._penalise(out, following)
        return out

    def _append(self, tokens: Sequence[int]) -> None:
        self.length += len(tokens)
        if self._has_penalty:
            for token in tokens:
                if token < self._vocab_size:
                    self._token_counts.add(token, 1)
        if self._tail_len:
            self._tail = (*self._tail, *tokens)[-self._tail_len :]

    def _apply_mask(self, out: Tensor, following: Sequence[int]) -> None:
        forbidden, allowed = self.mask(following)
        if forbidden:
            out[torch.tensor(forbidden, device=out.device)] = -math.inf
        if allowed is not None:
            out.masked_fill_(~allowed.to(out.device), -math.inf)

    def _bad_word_endings(self, before: tuple[int, ...]) -> list[int]:
        return [word[-1] for word in self._bad_words if before[-(len(word) - 1) :] == word[:-1]]

    def _penalise(self, out: Tensor, following: Sequence[int]) -> None:
        tokens, counts = self._token_counts.after(token for token in following if token < self._vocab_size)
        if not tokens:
            return
        index = torch.frombuffer(tokens, dtype=torch.int64).to(out.device)
        selected = out[index]
        penalty = self.params.repetition_penalty
        if penalty != 1:
            selected = torch.where(selected > 0, selected / penalty, selected * penalty)
        if self._has_additive_penalty:
            occurrences = torch.frombuffer(counts, dtype=torch.int64).to(out.device, torch.float64)
            amount = (
                occurrences * self.params.frequency_penalty + occurrences.clamp(max=1) * self.params.presence_penalty
            )
            selected = selected - amount.to(torch.float32)
        out[index] = selected


@dataclass(frozen=True, slots=True)
class RowLogitsProcessor:
    processor: LogitsProcessor
    following: tuple[int, ...]  # uncommitted tokens before this position

    def apply(self, logits: Tensor) -> Tensor:
        return self.processor.apply(logits, self.following)


def make_logits_processor(
    params: SamplingParams,
    tokens: Sequence[int],
    *,
    prompt_len: int,
    vocab_size: int,
    eos: Iterable[int],
    grammar: GrammarState | None = None,
) -> LogitsProcessor | None:
    """Return a session's logits processor, or None if it needs none. ``eos`` holds the model's EOS token ids."""
    if not params.modifies_logits and grammar is None:
        return None
    return LogitsProcessor(
        params, tokens, prompt_len=prompt_len, vocab_size=vocab_size, stop_token_ids=params.ends(eos), grammar=grammar
    )
