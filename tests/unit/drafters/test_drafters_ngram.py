"""The ngram drafter finds real occurrences, and ranks them by length, count and place."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.types.errors import InvalidRequest
from paceline.drafters.interface import DraftRequest
from paceline.drafters.lookups.drafter import NgramDrafter

from tests.unit.draft.draft_kit import session


def naive(tokens: list[int], count: int, low: int, window: int) -> set[tuple[int, ...]]:
    """Return what followed each occurrence that may be in the index, or nothing if none has to be."""
    length, drafts, is_optional = len(tokens), set(), True
    for end in range(low, length):
        if tokens[end - low : end] == tokens[length - low :]:
            written = list(tokens)
            for source in range(end, end + count):
                written.append(written[source])
            drafts.add(tuple(written[length:]))
            is_optional &= end - low < length - window
    return drafts | {()} if is_optional else drafts


def propose(drafter: NgramDrafter, tokens: list[int], count: int, session_id: str = "s") -> list[int]:
    (proposal,) = drafter.propose([DraftRequest(session_id, len(tokens), count)])
    assert (proposal.drafter, proposal.proposer_model_id) == ("ngram", "ngram")
    assert len(proposal.confidence) == len(proposal.tokens)
    return list(proposal.tokens)


@given(
    tokens=st.lists(st.sampled_from([0, 1, 255, 256]), min_size=1, max_size=80),
    cuts=st.lists(st.integers(1, 80), max_size=6),
    span=st.tuples(st.integers(1, 3), st.integers(0, 3)).map(lambda pair: (pair[0], sum(pair))),
    count=st.integers(1, 12),
    window=st.sampled_from([8, 20, 1000]),
)
def test_a_proposal_is_what_followed_an_occurrence_however_the_text_grew(tokens, cuts, span, count, window):
    drafter = NgramDrafter(*span, window=window)
    state = session(tokens=tokens[:1])
    drafter.open(state)
    for length in sorted({1, *(cut for cut in cuts if cut < len(tokens)), len(tokens)}):
        state.tokens.extend(tokens[len(state.tokens) : length])
        assert tuple(propose(drafter, state.tokens, count)) in naive(state.tokens, count, span[0], window)


def proposal_after(tokens, count=1, **fields):
    drafter = NgramDrafter()
    drafter.open(replace(session(tokens=tokens), **fields))
    return drafter.propose([DraftRequest("s", len(tokens), count)])[0]


def test_the_most_frequent_token_beats_the_latest_and_each_vote_counts_in_its_confidence():
    texts = ([1, 2, 70, 3], [1, 2, 70, 4, 1, 2, 70, 5], [1, 2, 70, 4, 1, 2, 70, 5, 1, 2, 80, 6])
    once, twice, contested = (proposal_after([*text, 1, 2]) for text in texts)
    assert once.tokens == twice.tokens == contested.tokens == (70,)
    assert twice.confidence[0] > max(once.confidence[0], contested.confidence[0])


def test_a_draft_follows_the_majority_at_each_fork():
    text = [1, 5, 6, 7, 20, 1, 5, 6, 7, 21, 1, 5, 8, 9, 22, 1]
    assert proposal_after(text, 3).tokens == (5, 6, 7)


def test_the_rewritten_prompt_is_searched_but_no_draft_runs_from_it_into_the_text():
    assert proposal_after([9, 1, 2], 5, rewritten_prompt=(7, 1, 2, 3, 4)).tokens == (3, 4)


def test_a_copy_returns_to_its_passage_after_an_edit():
    passage = [*range(100, 120), 50, 7, *range(120, 130)]
    state = session(tokens=[*passage, 7, 60, 7, 61, 7, 62, *passage[:18]])
    drafter = NgramDrafter()
    drafter.open(state)
    assert propose(drafter, state.tokens, 3) == [118, 119, 50]
    state.tokens += [118, 119, 51, 7]
    assert propose(drafter, state.tokens, 3) == [120, 121, 122]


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
    for last, draft in ((4960, [4961]), (4940, [])):
        drafter, tokens = NgramDrafter(2, 4, window=50), [*range(5000), last - 1, last]
        drafter.open(session(tokens=tokens))
        assert propose(drafter, tokens, 1) == draft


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
