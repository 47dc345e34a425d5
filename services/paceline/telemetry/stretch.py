"""A stretch of decoding: consecutive rounds on one verifier, which become one ``paceline.decode`` span."""

from functools import cached_property
from itertools import groupby
from typing import NamedTuple

from paceline.common.types.facts import RoundFact
from paceline.common.types.messages import TokenSource
from paceline.common.types.requests import Committed


class AuthorRun(NamedTuple):
    """Consecutive tokens of one model."""

    model: str
    is_proposed: bool  # otherwise the target wrote them
    num_tokens: int


class Stretch:
    def __init__(self, fact: RoundFact, committed: Committed) -> None:
        self.first_position = committed.index
        self.first_round_id = committed.round_id
        self.target = committed.verdict.verifier_model_id
        self.verifier = fact.verifier
        self.tokens: list[int] = []
        self.rounds: list[tuple[tuple[TokenSource, ...], str, str]] = []  # sources, drafter and its model
        self.texts: list[str] = []  # by round, as the client got them
        self.drafters: set[str] = set()  # whose drafts were verified
        self.num_verified = 0
        self.num_accepted = 0
        self.num_missed_drafts = 0
        self.draft_wait_us = 0
        self.longest_gap_s = 0.0
        self.is_lossy = False

    def add(self, fact: RoundFact, committed: Committed) -> None:
        """This runs for every round of every request, so it only collects."""
        verdict = committed.verdict
        self.tokens += verdict.tokens
        self.rounds.append((verdict.sources, committed.drafter, committed.proposer_model_id))
        self.texts.append(verdict.text)
        self.num_missed_drafts += fact.missed_draft
        if verdict.verify_len:
            self.drafters.add(committed.drafter)
            self.num_verified += verdict.verify_len
            self.num_accepted += verdict.accepted
            self.is_lossy |= verdict.lossy
        if fact.placement is None:  # the waits of a verifier's first round are phases of their own
            self.draft_wait_us += fact.waits.draft_us
            if fact.since_s > self.longest_gap_s:  # noqa: PLR1730  # max() takes five times as long
                self.longest_gap_s = fact.since_s

    @cached_property
    def runs(self) -> list[AuthorRun]:
        """Read it only once the stretch is complete."""
        if not self.num_accepted:
            return [AuthorRun(self.target, False, len(self.tokens))]
        accepted = TokenSource.ACCEPTED
        proposers = [model if source is accepted else None for sources, _, model in self.rounds for source in sources]
        return [
            AuthorRun(self.target if model is None else model, model is not None, len(list(run)))
            for model, run in groupby(proposers)
        ]
