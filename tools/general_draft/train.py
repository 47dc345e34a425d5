"""Trains one stage of the general draft on stored answers. A killed run resumes.

python -m tools.general_draft.train SmolLM3-3B-Q4_K_M.gguf START OUT ANSWERS.jsonl.xz...

START is `demo`, or the result of an earlier stage. A file is trained on once for each time that it is named.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from itertools import chain
from pathlib import Path

from paceline.engine.loader import resolver
from paceline.engine.loader.tokenizer import served_files
from paceline.files.completions import CapturedCompletion
from paceline.learner.offline.budget import held_out_conversations
from paceline.training.adaptation.answers import bundled_conversations
from paceline.training.adaptation.evaluation import predict
from paceline.training.adaptation.examples import ExampleBuilder
from paceline.training.adaptation.model import AdaptedModel
from paceline.training.adaptation.result import Provenance, save_result
from paceline.training.adaptation.seen_prompts import opening_digest, read_seen
from paceline.training.adaptation.trainer import Schedule, fine_tune

from tools.general_draft import corpus


def train(target_name: str, start: str, out: Path, files: Sequence[Path]) -> None:
    target = resolver.resolve(target_name)
    model = AdaptedModel(start)
    builder = ExampleBuilder(model.tokenizer_files, served_files(target), model.context_length)
    by_file = {file: list(filter(None, map(builder.build, corpus.read_answers(file)))) for file in sorted(set(files))}
    examples = list(chain.from_iterable(by_file.values()))
    held_out = held_out_prompts([example.source for example in examples])
    training = [example for file in files for example in by_file[file] if example.source.conversation not in held_out]
    run_folder = out.with_name(f"{out.name}.run")
    fine_tune(model, training, Schedule(len(training)), run_folder, print)

    start_adapter = resolver.resolve(start).adapter
    seen = read_seen(start_adapter)
    prompts = [*bundled_conversations(), *corpus.languages()]
    counted_earlier = {prompt.digest for prompt in prompts if opening_digest(prompt) in seen}
    added = [example for example in set(training) if example.source.conversation not in counted_earlier]
    predictions = [predict(model, example) for example in examples if example.source.conversation in held_out]
    save_result(model, out, predictions, Provenance(target.model_id, start_adapter, added, prompts))
    shutil.rmtree(run_folder)


def held_out_prompts(answers: Sequence[CapturedCompletion]) -> set[str]:
    """Return conversations from both sets of prompts. Later answers never change which."""
    multilingual = {prompt.digest for prompt in corpus.languages()}
    to_bundled = [answer for answer in answers if answer.conversation not in multilingual]
    to_multilingual = [answer for answer in answers if answer.conversation in multilingual]
    return held_out_conversations(to_bundled) | held_out_conversations(to_multilingual)


if __name__ == "__main__":
    if len(sys.argv) < 5:
        sys.exit(__doc__)
    train(sys.argv[1], sys.argv[2], Path(sys.argv[3]), [Path(name) for name in sys.argv[4:]])
