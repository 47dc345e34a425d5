"""What the engine has computed for a request, until its rounds have taken it.

A step may have been launched before its round's drafts were known, or may have accepted filler tokens. Its tokens are
the target's own in any case, so a round's drafts are judged by comparing them. Any tokens left serve the next round.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from paceline.engine.interface import Scores
from paceline.engine.round_engine import BatchResult, ChosenDrafts, OutputDetails, StepFeatures


class RequestOutput(NamedTuple):
    """A row of a ``BatchResult``."""

    tokens: tuple[int, ...]
    width: int = 0
    num_head_drafts: int = 0
    chosen_drafts: ChosenDrafts | None = None
    details: OutputDetails | None = None
    num_lookup_drafts: int | None = None  # after the head's; they are a round of their own
    failure: str = ""

    @property
    def is_lookup(self) -> bool:
        """Whether it is what remains of a step after the head's round."""
        return bool(self.num_lookup_drafts) and not self.num_head_drafts

    def after(self, count: int, row_bytes: Mapping[str, int]) -> RequestOutput:
        """Return what remains after the first tokens. ``row_bytes`` has the size of each projector's features."""
        tokens, details = self.tokens[count:], self.details
        if details is not None:
            features = details.features
            if features is not None:
                rows = {name: data[count * row_bytes[name] :] for name, data in features.rows.items()}
                features = StepFeatures(features.start + count, rows)
            details = OutputDetails(scores=Scores(samples=details.scores.samples[count:]), features=features)
        num_lookups = self.num_lookup_drafts if count == self.num_head_drafts else None
        return RequestOutput(tokens, len(tokens) - 1, details=details, num_lookup_drafts=num_lookups)


def outputs_of(result: BatchResult) -> Iterator[tuple[int, RequestOutput]]:
    """Yield each request's id and part of a step, and then the failures."""
    ids = result.request_ids
    by_id = (map(column.get, ids) for column in (result.chosen_drafts, result.details, result.lookup_drafts))
    outputs = map(RequestOutput, result.tokens, result.widths, result.head_drafts, *by_id)
    yield from zip(ids, outputs, strict=True)
    for request_id, failure in result.failures.items():
        yield request_id, RequestOutput((), failure=failure)


def judge(drafts: Sequence[int], tokens: Sequence[int]) -> tuple[int, int]:
    """Return how many drafts count as verified, and how many tokens the round commits."""
    for position, (draft, token) in enumerate(zip(drafts, tokens, strict=False)):
        if draft != token:
            return len(drafts), position + 1
    num_accepted = max(0, min(len(drafts), len(tokens) - 1))
    return num_accepted, num_accepted + 1
