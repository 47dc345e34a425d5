"""Chooses the drafts of a step's decodes.

A step that is launched behind another does not know that one's tokens. It is given whole trees, and the worker chooses
their branches on the device.
"""

from __future__ import annotations

import math
from array import array
from dataclasses import dataclass, field
from itertools import takewhile

from paceline.engine.round_engine import ChosenDrafts
from paceline.engine.round_requests import NO_DRAFTS, NextDrafts, chosen_from
from paceline.speculation.draft_buffer import NO_CHAIN, Chain
from paceline.speculation.draft_scheduler import DraftOffer
from paceline.types.draft_tree import FRACTIONS, SEPARATOR, TOKEN_BYTES
from paceline.types.params import MAX_DRAFT_TOKENS
from paceline.vllm_adapter.batch import Entry
from paceline.vllm_adapter.step_inputs import PlacedDraft

MAX_TREE_BYTES = 1024 * TOKEN_BYTES  # per request on the device; the last branches of a larger tree are left out
# By the number of drafts. Most requests of a step share one of each.
_OFFERS = [DraftOffer(count) for count in range(MAX_DRAFT_TOKENS + 1)]
_HEAD_ONLY = [PlacedDraft(num_head_drafts=count) for count in range(MAX_DRAFT_TOKENS + 1)]
_NO_OFFER = _OFFERS[0]


@dataclass(slots=True)
class DraftPlan:
    """The drafts of one step, by vLLM's request id. ``previous`` has those of the step in flight."""

    vocab_size: int
    max_width: int
    previous: dict[str, PlacedDraft]
    offers: list[DraftOffer] = field(default_factory=list)  # in the order of ``add``
    placed: dict[str, PlacedDraft] = field(default_factory=dict)
    known: dict[str, NextDrafts] = field(default_factory=dict)  # of the requests whose text the host has
    trees: dict[str, Chain] = field(default_factory=dict)  # of the others: any chain of the paths they were given

    def add(self, name: str, entry: Entry) -> None:
        """Raises the errors of the request's grammar."""
        offer = _NO_OFFER
        if entry.is_sampling:
            if (chain := entry.buffer.chain(entry.tokens)) is not NO_CHAIN:
                offer = self._add_tree(name, entry, chain)
        elif (drafts := entry.next_drafts()) is not NO_DRAFTS:
            tokens = array("I", takewhile(range(self.vocab_size).__contains__, drafts.tokens))
            self.known[name] = drafts
            self.placed[name] = PlacedDraft(len(entry.tokens), SEPARATOR + tokens, len(tokens))
            offer = DraftOffer(min(len(tokens), self.max_width), drafts.confidence)
        if entry.grant.max_head_drafts and entry.num_head_drafts and entry.masks is None:
            num_head = min(entry.grant.max_head_drafts, entry.num_head_drafts)
            draft = self.placed.get(name)
            self.placed[name] = _HEAD_ONLY[num_head] if draft is None else draft._replace(num_head_drafts=num_head)
            offer = _OFFERS[max(num_head, offer.num_tokens)]
        self.offers.append(offer)

    def verified(self, name: str, entry: Entry, draft: PlacedDraft) -> tuple[ChosenDrafts | None, int]:
        """Repeat the device's choice, once the text before the step is known.

        Return any drafts of a tree or grammar, and the number of the head's drafts if they were verified instead.
        """
        start, tokens = draft.after(entry.tokens, self.vocab_size) if draft.paths else (0, ())
        if not tokens:
            return None, draft.num_head_drafts
        if (chain := self.trees.get(name)) is None:
            return self.known[name].chosen, 0
        return chosen_from(chain, tokens, chain.row.confidences[start : start + len(tokens)]), 0

    def _add_tree(self, name: str, entry: Entry, chain: Chain) -> DraftOffer:
        row = chain.row
        max_drafts = min(row.max_draft_tokens, entry.buffer.max_drafts, self.max_width)
        offer = self._offer_ahead(name, entry, chain, max_drafts)
        if offer.num_tokens or not entry.grant.max_head_drafts:  # any rest of a path would displace the head
            self.trees[name] = chain
            self.placed[name] = PlacedDraft(row.position, row.tokens[:MAX_TREE_BYTES], max_drafts)
        return offer

    def _offer_ahead(self, name: str, entry: Entry, chain: Chain, max_drafts: int) -> DraftOffer:
        """Estimate the drafts that will follow the step in flight. ``chain`` continues the text before that step."""
        row = chain.row
        if row.tokens.find(SEPARATOR, TOKEN_BYTES) > 0:  # the branch is unknown, so the chain stands in for it
            return DraftOffer(min(len(chain.drafts), max_drafts), [FRACTIONS[value] for value in chain.confidences])
        # A single path helps only if that step follows it as far as it can.
        num_used = 1
        if (in_flight := self.previous.get(name)) is not None:
            num_drafts = len(in_flight.after(entry.tokens, self.vocab_size)[1]) if in_flight.paths else 0
            num_used += num_drafts or in_flight.num_head_drafts
        assert entry.request is not None, name
        num_used = min(num_used, entry.request.num_output_placeholders)
        packed = row.confidences[1 + len(entry.tokens) - row.position :]
        rest = packed[num_used : num_used + max_drafts]
        if not rest or entry.buffer.loses_to_head(rest):
            return _NO_OFFER
        confidence = [FRACTIONS[value] for value in packed]
        first = math.prod(confidence[: num_used + 1])
        return DraftOffer(len(rest), (first, *confidence[num_used + 1 :]))
