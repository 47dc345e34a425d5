"""Orders the nodes of a tree draft by survival, so that it can be priced and trimmed like a chain."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, pairwise
from operator import mul
from typing import NamedTuple

from paceline.speculation.pricing import Prices
from paceline.types.messages import Leaf, Proposal


class RankedTree(NamedTuple):
    """A tree's nodes, likeliest first. Every prefix is a tree too."""

    nodes: Sequence[Leaf | None]  # None is the chain's next token
    confidence: Sequence[float]  # of a chain whose tokens have the same survival as these nodes

    def prefix(self, count: int) -> tuple[int, tuple[Leaf, ...]]:
        """Return the chain's length and the leaves, among the first ``count`` nodes."""
        leaves = tuple(filter(None, self.nodes[:count]))
        return count - len(leaves), leaves


def rank(confidence: Sequence[float], leaves: Sequence[Leaf]) -> RankedTree:
    """Sort a chain's tokens and its leaves by survival probability, highest first.

    A leaf's confidence is capped at that of the draft token it replaces, so it never ranks above that token.
    """
    survival = list(accumulate(confidence, mul, initial=1.0))
    nodes: list[tuple[float, Leaf | None]] = [(value, None) for value in survival[1:]]
    nodes += [(survival[leaf.position] * min(leaf.confidence, confidence[leaf.position]), leaf) for leaf in leaves]
    nodes.sort(key=lambda node: -node[0])  # stable
    ratios = [after / before if before else 0.0 for before, after in pairwise([1.0, *(value for value, _ in nodes)])]
    return RankedTree([leaf for _, leaf in nodes], ratios)


def trim(proposal: Proposal, prices: Prices, max_leaves: int) -> Proposal:
    """Keep the tokens and leaves that are worth verifying."""
    if not proposal.leaves:
        return proposal.prefix(prices.best_prefix(proposal.confidence)[0])
    tree = rank(proposal.confidence, proposal.leaves)
    length, leaves = tree.prefix(prices.best_prefix(tree.confidence)[0])
    return replace(proposal, leaves=leaves[:max_leaves]).prefix(length)


def expected_gain(proposal: Proposal, prices: Prices) -> float:
    """Return the net gain, in tokens, from verifying the best part of a proposal."""
    confidence = rank(proposal.confidence, proposal.leaves).confidence if proposal.leaves else proposal.confidence
    return prices.best_prefix(confidence)[1]
