"""Ranking, pricing and trimming of tree drafts."""

from itertools import accumulate
from operator import mul

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.speculation.pricing import FREE, Prices
from paceline.speculation.tree import expected_gain, rank, trim
from paceline.types.messages import Leaf, Proposal

TREE = Proposal((1, 2, 3), confidence=(0.6, 0.9, 0.2), leaves=(Leaf(2, 30, 0.1), Leaf(0, 10, 0.3), Leaf(1, 20, 0.05)))
probabilities = st.floats(0, 1)


def test_nodes_are_ranked_by_survival():
    tree = rank(TREE.confidence, TREE.leaves)
    assert [node and node.token for node in tree.nodes] == [None, None, 10, None, 30, 20]
    assert list(accumulate(tree.confidence, mul)) == pytest.approx([0.6, 0.54, 0.3, 0.108, 0.054, 0.03])


@given(
    st.lists(probabilities, min_size=4, max_size=4),
    st.lists(st.builds(Leaf, st.integers(0, 3), st.just(1), probabilities)),
)
def test_every_prefix_has_the_tokens_that_its_leaves_replace(confidence, leaves):
    tree = rank(confidence, leaves)
    assert all(0 <= value <= 1 for value in tree.confidence)
    for count in range(len(tree.nodes) + 1):
        length, kept = tree.prefix(count)
        assert all(leaf.position < length for leaf in kept)


def test_a_likely_leaf_displaces_the_end_of_the_chain():
    three_free_rows = Prices(1.0, (0, 0, 0, 1))
    assert trim(TREE, three_free_rows, 8) == Proposal((1, 2), confidence=(0.6, 0.9), leaves=(Leaf(0, 10, 0.3),))
    assert expected_gain(TREE, three_free_rows) == pytest.approx(0.6 + 0.54 + 0.3)
    assert [leaf.token for leaf in trim(TREE, FREE, 2).leaves] == [10, 30]
