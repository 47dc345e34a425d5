"""The classifier interface, and the built-in one: logistic regression on hashed words and word pairs.

Its file is JSON with ``format_version``, ``classes``, a ``bias`` per class, and ``weights``, which maps a feature's
hash to one weight per class. It therefore holds no text of the training prompts.
"""

import math
import re
import zlib
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Protocol, Self

from pydantic import Field, ValidationError, model_validator

from paceline.common.config.base import VersionedConfig
from paceline.common.files.text import display_name, open_text
from paceline.common.types.errors import InvalidRequest

FORMAT_VERSION = 1
NUM_FEATURES = 1 << 16
MAX_CLASSES = 16
MAX_FILE_BYTES = 16 << 20
_EDGE_CHARS = 1000  # read from each end of a long text, where instructions usually are
_WORD = re.compile(r"[\u3040-\u9fff]|\w+|[^\w\s]")  # Chinese and Japanese have no spaces, so each character is a word
_NUMBER = re.compile(r"\d+")
_Weights = tuple[Annotated[float, Field(ge=-1e6, le=1e6)], ...]


class Classifier(Protocol):
    def __call__(self, text: str, /) -> Mapping[str, float]:
        """Return the probability of each class for a request's last user message or prompt. May block."""


def features(text: str) -> list[int]:
    """Return the distinct hashes of the text's words, word pairs, length and count of numbers."""
    excerpt = text if len(text) <= 2 * _EDGE_CHARS else f"{text[:_EDGE_CHARS]} {text[-_EDGE_CHARS:]}"
    excerpt, num_numbers = _NUMBER.subn("0", excerpt.lower())
    words = _WORD.findall(excerpt)
    shape = (f" length {round(2 * math.log2(len(text) + 1))}", f" numbers {min(num_numbers, 12)}")
    names = (*words, *map(" ".join, pairwise(words)), *shape)
    return sorted({zlib.crc32(name.encode("utf-8", "replace")) % NUM_FEATURES for name in names})


class LinearClassifier(VersionedConfig):
    format_name = "weights_file"

    format_version: int = FORMAT_VERSION
    classes: tuple[str, ...] = Field(min_length=2, max_length=MAX_CLASSES)
    bias: _Weights
    weights: dict[int, _Weights]

    @model_validator(mode="after")
    def _one_weight_per_class(self) -> Self:
        if any(len(row) != len(self.classes) for row in (self.bias, *self.weights.values())):
            raise ValueError("each row needs one weight per class")
        return self

    def __call__(self, text: str, /) -> dict[str, float]:
        found = features(text)
        rows = [self.weights[feature] for feature in found if feature in self.weights]
        scale = 1 / math.sqrt(len(found))
        scores = [bias + scale * sum(row[index] for row in rows) for index, bias in enumerate(self.bias)]
        odds = [math.exp(score - max(scores)) for score in scores]
        return {name: value / sum(odds) for name, value in zip(self.classes, odds, strict=True)}


def read_classifier(path: Path) -> LinearClassifier:
    """Raises InvalidRequest."""
    expected = "a file written by `paceline routes train`"
    with open_text(path, "weights_file", expected) as file:
        file.limit_size(MAX_FILE_BYTES)
        try:
            return LinearClassifier.model_validate_json("".join(file.chunks()))
        except ValidationError as error:
            hint = error.errors()[0]["msg"].removeprefix("Value error, ")
            raise InvalidRequest("weights_file", expected=expected, got=display_name(path), hint=hint) from None
