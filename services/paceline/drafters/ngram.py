"""The ngram drafter (prompt lookup): proposes what followed the current suffix earlier in the prompt or output.

It needs no model, so a draft costs microseconds and any acceptance is a gain. The longest matching suffix wins, as the
strongest evidence of repetition. Its most recent occurrence is used, because evolving text (an edited list, a renamed
variable) resembles its latest version, and a repeating pattern continues from its last period.

In a file with similar lines, the latest occurrence is often the wrong one. Where long drafts are allowed, a session
therefore stays with a passage that it is copying, and returns to it after an edit, unless another match is longer.

A match may run past the end of the text into the draft itself, so "abab" continues as "abab…".
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import cycle, islice
from operator import itemgetter
from typing import NamedTuple

from paceline.drafters.interface import DraftRequest, DraftSession, Lookup
from paceline.types.errors import InvalidRequest
from paceline.types.messages import Proposal

MODEL_ID = "ngram"
WINDOW_TOKENS = 65_536  # per session; older occurrences are dropped
MAX_MATCH_TOKENS = 128  # longer matches are no stronger evidence
MIN_COPY_TOKENS = 24  # a match this long means that the output is copying a passage
MAX_EDIT_TOKENS = 160  # how far a copy's continuation is looked for, in both its source and the output
MAX_NEARBY_MATCHES = 16  # compared per round


class _Copy(NamedTuple):
    """When the text had ``length`` tokens, it was repeating the passage before ``end``."""

    end: int
    length: int


class NgramIndex:
    """Finds the latest earlier occurrence of a growing sequence's suffix.

    Tokens are kept as the characters of a string, which ``str.rfind`` scans at about a token per nanosecond. A hash
    table would take a thousand such scans to build, and a hundred times the memory.

    Args:
        min_n, max_n: the suffix lengths searched, inclusive.
        window: older occurrences than this many tokens are dropped, which bounds memory and time.
    """

    def __init__(self, min_n: int, max_n: int, window: int) -> None:
        self._min_n = min_n
        self._max_n = max_n
        self._window = window
        self._text = ""
        self.length = 0  # tokens seen

    def extend(self, tokens: Sequence[int], length: int) -> None:
        """Add ``tokens[self.length : length]``."""
        kept = self._window + self._max_n
        self._text = (self._text + _characters(tokens[max(self.length, length - kept) : length]))[-kept:]
        self.length = max(self.length, length)

    def find(self, tokens: Sequence[int], length: int) -> int | None:
        """Return the end of the latest occurrence of the longest suffix of ``tokens[:length]`` that a token follows."""
        text, suffix = self._text, _characters(tokens[max(1, length - self._max_n) : length])
        end, found = len(text) - 1, None
        for n in range(self._min_n, len(suffix) + 1):  # a longer match ends no later, so the text is scanned once
            start = text.rfind(suffix[-n:], max(0, len(text) - self._window - n), end)
            if start < 0:
                break
            end = start + n
            found = end + self.length - len(text)
        return found


def _characters(tokens: Sequence[int]) -> str:
    """Ids beyond Unicode's 1.1 million share a character, which at worst costs a rejected draft."""
    return "".join([chr(token % sys.maxunicode) for token in tokens])


class NgramDrafter:
    """Suffix lookup over prompt and output.

    Args:
        min_n, max_n: the shortest and longest suffix matched.
        window: the number of trailing tokens searched per session.

    Raises:
        InvalidRequest: ``min_n`` is not between 1 and ``max_n``.
    """

    name = "ngram"
    model_id = MODEL_ID
    needs_features = False

    def __init__(self, min_n: int = 2, max_n: int = 5, *, window: int = WINDOW_TOKENS) -> None:
        if not 1 <= min_n <= max_n:
            raise InvalidRequest("ngram_min", expected=f"1 to ngram_max ({max_n})", got=min_n)
        assert window > max_n, (window, max_n)
        self._min_n = min_n
        self._max_n = max_n
        self._window = window
        self._sessions: dict[str, DraftSession] = {}
        self._copies: dict[str, _Copy] = {}
        self._indexes: dict[str, NgramIndex] = {}

    def open(self, session: DraftSession) -> None:
        self.close(session.session_id)
        self._sessions[session.session_id] = session
        self._indexes[session.session_id] = NgramIndex(self._min_n, self._max_n, self._window)

    def close(self, session_id: str) -> None:
        self._sessions.pop(session_id, None)
        self._copies.pop(session_id, None)
        self._indexes.pop(session_id, None)

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        return [found.proposal for found in self.look_up(requests)]

    def look_up(self, requests: Sequence[DraftRequest]) -> list[Lookup]:
        found = []
        for request in requests:
            session = self._sessions[request.session_id]
            tokens = session.tokens
            index = self._indexes[request.session_id]
            index.extend(tokens, request.base_len)
            draft: tuple[int, ...] = ()
            match_len = 0
            if index.length == request.base_len:
                end, match_len = _find_match(tokens, index.length, index, self._copies.get(request.session_id))
                draft = _draft_after(tokens, end, index.length, request.lookup_length(match_len))
                if match_len >= MIN_COPY_TOKENS and request.max_lookup_tokens:
                    self._copies[request.session_id] = _Copy(end, index.length)
            found.append(
                Lookup(Proposal(draft, self.name, self.model_id, distributions=session.one_hot(draft)), match_len)
            )
        return found


def _find_match(tokens: Sequence[int], length: int, index: NgramIndex, copy: _Copy | None) -> tuple[int, int]:
    """Return the end and length of the best earlier occurrence of the end of ``tokens[:length]``, or zeros."""
    end = index.find(tokens, length) or 0
    match_len = _match_length(tokens, end, length) if end else 0
    if copy is None or length - copy.length > MAX_EDIT_TOKENS:
        return end, match_len
    num_new, last = length - copy.length, tokens[length - 1]
    if tokens[copy.end : copy.end + num_new] == tokens[copy.length : length]:
        nearby = [copy.end + num_new]
    else:
        source = tokens[copy.end : min(copy.end + MAX_EDIT_TOKENS, length - 1)]
        nearby = [at for at, token in enumerate(source, copy.end + 1) if token == last][:MAX_NEARBY_MATCHES]
    matches = [*((at, _match_length(tokens, at, length)) for at in nearby), (end, match_len)]
    return max(matches, key=itemgetter(1))


def _draft_after(tokens: Sequence[int], end: int, length: int, max_tokens: int) -> tuple[int, ...]:
    """Copy from ``end``, where 0 means no match. Past ``length``, the draft repeats itself."""
    return tuple(islice(cycle(tokens[end : min(end + max_tokens, length)]), max_tokens)) if end else ()


def _match_length(tokens: Sequence[int], end: int, length: int) -> int:
    """Count the matching tokens before ``end`` and ``length``, up to MAX_MATCH_TOKENS."""
    limit = min(end, MAX_MATCH_TOKENS)
    if tokens[end - limit : end] == tokens[length - limit : length]:  # as throughout a long copy
        return limit
    return next((n for n in range(limit) if tokens[end - 1 - n] != tokens[length - 1 - n]), limit)
