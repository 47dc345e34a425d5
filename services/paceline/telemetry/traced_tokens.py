"""Writes the tokens of a stretch into span attributes, and reads them back, also from the span of a round.

A stretch uses strings, because the SDK checks and encodes each element of an array by itself, which is slow.
Jaeger also collapses arrays.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, pairwise, starmap
from typing import Any

from paceline.common.types.messages import TokenSource
from paceline.telemetry import names
from paceline.telemetry.provider import safe_text
from paceline.telemetry.stretch import AuthorRun, Stretch
from paceline.text.output_processor import TokenReader

MAX_LABEL_CHARS = 64  # of a model's name where it is repeated for each run
MAX_WORD_CHARS = 32
_SOURCES = {source.name[0]: source.name.lower() for source in TokenSource}
_LAST_WORD = re.compile(r"\S*\Z")


@dataclass(frozen=True, slots=True)
class TracedToken:
    index: int
    id: int | None  # None unless the content policy is `text`
    model: str
    source: str
    verifier: str
    drafter: str
    round: int
    text: str | None = None  # None unless the content policy is `text`


def format_authors(runs: Iterable[AuthorRun]) -> str:
    """For example, ``small×3 big×1``."""
    merged: list[tuple[str, int]] = []
    for model, _, num_tokens in runs:
        earlier = merged.pop()[1] if merged and merged[-1][0] == model else 0
        merged.append((model, earlier + num_tokens))
    return " ".join(starmap(_format_run, merged))


@lru_cache(maxsize=1024)
def _format_run(model: str, num_tokens: int) -> str:
    return f"{_label(model)}×{num_tokens}"


def _label(model: str) -> str:
    return safe_text(model)[-MAX_LABEL_CHARS:]


def stretch_attributes(stretch: Stretch, *, with_ids: bool) -> dict[str, str | int]:
    proposers: dict[tuple[str, str], int] = {}
    codes = dict.fromkeys(stretch.rounds, "")
    for sources, drafter, model in codes:
        prefix = f"{proposers.setdefault((drafter, model), len(proposers))}:" if drafter or model else ""
        codes[sources, drafter, model] = prefix + "".join(source.name[0] for source in sources)
    attributes: dict[str, str | int] = {
        names.AUTHORS: format_authors(stretch.runs),
        names.MODEL_ID: safe_text(stretch.target),
        names.VERIFIER: safe_text(stretch.verifier),
        names.DECODE_POSITION: stretch.first_position,
        names.DECODE_ROUND_ID: stretch.first_round_id,
        names.DECODE_ROUNDS: " ".join(map(codes.__getitem__, stretch.rounds)),
        names.DECODE_LONGEST_GAP_US: int(1e6 * stretch.longest_gap_s),
    }
    if with_ids:
        attributes[names.DECODE_IDS] = " ".join(map(str, stretch.tokens))
    if proposers or stretch.num_missed_drafts:
        attributes |= {
            names.DECODE_PROPOSERS: json.dumps([list(map(safe_text, proposer)) for proposer in proposers]),
            names.DECODE_DRAFT_WAIT_US: stretch.draft_wait_us,
            names.VERIFIED: stretch.num_verified,
            names.ACCEPTED: stretch.num_accepted,
            names.MISSED_DRAFTS: stretch.num_missed_drafts,
        }
    return attributes


class Transcriber:
    """Puts the words of one output's stretches, given in order, beside their models."""

    def __init__(self, reader: TokenReader) -> None:
        self._reader = reader
        self._last_word = ""

    def attributes(self, stretch: Stretch) -> dict[str, str]:
        pieces = list(map(self._reader.feed, stretch.tokens))
        text = "".join(pieces)
        if text and not text[0].isspace():  # a search must find a word that two stretches share
            text = self._last_word + text
        self._last_word = _LAST_WORD.findall(text[-MAX_WORD_CHARS:])[0]
        return {
            names.TEXT: text,
            names.WORDS: json.dumps(_words_by_author(stretch, pieces), ensure_ascii=False),
            names.DECODE_TEXT_LENGTHS: " ".join(map(str, map(len, pieces))),
        }


def _words_by_author(stretch: Stretch, pieces: Sequence[str]) -> dict[str, str]:
    target = _label(stretch.target)
    words = {}
    start = 0
    for run in stretch.runs:
        author = f"proposed by {_label(run.model)}, verified by {target}" if run.is_proposed else f"written by {target}"
        words[f"{stretch.first_position + start} {author}"] = "".join(pieces[start : start + run.num_tokens])
        start += run.num_tokens
    return words


def read_tokens(tags: Mapping[str, Any]) -> list[TracedToken]:
    """Return the tokens of a decode or round span. Raises ValueError, LookupError or TypeError if it is damaged."""
    if names.DECODE_ROUNDS in tags:
        return _read_stretch(tags)
    if names.COMMITTED_SOURCES in tags:
        return _read_round(tags)
    return []


def _read_stretch(tags: Mapping[str, Any]) -> list[TracedToken]:
    target = tags[names.MODEL_ID]
    proposers = _array(tags.get(names.DECODE_PROPOSERS))
    origins = []
    for round_id, code in enumerate(tags[names.DECODE_ROUNDS].split(" "), int(tags[names.DECODE_ROUND_ID])):
        proposer, _, letters = code.rpartition(":")
        drafter, model = proposers[int(proposer)] if proposer else ("", "")
        for letter in letters:
            source = _SOURCES[letter]
            origins.append((model if source == "accepted" else target, source, target, drafter, round_id))
    absent = [None] * len(origins)
    ids = _numbers(tags[names.DECODE_IDS]) if names.DECODE_IDS in tags else absent
    texts = _read_texts(tags) if names.WORDS in tags else absent
    rows = enumerate(zip(ids, origins, texts, strict=True), int(tags[names.DECODE_POSITION]))
    return [TracedToken(index, token_id, *origin, text) for index, (token_id, origin, text) in rows]


def _read_texts(tags: Mapping[str, Any]) -> list[str]:
    text = "".join(json.loads(tags[names.WORDS]).values())
    offsets = accumulate(_numbers(tags[names.DECODE_TEXT_LENGTHS]), initial=0)
    return [text[start:end] for start, end in pairwise(offsets)]


def _read_round(tags: Mapping[str, Any]) -> list[TracedToken]:
    positions = _array(tags.get(names.COMMITTED_POSITIONS))
    rows = zip(
        positions,
        _array(tags.get(names.COMMITTED_IDS)) or [None] * len(positions),
        _array(tags.get(names.COMMITTED_MODEL_IDS)),
        _array(tags.get(names.COMMITTED_SOURCES)),
        _array(tags.get(names.COMMITTED_VERIFIER_IDS)),
        strict=True,
    )
    return [TracedToken(*row, tags.get(names.DRAFTER, ""), int(tags[names.ROUND_ID])) for row in rows]


def _numbers(value: object) -> list[int]:
    return list(map(int, str(value).split()))


def _array(value: Any) -> list[Any]:
    """Jaeger's older API returns an array as JSON."""
    return list(json.loads(value) if isinstance(value, str) else value or ())
