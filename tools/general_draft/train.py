"""Trains one stage of the general draft on stored answers. A killed run resumes.

python -m tools.general_draft.train SmolLM3-3B-Q4_K_M.gguf START OUT ANSWERS.jsonl.xz...

START is `demo`, or the result of an earlier stage. A file of answers counts once for each time that it is named.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from paceline.engine.loader import resolver
from paceline.engine.loader.tokenizer import served_files
from paceline.learner.offline.budget import held_out_conversations
from paceline.training.adaptation.answers import bundled_conversations
from paceline.training.adaptation.evaluation import TemperatureFit, predict, score
from paceline.training.adaptation.examples import Example, ExampleBuilder
from paceline.training.adaptation.model import AdaptedModel
from paceline.training.adaptation.seen_prompts import opening_digest, read_seen, write_seen
from paceline.training.adaptation.trainer import Schedule, fine_tune

from tools.general_draft import corpus


def train(target_name: str, start: str, out: Path, files: Sequence[Path]) -> None:
    target = resolver.resolve(target_name)
    model = AdaptedModel(start)
    builder = ExampleBuilder(model.tokenizer_files, served_files(target), model.context_length)
    training, held_out = _examples(builder, files)
    run_folder = out.with_name(f"{out.name}.run")
    fine_tune(model, training, Schedule(len(training)), run_folder, print)

    predictions = [predict(model, example) for example in held_out]
    fit = TemperatureFit(predictions)
    model.temperature = fit.best
    lengths = {example.source.key: example.num_target_tokens for example in training}
    model.save(
        out,
        target=target.model_id,
        num_tokens=sum(lengths.values()),
        accepted_length=round(score(predictions, fit.without).accepted_length, 3),
    )
    trained = {example.source.conversation for example in training}
    openings = {
        opening_digest(item) for item in (*bundled_conversations(), *corpus.languages()) if item.digest in trained
    }
    write_seen(out, read_seen(resolver.resolve(start).adapter) | openings)
    shutil.rmtree(run_folder)


def _examples(builder: ExampleBuilder, files: Sequence[Path]) -> tuple[list[Example], list[Example]]:
    """Return the examples to train on and the held-out ones. A file holds out the same prompts in every stage."""
    training: list[Example] = []
    held_out: dict[Path, list[Example]] = {}
    for file in files:
        examples = list(filter(None, map(builder.build, corpus.read_answers(file))))
        unseen = held_out_conversations([example.source for example in examples])
        training += [example for example in examples if example.source.conversation not in unseen]
        held_out[file] = [example for example in examples if example.source.conversation in unseen]
    return training, [example for examples in held_out.values() for example in examples]


if __name__ == "__main__":
    if len(sys.argv) < 5:
        sys.exit(__doc__)
    train(sys.argv[1], sys.argv[2], Path(sys.argv[3]), [Path(name) for name in sys.argv[4:]])
