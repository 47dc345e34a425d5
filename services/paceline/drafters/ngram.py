"""The ngram drafter (prompt lookup): proposes what followed the current suffix earlier in the prompt or output.

It needs no model, so a draft costs microseconds and any acceptance is a gain. The longest matching suffix wins, as the
strongest evidence of repetition. Its most recent occurrence is used, because evolving text (an edited list, a renamed
variable) resembles its latest version, and a repeating pattern continues from its last period.

In a file with similar lines, the latest occurrence is often the wrong one. Where long drafts are allowed, a session
therefore stays with a passage that it is copying, and returns to it after an edit, unless another match is longer.

A match may run past the end of the text into the draft itself, so "abab" continues as "abab…".
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from itertools import cycle, islice
from operator import itemgetter
from typing import NamedTuple

from paceline.drafters.extended_text import ExtendedText
from paceline.drafters.interface import DraftRequest, DraftSession, Lookup
from paceline.types.errors import InvalidRequest
from paceline.types.messages import Proposal

MODEL_ID = "ngram"
WINDOW_TOKENS = 65_536  # per session; older occurrences are dropped
MAX_INDEXED_TOKENS = 524_288  # across all sessions; about 150 bytes per token and n-gram size
MAX_MATCH_TOKENS = 128  # longer matches are no stronger evidence
MIN_COPY_TOKENS = 24  # a match this long means that the output is copying a passage
MAX_EDIT_TOKENS = 160  # how far a copy's continuation is looked for, in both its source and the output
MAX_NEARBY_MATCHES = 16  # compared per round
CATCH_UP_TOKENS = 16_384  # indexed per call (about 20 ms), so that a long prompt does not stall the batch


class _Copy(NamedTuple):
    """When the text had ``length`` tokens, it was repeating the passage before ``end``."""

    end: int
    length: int


class NgramIndex:
    """Maps each n-gram of a growing sequence to the end of its latest occurrence, excluding the current suffix.

    Args:
        min_n, max_n: the n-gram sizes indexed, inclusive.
        window: older occurrences than this many tokens are dropped, which bounds memory.
    """

    def __init__(self, min_n: int, max_n: int, window: int) -> None:
        self._lengths = range(min_n, max_n + 1)
        self._window = window
        self._ends: dict[int, dict[tuple[int, ...], int]] = {n: {} for n in self._lengths}
        self.length = 0  # tokens seen

    def extend(self, tokens: Sequence[int], length: int) -> None:
        """Index ``tokens[self.length : length]`` in O(new tokens)."""
        for end in range(self.length, length):
            # An n-gram is indexed only once its next token is known, so the suffix never matches itself.
            old = end - self._window
            for n in self._lengths:
                if end >= n:
                    self._ends[n][tuple(tokens[end - n : end])] = end
                if old >= n:
                    self._remove(n, tuple(tokens[old - n : old]), old)
        self.length = max(self.length, length)

    def _remove(self, n: int, ngram: tuple[int, ...], end: int) -> None:
        if self._ends[n].get(ngram) == end:
            del self._ends[n][ngram]

    def find(self, tokens: Sequence[int], length: int) -> int | None:
        """Return the end of the latest indexed occurrence of the longest suffix of ``tokens[:length]``, if any."""
        for n in reversed(self._lengths):
            if n < length:
                end = self._ends[n].get(tuple(tokens[length - n : length]))
                if end is not None:
                    return end
        return None

    @property
    def num_entries(self) -> int:
        return sum(len(ends) for ends in self._ends.values())


class NgramDrafter:
    """Suffix lookup over prompt and output.

    Args:
        min_n, max_n: the shortest and longest suffix matched.
        window: the number of trailing tokens searched per session.
        max_indexed_tokens: limit across sessions. The least recently used index is evicted, and rebuilt on demand.
        catch_up_tokens: indexed per ``propose`` call. A session gets empty proposals until its index has caught up.

    Raises:
        InvalidRequest: ``min_n`` is not between 1 and ``max_n``.
    """

    name = "ngram"
    model_id = MODEL_ID
    needs_features = False

    def __init__(
        self,
        min_n: int = 2,
        max_n: int = 5,
        *,
        window: int = WINDOW_TOKENS,
        max_indexed_tokens: int = MAX_INDEXED_TOKENS,
        catch_up_tokens: int = CATCH_UP_TOKENS,
    ) -> None:
        if not 1 <= min_n <= max_n:
            raise InvalidRequest("ngram_min", expected=f"1 to ngram_max ({max_n})", got=min_n)
        assert window > max_n, (window, max_n)
        self._min_n = min_n
        self._max_n = max_n
        self._window = window
        self._max_indexed_tokens = max_indexed_tokens
        self._catch_up_tokens = catch_up_tokens
        self._sessions: dict[str, DraftSession] = {}
        self._copies: dict[str, _Copy] = {}
        self._indexes: OrderedDict[str, NgramIndex] = OrderedDict()  # least recently used first
        self._num_indexed = 0  # over all indexes, each capped at the window

    def open(self, session: DraftSession) -> None:
        self.close(session.session_id)
        self._sessions[session.session_id] = session

    def close(self, session_id: str) -> None:
        self._sessions.pop(session_id, None)
        self._copies.pop(session_id, None)
        self._drop_index(session_id)

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        return [found.proposal for found in self.look_up(requests)]

    def look_up(self, requests: Sequence[DraftRequest]) -> list[Lookup]:
        token_budget = self._catch_up_tokens
        found = []
        for request in requests:
            session = self._sessions[request.session_id]
            tokens = session.tokens
            index = self._index(request.session_id)
            old_length = index.length
            old_size = self._size(index)
            index.extend(tokens, min(request.base_len, old_length + token_budget))
            token_budget -= index.length - old_length
            self._num_indexed += self._size(index) - old_size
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
        self._evict()
        return found

    def peek(self, session_id: str, base_len: int, outcome: Sequence[int], max_tokens: int) -> Lookup:
        index = self._indexes.get(session_id)
        if index is None or index.length != base_len:
            return Lookup(Proposal((), self.name, self.model_id), 0)
        text = ExtendedText(self._sessions[session_id].tokens, base_len, outcome)
        end, match_len = _find_match(text, len(text), index, self._copies.get(session_id))
        draft = _draft_after(text, end, len(text), max_tokens)
        return Lookup(Proposal(draft, self.name, self.model_id), match_len)

    def _index(self, session_id: str) -> NgramIndex:
        index = self._indexes.get(session_id)
        if index is None:
            index = self._indexes[session_id] = NgramIndex(self._min_n, self._max_n, self._window)
        self._indexes.move_to_end(session_id)
        return index

    def _size(self, index: NgramIndex) -> int:
        return min(index.length, self._window)

    def _drop_index(self, session_id: str) -> None:
        index = self._indexes.pop(session_id, None)
        if index is not None:
            self._num_indexed -= self._size(index)

    def _evict(self) -> None:
        while self._num_indexed > self._max_indexed_tokens and len(self._indexes) > 1:
            self._drop_index(next(iter(self._indexes)))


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
    return next((n for n in range(limit) if tokens[end - 1 - n] != tokens[length - 1 - n]), limit)
