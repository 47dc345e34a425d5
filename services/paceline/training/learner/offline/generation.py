"""The first phase of ``paceline adapt``: stores the target's answers for as long as the budget allows."""

import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

from paceline.common.files.completions import CompletionLog
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.training.adaptation.answers import generate_answers, target_spec
from paceline.training.learner.offline.budget import Budget
from paceline.training.learner.offline.inputs import Inputs
from paceline.training.learner.offline.options import Options
from paceline.training.learner.offline.progress import AdaptProgress
from paceline.training.learner.offline.workspace import RunState

Interruptions = Callable[[], AbstractContextManager[threading.Event]]
"""Opens a block in which a request to stop sets the event."""


def store_answers(
    options: Options,
    inputs: Inputs,
    path: Path,
    state: RunState,
    *,
    save: Callable[[RunState], None],
    progress: AdaptProgress,
    interruptions: Interruptions,
) -> RunState:
    """Return the state after this phase. If interrupted, raises KeyboardInterrupt once everything is stored."""
    budget = Budget(60 * options.minutes, state.training_token_s)
    with CompletionLog(path, {}) as log:
        num_stored = sum(len(answer.tokens) for answer in log.existing)
        if num_stored:
            progress.log(f"reusing {num_stored:,} tokens of stored answers")
        if not budget.allows_generating(state.generating_s, num_stored):
            return state
        spec = target_spec(EngineSpec(options.model, device=options.device, threads=options.threads), inputs.target)
        target = load_engine(spec, progress.log)
        started_at = time.monotonic() - state.generating_s

        with interruptions() as interrupted:

            def should_continue(num_new: int) -> bool:
                elapsed_s = time.monotonic() - started_at
                progress.show(elapsed_s / budget.total_s, f"generating answers: {num_stored + num_new:,} tokens")
                return not interrupted.is_set() and budget.allows_generating(elapsed_s, num_stored + num_new)

            for answer in generate_answers(target, inputs.to_answer, log.existing, should_continue):
                log.append(answer)
                state = state.model_copy(update={"generating_s": time.monotonic() - started_at})
                save(state)
    if interrupted.is_set():
        raise KeyboardInterrupt
    return state
