"""The ngram drafter (prompt lookup): proposes what followed the current suffix earlier in the prompt or output.

It needs no model, so a draft costs microseconds and any acceptance is a gain. The longest matching suffix wins, as the
strongest evidence of repetition. Its most recent occurrence is used, because evolving text (an edited list, a renamed
variable) resembles its latest version, and a repeating pattern continues from its last period.

A match may run past the end of the text into the draft itself, so "abab" continues as "abab…".
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from paceline.drafters.extended_text import ExtendedText
from paceline.drafters.interface import DraftRequest, DraftSession, Lookup
from paceline.types.errors import InvalidRequest
from paceline.types.messages import Proposal, SparseDistribution

MODEL_ID = "ngram"
WINDOW_TOKENS = 65_536  # per session; older occurrences are dropped
MAX_INDEXED_TOKENS = 524_288  # across all sessions; about 150 bytes per token and n-gram size
MAX_MATCH_TOKENS = 32  # longer matches are no stronger evidence
CATCH_UP_TOKENS = 16_384  # indexed per call (about 20 ms), so that a long prompt does not stall the batch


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
        self._indexes: OrderedDict[str, NgramIndex] = OrderedDict()  # least recently used first
        self._num_indexed = 0  # over all indexes, each capped at the window

    def open(self, session: DraftSession) -> None:
        self.close(session.session_id)
        self._sessions[session.session_id] = session

    def close(self, session_id: str) -> None:
        self._sessions.pop(session_id, None)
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
                draft, match_len = _draft_from_match(tokens, index.length, index, request.max_tokens)
            # A lookup is deterministic, so its draft distribution is one-hot.
            one_hot = tuple(SparseDistribution((token,), (1.0,)) for token in draft) if session.sampling.rejects else ()
            found.append(Lookup(Proposal(draft, self.name, self.model_id, distributions=one_hot), match_len))
        self._evict()
        return found

    def peek(self, session_id: str, base_len: int, outcome: Sequence[int], max_tokens: int) -> Lookup:
        index = self._indexes.get(session_id)
        if index is None or index.length != base_len:
            return Lookup(Proposal((), self.name, self.model_id), 0)
        text = ExtendedText(self._sessions[session_id].tokens, base_len, outcome)
        draft, match_len = _draft_from_match(text, len(text), index, max_tokens)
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


def _draft_from_match(
    tokens: Sequence[int], length: int, index: NgramIndex, max_tokens: int
) -> tuple[tuple[int, ...], int]:
    end = index.find(tokens, length)
    if end is None:
        return (), 0
    draft: list[int] = []
    for source in range(end, end + max_tokens):
        # Past the end of the text, copy from the draft; end < length, so that token already exists.
        draft.append(tokens[source] if source < length else draft[source - length])
    return tuple(draft), _match_length(tokens, end, length)


def _match_length(tokens: Sequence[int], end: int, length: int) -> int:
    """Count the matching tokens before ``end`` and ``length``, up to MAX_MATCH_TOKENS."""
    limit = min(end, MAX_MATCH_TOKENS)
    return next((n for n in range(limit) if tokens[end - 1 - n] != tokens[length - 1 - n]), limit)
