"""One run of ``paceline adapt``: generate answers, train, evaluate, and keep the result if it is better."""

import gc
import shutil
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import torch

from paceline.common.files import completions, output_kinds
from paceline.common.files.outputs import check_output
from paceline.common.runtime.machine.heap import release_free_memory
from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.checkpoint.adapter import read_adapter
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.tokenizer import served_files
from paceline.local.adapted_drafts import find_adapted, install_adapted, target_folder
from paceline.training.adaptation.evaluation import Prediction, predict, score
from paceline.training.adaptation.examples import Example, ExampleBuilder
from paceline.training.adaptation.model import AdaptedModel
from paceline.training.adaptation.result import Provenance, save_result
from paceline.training.adaptation.scores import MIN_SCORED
from paceline.training.adaptation.trainer import Schedule, StepReport, fine_tune, seconds_per_token
from paceline.training.learner.offline.budget import MAX_EPOCHS, MIN_CONVERSATIONS, Budget, held_out_conversations
from paceline.training.learner.offline.generation import Interruptions, store_answers
from paceline.training.learner.offline.inputs import Inputs, prepare_inputs
from paceline.training.learner.offline.options import Options
from paceline.training.learner.offline.outcome import Baseline, Outcome
from paceline.training.learner.offline.progress import AdaptProgress
from paceline.training.learner.offline.run_keys import run_keys
from paceline.training.learner.offline.workspace import RunState, Workspace, open_workspace

_SMOOTHED_STEPS = 30


def adapt(options: Options, progress: AdaptProgress, interruptions: Interruptions) -> Outcome:
    """Raises InvalidRequest or Unsupported for unusable input, and Unavailable if it cannot run now."""
    inputs = prepare_inputs(options, progress.log)
    if options.threads:
        torch.set_num_threads(options.threads)
    progress.log(f"adapting {inputs.draft.model_id} to {inputs.target.model_id} for {options.minutes:g} min")
    folder = target_folder(inputs.target)
    progress.log(f"answers and results are stored in {folder}")
    with open_workspace(folder) as workspace:
        return _Job(options, inputs, workspace, progress).run(interruptions)


class _Job:
    def __init__(self, options: Options, inputs: Inputs, workspace: Workspace, progress: AdaptProgress) -> None:
        self._options = options
        self._inputs = inputs
        self._workspace = workspace
        self._progress = progress
        self._model = AdaptedModel(inputs.draft_name, torch.device(options.device))
        self._answers_file = workspace.answers_file(inputs.conversations)

    def run(self, interruptions: Interruptions) -> Outcome:
        state = self._generate(interruptions)
        training, held_out = self._examples()
        trained = self._train(state, training, held_out)
        candidate = self._workspace.run / "adapter"
        outcome = self._evaluate(candidate, trained, held_out)
        if outcome.beats(outcome.before):
            if (out := self._options.out) is not None:
                check_output("--out", out, output_kinds.ADAPTER)  # it may have been filled meanwhile
                shutil.copytree(candidate, out, dirs_exist_ok=True)
                outcome = replace(outcome, written=out)
            if outcome.beats(outcome.current):
                outcome = replace(outcome, installed=install_adapted(self._inputs.target, self._model.base, candidate))
        self._workspace.end_run()
        return outcome

    def _generate(self, interruptions: Interruptions) -> RunState:
        keys = run_keys(self._answers_file, self._inputs.draft, self._options.minutes)
        state = self._workspace.resume(keys)
        if state is None:
            state = RunState(key=keys[0], training_token_s=seconds_per_token(self._model))
        else:
            self._progress.log("resuming the interrupted run")
        if not state.has_all_answers or not self._answers_file.exists():
            state = store_answers(
                self._options,
                self._inputs,
                self._answers_file,
                state,
                save=self._workspace.save,
                progress=self._progress,
                interruptions=interruptions,
            )
            self._workspace.save(state.model_copy(update={"has_all_answers": True}))
            gc.collect()  # the target's engine
            release_free_memory()
        return state

    def _examples(self) -> tuple[list[Example], list[Example]]:
        """Return the examples to train on, and the held-out ones."""
        target_files = served_files(self._inputs.target)
        builder = ExampleBuilder(self._model.tokenizer_files, target_files, self._model.context_length)
        examples = list(filter(None, map(builder.build, completions.load(self._answers_file).completions)))
        count = len({example.source.conversation for example in examples})
        if count < MIN_CONVERSATIONS:
            self._workspace.end_run()
            expected = f"usable answers to at least {MIN_CONVERSATIONS} prompts"
            raise InvalidRequest(
                "answers", expected=expected, got=count, hint="raise --minutes, or use shorter prompts"
            )
        held_out = held_out_conversations([example.source for example in examples], self._inputs.seen)
        if len(held_out) < MIN_SCORED:
            self._workspace.end_run()
            problem = f"too few of the answered prompts are new to {self._inputs.draft.model_id} to score the result"
            raise InvalidRequest("answers", problem=problem, hint="raise --minutes, or add new prompts")
        return (
            [example for example in examples if example.source.conversation not in held_out],
            [example for example in examples if example.source.conversation in held_out],
        )

    def _train(self, state: RunState, training: Sequence[Example], held_out: Sequence[Example]) -> list[Example]:
        budget = Budget(60 * self._options.minutes, state.training_token_s)
        seconds = budget.training_s(state.generating_s, sum(len(item.prompt) + len(item.answer) for item in held_out))

        losses: deque[float] = deque(maxlen=_SMOOTHED_STEPS)

        def show(report: StepReport) -> None:
            losses.append(report.loss)
            status = f"training: epoch {report.step / len(training):.2f}, loss {fmean(losses):.2f}"
            self._progress.show((state.generating_s + report.progress * seconds) / budget.total_s, status)

        schedule = Schedule(MAX_EPOCHS * len(training), seconds)
        return fine_tune(self._model, training, schedule, self._workspace.run, show)

    def _evaluate(self, candidate: Path, training: Sequence[Example], held_out: Sequence[Example]) -> Outcome:
        """Fit the temperature, write the candidate, and measure the drafts that it must beat."""
        model, inputs = self._model, self._inputs
        provenance = Provenance(inputs.target.model_id, inputs.draft.adapter, training, inputs.conversations)
        own_score = save_result(model, candidate, self._predict(held_out), provenance)
        config = read_adapter(candidate)
        default = inputs.default_draft
        is_default_base = (
            default is not None and fingerprint((default.base or default).folder) == config.base_fingerprint
        )
        if default is not None and is_default_base:
            current = default.adapter
        else:
            current = find_adapted(inputs.target, model.base, self._progress.log)
        baselines = {adapter: self._baseline(adapter, held_out) for adapter in {inputs.draft.adapter, current}}
        return Outcome(
            num_training_tokens=provenance.num_tokens,
            before=baselines[inputs.draft.adapter],
            current=baselines[current],
            score=own_score,
            temperature=config.temperature,
            is_default_base=is_default_base,
        )

    def _baseline(self, adapter: Path | None, held_out: Sequence[Example]) -> Baseline:
        self._model.load(adapter)
        measured = score(self._predict(held_out), lambda _: self._model.temperature)
        return Baseline(adapter.name if adapter else self._model.base.model_id, measured)

    def _predict(self, held_out: Sequence[Example]) -> list[Prediction]:
        predictions = []
        for number, example in enumerate(held_out, 1):
            self._progress.show(1.0, f"evaluating: answer {number} of {len(held_out)}")
            predictions.append(predict(self._model, example))
        return predictions
