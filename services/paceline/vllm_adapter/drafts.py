"""Chooses the drafts of a step's decodes.

A step that is launched behind another does not know that one's tokens. It is given whole trees, and the worker chooses
their branches on the device.
"""

import math
from array import array
from collections.abc import Mapping, Sized
from dataclasses import dataclass, field
from itertools import accumulate, takewhile, zip_longest
from operator import mul

from paceline.common.types.draft_tree import FRACTIONS, SEPARATOR, TOKEN_BYTES
from paceline.engine.round_engine import ChosenDrafts
from paceline.engine.round_requests import NO_DRAFTS, NextDrafts, chosen_from
from paceline.speculation.draft_buffer import NO_CHAIN, Chain
from paceline.speculation.step_shape import RowOffer
from paceline.vllm_adapter.batch import Entry
from paceline.vllm_adapter.step_inputs import NO_DRAFT, PlacedDraft

MAX_TREE_BYTES = 1024 * TOKEN_BYTES  # per request on the device; the last branches of a larger tree are left out
MAX_BATCH_FOR_MASKED_LOOKUPS = 4  # the host computes a mask for every row, and beyond this would delay the step
_NO_OFFER = RowOffer(0)


@dataclass(slots=True)
class DraftPlan:
    """The drafts of one step, by vLLM's request id. ``previous`` has those of the step in flight."""

    vocab_size: int
    max_width: int
    previous: dict[str, PlacedDraft]
    head_survival: tuple[float, ...]
    lookup_survival: tuple[float, ...]  # once all of the head's drafts are accepted
    batch_size: int
    offers: list[RowOffer] = field(default_factory=list)  # in the order of ``add``
    placed: dict[str, PlacedDraft] = field(default_factory=dict)
    known: dict[str, NextDrafts] = field(default_factory=dict)  # of a grant or a grammar, or of a text on the host
    trees: dict[str, Chain] = field(default_factory=dict)  # of the others: any chain of the paths they were given
    num_copying: float = 0.0  # the requests that are expected to follow a path through this step and beyond
    _own: dict[tuple[int, int], tuple[PlacedDraft, RowOffer]] = field(default_factory=dict)  # shared by most requests

    def add(self, name: str, entry: Entry) -> None:
        """Raises the errors of the request's grammar."""
        own, own_offer = self._own_drafts(entry)
        offer = None
        if not entry.takes_drafts:
            own = NO_DRAFT
        elif entry.is_sampling:
            if chains := entry.buffer.continuations(entry.tokens):
                offer = self._add_tree(name, entry, chains, own, own_offer)
            if entry.masks is not None and offer is None and not own.num_head_drafts:  # a head drafts forced tokens too
                offer = self._add_forced(name, entry, entry.masks.forced(()))
        elif (drafts := entry.next_drafts()) is not NO_DRAFTS:
            tokens = array("I", takewhile(range(self.vocab_size).__contains__, drafts.tokens))
            self.known[name] = drafts
            self.placed[name] = PlacedDraft(len(entry.tokens), SEPARATOR + tokens, len(tokens), own.num_head_drafts)
            num_tokens = min(len(tokens), self.max_width)
            offer = RowOffer(num_tokens, tuple(accumulate(drafts.confidence[:num_tokens], mul)))
        if own.num_head_drafts:
            self.placed.setdefault(name, own)
            if entry.source.has_fixed_k:
                offer = RowOffer(max(own.num_head_drafts, offer.num_tokens if offer else 0))
            elif offer is None:
                offer = own_offer
        self.offers.append(offer or _NO_OFFER)

    def longest_text(self, decodes: Mapping[str, Entry], widths: Mapping[str, Sized]) -> int:
        """Return the most tokens that a request with rows for a lookup can have once the step in flight has ended."""
        lengths = (
            len(decodes[name].tokens) + self.max_width + 1
            for name, rows in widths.items()
            if (draft := self.placed.get(name, NO_DRAFT)).num_lookup_drafts and len(rows) > draft.num_head_drafts
        )
        return max(lengths, default=0)

    def verified(self, name: str, entry: Entry, draft: PlacedDraft) -> tuple[ChosenDrafts | None, int]:
        """Repeat the device's choice, once the text before the step is known.

        Return any drafts of a tree or grammar, and the number of the head's drafts if they were verified instead.
        """
        start, tokens = draft.after(entry.tokens, self.vocab_size) if draft.paths else (0, ())
        if not tokens:
            return None, draft.num_head_drafts
        if (chain := self.trees.get(name)) is not None:
            return chosen_from(chain, tokens, chain.row.confidences[start : start + len(tokens)]), 0
        chosen = self.known[name].chosen
        return chosen._replace(tokens=tokens) if chosen is not None and chosen.from_grammar else chosen, 0

    def _own_drafts(self, entry: Entry) -> tuple[PlacedDraft, RowOffer]:
        """Return the head's drafts, and the lookup that may continue them."""
        may_look_up = entry.masks is None or self.batch_size <= MAX_BATCH_FOR_MASKED_LOOKUPS
        limits = min(entry.grant.max_head_drafts, entry.num_head_drafts), may_look_up * entry.grant.max_lookup_drafts
        if (own := self._own.get(limits)) is None:
            num_head, max_lookups = limits
            survival = self.head_survival[:num_head]
            if num_head:
                num_lookups = min(max_lookups, self.max_width - num_head)
                survival += tuple([survival[-1] * chance for chance in self.lookup_survival[:num_lookups]])
            placed = PlacedDraft(num_head_drafts=num_head, num_lookup_drafts=len(survival) - num_head)
            own = self._own[limits] = placed, RowOffer(len(survival), survival)
        return own

    def _add_tree(
        self, name: str, entry: Entry, chains: list[Chain], own: PlacedDraft, own_offer: RowOffer
    ) -> RowOffer | None:
        best = NO_CHAIN
        best_survival: tuple[float, ...] = ()
        best_reach = 0.0
        for chain in chains:
            reach, survival = self._estimate(name, entry, chain)
            if best is NO_CHAIN or reach * sum(survival) > best_reach * sum(best_survival):
                best, best_reach, best_survival = chain, reach, survival
        head = entry.buffer.head if own.num_head_drafts else None
        if head is not None and head.mean >= sum(best_survival):
            return None
        min_drafts = 1 if head is None else min(len(best_survival), math.ceil(head.mean + 0.5))
        paths = best.row.tokens[:MAX_TREE_BYTES]
        self.trees[name] = best
        self.placed[name] = own._replace(
            position=best.row.position, paths=paths, max_drafts=self._max_drafts(entry, best), min_drafts=min_drafts
        )
        if len(best_survival) > own.num_head_drafts:
            self.num_copying += best_reach * best_survival[-1]
        pairs = zip_longest(best_survival, own_offer.survival, fillvalue=0.0)
        mixed = tuple([best_reach * ours + (1 - best_reach) * heads for ours, heads in pairs])
        return RowOffer(len(mixed), mixed)

    def _estimate(self, name: str, entry: Entry, chain: Chain) -> tuple[float, tuple[float, ...]]:
        """Return the chance that the step in flight stays on a chain, and the survival of the drafts after that."""
        confidence = [FRACTIONS[value] for value in chain.confidences]
        has_branches = chain.row.tokens.find(SEPARATOR, TOKEN_BYTES) > 0  # then the chain stands in for the next one
        num_used = 0 if has_branches else self._num_tokens_in_flight(name, entry)
        rest = confidence[num_used : num_used + self._max_drafts(entry, chain)]
        return math.prod(confidence[:num_used]), tuple(accumulate(rest, mul))

    def _add_forced(self, name: str, entry: Entry, forced: tuple[int, ...]) -> RowOffer | None:
        max_drafts = min(entry.buffer.max_drafts, self.max_width)
        num_tokens = min(len(forced) - self._num_tokens_in_flight(name, entry), max_drafts)
        if num_tokens <= 0:
            return None
        self.known[name] = NextDrafts(chosen=ChosenDrafts((), from_grammar=True))
        self.placed[name] = PlacedDraft(len(entry.tokens), SEPARATOR + array("I", forced), max_drafts)
        return RowOffer(num_tokens, (1.0,) * num_tokens)

    def _num_tokens_in_flight(self, name: str, entry: Entry) -> int:
        """A single path helps only if that step follows it as far as it can, or as far as a head usually does."""
        in_flight = self.previous.get(name, NO_DRAFT)
        num_drafts = len(in_flight.after(entry.tokens, self.vocab_size)[1]) if in_flight.paths else 0
        if not num_drafts and entry.buffer.head is not None:
            num_drafts = min(in_flight.num_head_drafts + in_flight.num_lookup_drafts, round(entry.buffer.head.mean))
        return int(min(1 + num_drafts, entry.request.num_output_placeholders))

    def _max_drafts(self, entry: Entry, chain: Chain) -> int:
        return min(chain.row.max_draft_tokens, entry.buffer.max_drafts, self.max_width)
