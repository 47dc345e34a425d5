"""Ends a training run: fits the temperature, and writes the adapter with its score and its training prompts."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from paceline.training.adaptation.evaluation import Prediction, TemperatureFit, score
from paceline.training.adaptation.examples import Example
from paceline.training.adaptation.model import AdaptedModel
from paceline.training.adaptation.scores import Score
from paceline.training.adaptation.seen_prompts import opening_digest, read_seen, write_seen
from paceline.training.capture.conversations import Conversation


@dataclass(frozen=True, slots=True)
class Provenance:
    target_id: str
    start: Path | None  # the adapter that training began with
    examples: Sequence[Example]  # the text that this run added
    conversations: Sequence[Conversation]  # includes the prompts of the examples

    @property
    def num_tokens(self) -> int:
        return sum(example.num_target_tokens for example in self.examples)

    def seen_prompts(self) -> frozenset[str]:
        trained = {example.source.conversation for example in self.examples}
        openings = {opening_digest(item) for item in self.conversations if item.digest in trained}
        return read_seen(self.start) | openings


def save_result(model: AdaptedModel, folder: Path, held_out: Sequence[Prediction], provenance: Provenance) -> Score:
    """Set the fitted temperature, write the adapter, and return its score on the held-out answers."""
    fit = TemperatureFit(held_out)
    model.temperature = fit.best
    measured = score(held_out, fit.without)
    model.save(
        folder,
        target=provenance.target_id,
        num_tokens=provenance.num_tokens,
        accepted_length=round(measured.accepted_length, 3),
    )
    write_seen(folder, provenance.seen_prompts())
    return measured
