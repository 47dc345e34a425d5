"""What one pair of tokenizers has in common, computed once at start-up."""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate

import numpy as np

from paceline.drafters.translation import prompt
from paceline.drafters.translation.spelling import Spelling
from paceline.drafters.window import Window

UNTRANSLATABLE = -1
_MAX_BYTES_PER_TOKEN = 16  # on average; bounds the text that is tokenized only to be dropped


class Translator:
    """Translates between the tokenizers of a draft model and its target, given their files.

    Attributes:
        output_pieces: for each draft token, the bytes that it adds to the target's text.
        first_target_tokens: for each draft token, the first target token of those bytes, or ``UNTRANSLATABLE``.
        completions: the draft tokens that the target splits, by their bytes up to each split.
    """

    def __init__(self, draft_files: Mapping[str, bytes], target_files: Mapping[str, bytes]) -> None:
        self.draft = Spelling(draft_files)
        self.target = Spelling(target_files)
        self._markers = prompt.ChatMarkers.probe(self.target)
        self._special_names = _special_names(self.target, self.draft)
        self._special_pattern = _any_of(self._special_names)
        to_target = _special_names(self.draft, self.target)
        self.output_pieces = [to_target.get(piece, piece) for piece in self.draft.pieces]
        self.first_target_tokens: list[int] = []
        completions = defaultdict(list)
        for token, piece in enumerate(self.output_pieces):
            parts = self.target.encode_exactly(piece)
            self.first_target_tokens.append(parts[0] if parts else UNTRANSLATABLE)
            for end in self._split_points(piece, parts):
                completions[piece[:end]].append(token)
        self.completions = dict(completions)
        self.first_target_index = np.array(self.first_target_tokens)  # the list is faster for single tokens

    def _split_points(self, piece: bytes, parts: Sequence[int]) -> Iterable[int]:
        """Return the offsets within a draft token at which a target token may end."""
        if piece.isspace():  # how white space is split depends on what follows it
            return range(1, len(piece))
        return accumulate(len(self.target.pieces[part]) for part in parts[:-1])

    def draft_text(self, target_tokens: Sequence[int]) -> bytes:
        """Return the bytes that target tokens add to the draft model's text."""
        return self._rename_special(self.target.spell(target_tokens))

    def draft_prompt(self, target_prompt: Sequence[int], max_tokens: int) -> list[int]:
        """Return the draft model's prompt. If it has far more than ``max_tokens``, its middle may be missing."""
        text = self.target.spell(target_prompt)
        chat = self._markers.parse(text.decode(errors="replace")) if self._markers else None
        bos = self.draft.bos
        if chat is None:
            target_bos = self.target.spell(self.target.bos)
            text = self._rename_special(text.removeprefix(target_bos))
        else:
            messages, answer = chat
            messages = [{**message, "content": self._drop_special(message["content"])} for message in messages]
            rendered = prompt.render(self.draft.template, messages)
            if rendered is not None:
                bos = []  # a template writes its own
            if not self._draft_has_first_token(answer):
                answer = prompt.without_empty_reasoning(answer)
            history = rendered or prompt.render_as_dialogue(messages)
            text = history.encode() + self._rename_special(answer.encode())
        kept = Window(_MAX_BYTES_PER_TOKEN * max_tokens).of_prompt(text)
        return bos + self.draft.encode(bytes(kept))

    def _draft_has_first_token(self, text: str) -> bool:
        """Whether the draft model knows the marker that starts a text, and so its meaning."""
        words = text.split(maxsplit=1)
        return not words or words[0].encode() in self.draft.ids

    def _rename_special(self, text: bytes) -> bytes:
        return self._special_pattern.sub(lambda match: self._special_names[match[0]], text)

    def _drop_special(self, text: str) -> str:
        return self._special_pattern.sub(b"", text.encode()).decode()


def _any_of(names: Iterable[bytes]) -> re.Pattern[bytes]:
    longest_first = sorted(names, key=len, reverse=True)  # one name may begin with another
    alternatives = b"|".join(map(re.escape, longest_first))
    return re.compile(alternatives or b"(?!)")  # an empty pattern would match everywhere


def _special_names(source: Spelling, other: Spelling) -> dict[bytes, bytes]:
    """Map the names of special tokens to the other tokenizer's. One without a counterpart maps to nothing."""
    end_of_turn = _end_of_turn(other)
    names = {}
    for token in source.special:
        name = source.piece(token)
        names[name] = name if name in other.ids else b""
    for token in source.special.intersection(source.eos):
        names[source.piece(token)] = end_of_turn
    return names


def _end_of_turn(spelling: Spelling) -> bytes:
    """Of a model's end tokens, return the one that ends an answer."""
    markers = prompt.ChatMarkers.probe(spelling)
    after_answer = markers.to_user.encode() if markers else b""
    return max(map(spelling.piece, spelling.eos), key=after_answer.__contains__, default=b"")
