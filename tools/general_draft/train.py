"""Trains one stage of the general draft on stored answers. A killed run resumes."""

import argparse
import shutil
from collections.abc import Sequence
from pathlib import Path

from paceline.engine.loader import resolver
from paceline.engine.loader.tokenizer import served_files
from paceline.training.adaptation.answers import bundled_conversations
from paceline.training.adaptation.evaluation import predict
from paceline.training.adaptation.examples import ExampleBuilder
from paceline.training.adaptation.model import AdaptedModel
from paceline.training.adaptation.result import Provenance, save_result
from paceline.training.adaptation.trainer import Schedule, fine_tune
from paceline.training.learner.offline.budget import held_out_conversations

from tools.general_draft import corpus


def train(target_name: str, start: str, out: Path, epochs: float, files: Sequence[Path]) -> None:
    target = resolver.resolve(target_name)
    model = AdaptedModel(start)
    builder = ExampleBuilder(model.tokenizer_files, served_files(target), model.context_length)
    answers = [answer for file in files for answer in corpus.read_answers(file)]
    examples = list(filter(None, map(builder.build, answers)))
    held_out = held_out_conversations([example.source for example in examples])
    training = [example for example in examples if example.source.conversation not in held_out]
    run_folder = out.with_name(f"{out.name}.run")
    trained = fine_tune(model, training, Schedule(round(epochs * len(training))), run_folder, print)

    predictions = [predict(model, example) for example in examples if example.source.conversation in held_out]
    prompts = [*bundled_conversations(), *corpus.languages()]
    provenance = Provenance(target.model_id, resolver.resolve(start).adapter, trained, prompts)
    save_result(model, out, predictions, provenance)
    shutil.rmtree(run_folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", help="the model that wrote the answers")
    parser.add_argument("start", help="demo, or the result of an earlier stage")
    parser.add_argument("out", type=Path)
    parser.add_argument("answers", type=Path, nargs="+", help="all .jsonl.xz files that answer one set of prompts")
    parser.add_argument("--epochs", type=float, default=1.0)
    arguments = parser.parse_args()
    train(arguments.target, arguments.start, arguments.out, arguments.epochs, arguments.answers)


if __name__ == "__main__":
    main()
