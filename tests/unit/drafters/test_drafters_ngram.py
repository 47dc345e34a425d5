"""The ngram drafter against a naive implementation of its definition."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.drafters.interface import DraftRequest
from paceline.drafters.ngram import NgramDrafter, NgramIndex
from paceline.types.errors import InvalidRequest

from tests.unit.draft.draft_kit import session


def naive(tokens: list[int], count: int, low: int, high: int, window: int = 10**9) -> list[int]:
    length = len(tokens)
    for n in range(high, low - 1, -1):
        for end in range(length - 1, n - 1, -1):
            if end > length - 1 - window and n < length and tokens[end - n : end] == tokens[length - n :]:
                written = list(tokens)
                for source in range(end, end + count):
                    written.append(written[source])
                return written[length:]
    return []


def propose(drafter: NgramDrafter, tokens: list[int], count: int, session_id: str = "s") -> list[int]:
    (proposal,) = drafter.propose([DraftRequest(session_id, len(tokens), count)])
    assert (proposal.drafter, proposal.proposer_model_id, proposal.confidence) == ("ngram", "ngram", ())
    return list(proposal.tokens)


@given(
    tokens=st.lists(st.integers(0, 3), min_size=1, max_size=80),
    cuts=st.lists(st.integers(1, 80), max_size=6),
    span=st.tuples(st.integers(1, 3), st.integers(0, 3)).map(lambda pair: (pair[0], sum(pair))),
    count=st.integers(1, 12),
    window=st.sampled_from([8, 20, 1000]),
)
def test_proposals_match_the_naive_search_however_the_text_grew(
    tokens: list[int], cuts: list[int], span: tuple[int, int], count: int, window: int
) -> None:
    drafter = NgramDrafter(*span, window=window)
    state = session(tokens=tokens[:1])
    drafter.open(state)
    for length in sorted({1, *(cut for cut in cuts if cut < len(tokens)), len(tokens)}):
        state.tokens.extend(tokens[len(state.tokens) : length])
        assert propose(drafter, state.tokens, count) == naive(state.tokens, count, *span, window)


def test_a_repeating_pattern_goes_on_from_its_own_draft() -> None:
    drafter = NgramDrafter(2, 5)
    drafter.open(session(tokens=[9, 1, 2, 1, 2]))
    assert propose(drafter, [9, 1, 2, 1, 2], 7) == [1, 2, 1, 2, 1, 2, 1]


def test_the_longest_suffix_wins_then_the_latest_occurrence() -> None:
    drafter = NgramDrafter(1, 3)
    longest = [1, 2, 3, 70, 3, 80, 1, 2, 3]
    drafter.open(session(tokens=longest))
    assert propose(drafter, longest, 1) == [70]
    latest = [1, 2, 70, 1, 2, 80, 1, 2]
    drafter.open(session(tokens=latest))
    assert propose(drafter, latest, 1) == [80]


def test_nothing_that_repeats_means_no_draft() -> None:
    drafter = NgramDrafter(2, 5)
    drafter.open(session(tokens=[1, 2, 3, 4]))
    assert propose(drafter, [1, 2, 3, 4], 4) == []


def test_tokens_beyond_the_base_are_not_looked_at() -> None:
    drafter = NgramDrafter(2, 5)
    state = session(tokens=[1, 2, 3, 1, 2])
    drafter.open(state)
    state.tokens.extend([50, 60])  # appended by the worker meanwhile
    assert drafter.propose([DraftRequest("s", 5, 2)])[0].tokens == (3, 1)


def test_only_the_window_is_searched() -> None:
    index = NgramIndex(2, 4, window=50)
    index.extend(range(5000), 5000)
    assert index.find([0, 4948, 4949], 3) == 4950
    assert index.find([0, 4947, 4948], 3) is None


def test_a_long_prompt_is_searched_from_the_first_round_with_any_ids() -> None:
    drafter = NgramDrafter(2, 3)
    tokens = [2**31, 0xD800, *range(60_000), 2**31, 0xD800]
    drafter.open(session("long", [7, *tokens]))
    assert propose(drafter, [7, *tokens], 2, "long") == [0, 1]


def test_reopening_forgets_the_old_text() -> None:
    drafter = NgramDrafter(2, 3)
    drafter.open(session(tokens=[1, 2, 3, 1, 2]))
    assert propose(drafter, [1, 2, 3, 1, 2], 1) == [3]
    drafter.open(session(tokens=[1, 2, 4, 1, 2]))
    assert propose(drafter, [1, 2, 4, 1, 2], 1) == [4]


def test_lengths_are_checked() -> None:
    with pytest.raises(InvalidRequest, match=r"ngram_min: expected 1 to ngram_max \(2\), got 3"):
        NgramDrafter(3, 2)
