"""Turns completions into samples, by prefilling each conversation and recording the target's hidden states."""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paceline.cache.targets import Sample
from paceline.common.files.completions import CapturedCompletion
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SamplingParams
from paceline.engine.bits import bf16_bits
from paceline.engine.interface import Engine, HiddenStatesSpec, Slice, StepPlan

_GREEDY = SamplingParams(temperature=0)
_PART_SHIFT = 40  # a sample's key is (part << _PART_SHIFT) + the index of its first completion in the file


@dataclass(slots=True)
class SampleTokens:
    key: int
    tokens: tuple[int, ...]
    completion_spans: list[range]  # the positions that the target generated

    def loss_mask(self, length: int) -> NDArray[np.uint8]:
        mask = np.zeros(len(self.tokens), np.uint8)
        for span in self.completion_spans:
            mask[span.start : span.stop] = 1
        return mask[:length]


def build_sequences(completions: Sequence[CapturedCompletion], *, part: int = 0) -> Iterator[SampleTokens]:
    """Yield the token sequences of the finished conversations in the completions file of ``part``.

    A turn shares a sequence with the next one if its tokens are a prefix of the next prompt. They are not if its text
    was tokenised differently from how it was generated, and the next turn then starts a new sequence.
    """
    dialogues: dict[tuple[str, int], list[tuple[int, CapturedCompletion]]] = {}
    for key, completion in enumerate(completions, part << _PART_SHIFT):
        dialogues.setdefault((completion.conversation, completion.choice), []).append((key, completion))
    for turns in dialogues.values():
        if not turns[-1][1].last:
            continue
        sequences: list[SampleTokens] = []
        for key, completion in turns:
            tokens = completion.prompt + completion.tokens
            if not sequences or tokens[: len(sequences[-1].tokens)] != sequences[-1].tokens:
                sequences.append(SampleTokens(key, tokens, []))
            sequences[-1].tokens = tokens
            sequences[-1].completion_spans.append(range(len(completion.prompt), len(tokens)))
        yield from sequences


@dataclass(slots=True)
class _Prefill:
    sequence: SampleTokens
    length: int
    num_computed_tokens: int = 0
    layer_chunks: list[Tensor] = field(default_factory=list)
    final_chunks: list[Tensor] = field(default_factory=list)

    @property
    def session_id(self) -> str:
        return f"sample {self.sequence.key}"

    def next_slice(self, token_budget: int) -> Slice:
        start = self.num_computed_tokens
        tokens = self.sequence.tokens[start : min(start + token_budget, self.length)]
        return Slice(self.session_id, start, tokens, 0, _GREEDY, 1, hidden=True)

    def to_sample(self) -> Sample:
        return Sample(
            key=self.sequence.key,
            input_ids=np.array(self.sequence.tokens[: self.length], np.int32),
            attention_mask=np.ones(self.length, np.uint8),
            loss_mask=self.sequence.loss_mask(self.length),
            hidden=bf16_bits(torch.cat(self.layer_chunks)),
            last_hidden=bf16_bits(torch.cat(self.final_chunks)),
        )


class HiddenStateExtractor:
    """Prefills several sequences per step on an engine that nothing else uses.

    Args:
        layers: the layers whose outputs are recorded, ascending.
        max_length: sequences are truncated to this many tokens.
    """

    def __init__(self, engine: Engine, layers: tuple[int, ...], *, step_tokens: int, max_length: int) -> None:
        self._engine = engine
        self._requested_states = HiddenStatesSpec(layers, last=True)
        self._step_tokens = step_tokens
        self._max_length = max_length

    def extract(self, sequences: Iterable[SampleTokens]) -> Iterator[Sample]:
        """Yield a sample for each sequence, in order. Raises InvalidRequest if one does not fit in the KV cache."""
        waiting = deque(_Prefill(sequence, min(len(sequence.tokens), self._max_length)) for sequence in sequences)
        running: deque[_Prefill] = deque()
        num_steps = 0
        while slices := tuple(self._schedule(waiting, running)):
            num_steps += 1
            result = self._engine.step(StepPlan(num_steps, slices, self._requested_states))
            for prefill, chunk, output in zip(running, slices, result.by_slice(), strict=True):
                assert output.hidden is not None, chunk.session_id
                assert output.hidden.last is not None, chunk.session_id
                prefill.num_computed_tokens = chunk.end
                prefill.layer_chunks.append(output.hidden.layers)
                prefill.final_chunks.append(output.hidden.last)
            while running and running[0].num_computed_tokens == running[0].length:
                self._engine.free(running[0].session_id, keep=False)
                yield running.popleft().to_sample()

    def _schedule(self, waiting: deque[_Prefill], running: deque[_Prefill]) -> Iterator[Slice]:
        """Yield one slice per running prefill, admitting more while the token budget lasts.

        Only the last prefill of a step can be left unfinished, so at most one is carried over.
        """
        token_budget = self._step_tokens
        if running:
            yield (chunk := running[0].next_slice(token_budget))
            token_budget -= len(chunk.tokens)
        while token_budget and waiting:
            prefill = waiting[0]
            if not self._engine.reserve(prefill.session_id, prefill.length):
                if not running:
                    capacity = self._engine.info.kv_tokens
                    raise InvalidRequest("kv_tokens", expected=f"at least {prefill.length}", got=capacity)
                return
            running.append(waiting.popleft())
            yield (chunk := prefill.next_slice(token_budget))
            token_budget -= len(chunk.tokens)
