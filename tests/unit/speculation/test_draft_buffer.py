"""Packed paths and a session's buffer of drafts, against plain lists."""

from array import array
from itertools import accumulate
from operator import mul

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from paceline.common.types.draft_tree import MAX_PATH_TOKENS, DraftTree, Paths, find_path
from paceline.speculation.draft_buffer import DraftBuffer

from tests.support.packed_drafts import path_after, replace_tree
from tests.support.tree_updates import join_paths

TEXT = [7, 8, 9]
# Next to each other or to a separator, their bytes form a separator at an unaligned offset.
AWKWARD = st.sampled_from([0, 0xFF, 0xFFFF, 0xFFFFFF, 0xFF000000, 0xFFFF0000, 0xFFFFFF00])


def path_lists(tokens):
    """Each path is a list of (token, packed confidence)."""
    return st.lists(st.lists(st.tuples(tokens, st.integers(0, 255)), max_size=6), max_size=5)


def pack(paths, limit=8):
    tokens = [array("I", [token for token, _ in path]) for path in paths]
    confidences = [bytes(value for _, value in path) for path in paths]
    return Paths("model", "small", limit, *join_paths(tokens, confidences))


def rest_of(paths, committed):
    depth = len(committed)
    rest = next((path[depth:] for path in paths if [token for token, _ in path[:depth]] == committed), [])
    return tuple(token for token, _ in rest), tuple(value / 255 for _, value in rest)


def certain(*proposers, **fields):
    return DraftTree(len(TEXT), tuple(pack([[(token, 255) for token in path]]) for path in proposers), **fields)


def holding(tree):
    buffer = DraftBuffer(max_drafts=4, vocab_size=100)
    replace_tree(buffer, 5, tree)
    return buffer


@given(path_lists(AWKWARD), st.lists(AWKWARD, max_size=2))
@example([[(0xFF, 1), (0, 2), (0, 3)], [(0, 4), (0xFFFF0000, 5), (0xFFFF, 6)]], [0])
def test_the_first_path_that_begins_with_the_committed_tokens_continues_them(paths, other):
    prefixes = [[token for token, _ in path[:depth]] for path in paths for depth in range(len(path) + 1)]
    for committed in (other, *prefixes, *(prefix + other for prefix in prefixes)):
        found = path_after(pack(paths), committed)
        assert (found.tokens, found.confidence) == rest_of(paths, committed)
        start, end = find_path(pack(paths).tokens, committed)
        assert tuple(array("I", pack(paths).tokens)[start:end]) == found.tokens


@given(
    st.lists(st.tuples(path_lists(st.integers(0, 1)), st.integers(0, 6)), min_size=1, max_size=3),
    st.lists(st.integers(0, 100), max_size=3),
    st.lists(st.integers(0, 1), max_size=1),
    st.lists(st.integers(0, 1), max_size=1),
)
def test_the_chain_has_the_highest_expected_gain_within_its_limits(proposers, costs, committed, sampled):
    gains = {(0, ()): 0.0}
    row_costs = costs + (costs[-1:] or [0]) * 4
    for index, (paths, limit) in enumerate(proposers):
        tokens, confidences = rest_of(paths, committed + sampled)
        for length in range(1, min(len(tokens), limit, 4) + 1):
            gains[index, tokens[:length]] = sum(accumulate(confidences[:length], mul)) - sum(row_costs[:length]) / 255
    tree = DraftTree(len(TEXT), tuple(pack(*proposer) for proposer in proposers), bytes(costs))
    buffer = holding(tree)
    chain = buffer.chain(TEXT + committed, sampled)
    chosen = buffer.rows.index(chain.row) if chain.drafts else 0
    assert gains[chosen, chain.drafts] == pytest.approx(max(gains.values()))


def test_an_older_tree_is_ignored_and_an_empty_one_withdraws_the_drafts():
    buffer = holding(certain([1, 2]))
    replace_tree(buffer, 4, certain([3]))
    assert (buffer.chain(TEXT).row.tree_id, buffer.chain(TEXT).drafts) == (5, (1, 2))
    replace_tree(buffer, 5, certain([4]))
    assert buffer.chain(TEXT).drafts == (4,)
    replace_tree(buffer, 6, certain())
    assert buffer.chain(TEXT).drafts == ()


def test_a_path_with_a_token_outside_the_vocabulary_is_passed_over():
    assert holding(certain([1, 2, 100], [99])).chain(TEXT).drafts == (99,)


def test_a_tree_applies_from_its_position_until_the_text_has_passed_it():
    buffer = holding(certain([1, 2], draft_step_us=1000))
    assert buffer.chain(TEXT[:-1]).drafts == ()
    assert [buffer.is_recent(len(TEXT) + depth) for depth in (-1, 0, MAX_PATH_TOKENS)] == [False, True, False]
    assert [len(chain.confidences) for chain in buffer.continuations([*TEXT, 1])] == [1]
    assert buffer.continuations([*TEXT, 2]) == []


def test_a_tree_that_the_text_has_left_is_not_searched_again():
    buffer = holding(certain([1, 2], draft_step_us=1000))
    assert buffer.chain(TEXT, [3]).drafts == ()
    assert buffer.chain(TEXT).drafts == ()
    assert buffer.is_recent(len(TEXT) + 1)
    replace_tree(buffer, 5, certain([3, 4]))
    assert buffer.chain(TEXT, [3]).drafts == (4,)
