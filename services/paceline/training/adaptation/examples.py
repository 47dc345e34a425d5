"""Turns the target's answers into training examples in the draft model's tokens."""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate

import torch
from torch import Tensor

from paceline.common.files.completions import CapturedCompletion
from paceline.drafters.translation.translator import Translator
from paceline.drafters.window import Window
from paceline.text.codec import token_table, vocabularies_differ

MAX_PROMPT_TOKENS = 512
MAX_ANSWER_TOKENS = 1024

_Label = dict[int, float]  # unnormalised probabilities by token


@dataclass(frozen=True, slots=True)
class Span:
    """The tokens of the target's answer that one draft token overlaps."""

    first: int
    last: int
    is_aligned: bool  # whether it starts where the first of them does


@dataclass(frozen=True, slots=True, eq=False)  # hashed by identity, so that examples can be kept in sets
class Example:
    source: CapturedCompletion
    prompt: Sequence[int]
    answer: Sequence[int]
    spans: Sequence[Span]  # for each token of the answer, like the labels
    label_ids: Tensor  # [answer, candidates]
    label_probabilities: Tensor
    first_target_tokens: Sequence[int] | None  # see Translator; None if the models share their vocabulary

    @property
    def num_target_tokens(self) -> int:
        return self.spans[-1].last + 1


class ExampleBuilder:
    """Presents text as a draft worker does. ``max_length`` is the draft model's context length."""

    def __init__(
        self,
        draft_files: Mapping[str, bytes],
        target_files: Mapping[str, bytes],
        max_length: int = MAX_PROMPT_TOKENS + MAX_ANSWER_TOKENS,
    ) -> None:
        differ = vocabularies_differ(draft_files, target_files)
        self._translator = Translator(draft_files, target_files) if differ else None
        self._vocab_size = max(token_table(draft_files)) + 1
        self._max_length = max_length
        self._window = Window(min(MAX_PROMPT_TOKENS, max_length // 2))
        self._splits: dict[int, tuple[bytes, dict[int, int]]] = {}

    def build(self, completion: CapturedCompletion) -> Example | None:
        """Return None if the draft model cannot spell the prompt, or the start of the answer."""
        translator = self._translator
        if translator is None:
            prompt, answer = list(completion.prompt), list(completion.tokens)
        else:
            prompt = translator.draft_prompt(completion.prompt, MAX_PROMPT_TOKENS)
            text = b"".join(self._split(translator, token)[0] for token in completion.tokens)
            answer = translator.draft.encode_exactly(text)
        prompt = self._window.of_prompt(prompt)
        del answer[min(MAX_ANSWER_TOKENS, self._max_length - len(prompt)) :]
        if not prompt or not answer or max(prompt + answer) >= self._vocab_size:
            return None
        if translator is None:
            spans = [Span(index, index, is_aligned=True) for index in range(len(answer))]
            labels = [self._known(_target_label(completion, index)) for index in range(len(answer))]
            return Example(completion, prompt, answer, spans, *_as_tensors(labels), None)
        spans, labels = self._align(translator, completion, answer)
        return Example(completion, prompt, answer, spans, *_as_tensors(labels), translator.first_target_tokens)

    def _known(self, label: _Label) -> _Label:
        return {token: weight for token, weight in label.items() if token < self._vocab_size}

    def _align(
        self, translator: Translator, completion: CapturedCompletion, answer: Sequence[int]
    ) -> tuple[list[Span], list[_Label]]:
        """Give each of the target's candidates to the draft token that would spell its next bytes.

        Inside a target token, only the candidates that begin with the bytes so far remain.
        """
        pieces = [self._split(translator, token)[0] for token in completion.tokens]
        starts = [0, *accumulate(map(len, pieces))]
        spans, labels = [], []
        offset = 0
        for token in answer:
            index = bisect_right(starts, offset) - 1
            spelled = pieces[index][: offset - starts[index]]
            candidates = _target_label(completion, index)
            label: _Label = defaultdict(float, {token: candidates.pop(completion.tokens[index])})
            for candidate, weight in candidates.items():
                piece, parts = self._split(translator, candidate)
                if piece.startswith(spelled) and len(spelled) in parts:
                    label[parts[len(spelled)]] += weight
            offset += len(translator.draft.pieces[token])
            spans.append(Span(index, bisect_right(starts, offset - 1) - 1, is_aligned=not spelled))
            labels.append(label)
        return spans, labels

    def _split(self, translator: Translator, target_token: int) -> tuple[bytes, dict[int, int]]:
        """Return a target token's bytes, and the draft tokens that spell them, by byte offset."""
        if target_token not in self._splits:
            piece = translator.draft_text([target_token])
            tokens = translator.draft.encode_exactly(piece)
            offsets = accumulate((len(translator.draft.pieces[token]) for token in tokens), initial=0)
            self._splits[target_token] = piece, dict(zip(offsets, tokens, strict=False))
        return self._splits[target_token]


def _target_label(completion: CapturedCompletion, index: int) -> _Label:
    """Return the target's likeliest tokens, or the sampled one alone if it is not among those recorded."""
    token = completion.tokens[index]
    if not completion.top_ids or token not in completion.top_ids[index]:
        return {token: 1.0}
    weights = map(math.exp, completion.top_logprobs[index])
    return dict(zip(completion.top_ids[index], weights, strict=True))


def _as_tensors(labels: Sequence[_Label]) -> tuple[Tensor, Tensor]:
    width = max(map(len, labels))
    ids = torch.tensor([[*label] + [0] * (width - len(label)) for label in labels])
    weights = torch.tensor([[*label.values()] + [0.0] * (width - len(label)) for label in labels])
    return ids, torch.nn.functional.normalize(weights, p=1, dim=1)
