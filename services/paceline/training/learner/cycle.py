"""One training cycle: capture, train, evaluate. It has its own process, so that an idle learner holds no model."""

import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import torch

from paceline.common.config.learner import LearnerConfig
from paceline.common.runtime.programs.command import report_error
from paceline.common.runtime.programs.process import follow_parent
from paceline.common.types.errors import PacelineError
from paceline.drafters.versions.folder import LearningFolder, checksum
from paceline.drafters.versions.state import LearningState, Version
from paceline.training.learner.hidden_training import HiddenTraining
from paceline.training.learner.interface import Training
from paceline.training.learner.model_training import ModelTraining
from paceline.training.learner.responses import TooFewResponses
from paceline.training.learner.run import CacheSummary, CycleResult, Origin, Run, caches_by_age, remove

MIN_RETAINED = 0.95  # of the accepted length on earlier traffic


def run_cycle(config: LearnerConfig, run: Run, state: LearningState) -> CycleResult:
    kind = ModelTraining if config.draft_model else HiddenTraining
    training: Training = kind(config, run, state)
    baselines = baselines_of(run.folder, state, training)
    origin = _settle_origin(run, training, baselines)
    try:
        if CacheSummary.read(run.cache) is None:
            remove(run.cache)
            training.store_traffic()
        trained = training.train(run.folder.versions / origin.parent if origin.parent else training.base)
    except TooFewResponses as lacking:
        return CycleResult(message=f"too few responses are usable and fit in max_bytes: {lacking}")

    run.report("evaluating on held-out requests")
    tau, is_better, message = judge([trained.measure(path) for path in (run.drafter, *baselines)], config.min_gain)
    if not is_better:
        return CycleResult(message=message)
    tenants: set[str] = set()
    tenants.update(*(summary.tenants for path, summary in caches_by_age(run.folder) if path in trained.caches))
    tenants.update(*(version.tenants for version in state.versions if version.model_id == origin.parent))
    digest = checksum(run.drafter)
    model_id = f"learned-{state.cycle}-{digest[:8]}"
    version = Version(
        model_id=model_id, checksum=digest, tenants=tuple(sorted(tenants)), held_out_tau=tau, reason=message
    )
    return CycleResult(message=message, version=version)


def judge(taus: Sequence[tuple[float, float]], min_gain: float) -> tuple[float, bool, str]:
    """Return the candidate's accepted length, whether it should become a canary, and a summary.

    ``taus`` holds accepted lengths on (recent, earlier) requests: the candidate's, followed by those of the baselines.
    Without a baseline, the candidate is compared with plain decoding.
    """
    (recent, earlier), *baselines = taus
    old_recent, old_earlier = map(max, zip((1.0, 0.0), *baselines, strict=True))
    message = f"held-out τ {recent:.2f} vs {old_recent:.2f}"
    if old_earlier:
        message += f", and {earlier:.2f} vs {old_earlier:.2f} on earlier requests"
    return recent, recent > (1 + min_gain) * old_recent and earlier >= MIN_RETAINED * old_earlier, message


def baselines_of(folder: LearningFolder, state: LearningState, training: Training) -> list[Path]:
    """Return the drafters to beat. Training continues from the first."""

    def fitting(versions: Sequence[Version]) -> list[Path]:
        return list(filter(training.fits, (folder.versions / version.model_id for version in versions)))

    baselines = fitting(state.live)
    if training.base is not None:  # otherwise each version could forget another 5 %
        baselines.append(training.base)
    # A first drafter may need many cycles to win.
    return baselines or fitting([newest for newest in state.versions[-1:] if newest.lost_trial])


def _settle_origin(run: Run, training: Training, baselines: Sequence[Path]) -> Origin:
    """Return what an earlier attempt began from, or else discard its work and record a new start."""
    recorded = Origin.read(run.path)
    if (recorded or Origin()).draft_model != training.draft_model:  # the learner was restarted for another drafter
        remove(run.cache)
    elif recorded is not None:
        return recorded
    run.discard_training()
    parent = next((path.name for path in baselines if path != training.base), "")
    origin = Origin(draft_model=training.draft_model, parent=parent)
    origin.write(run.path)
    return origin


def main(config: LearnerConfig) -> int:
    folder, started_at = LearningFolder(config.folder), time.monotonic()
    state = folder.read()
    run = Run(folder, state.cycle)
    if config.engine.threads:
        torch.set_num_threads(config.engine.threads)
    try:
        result = run_cycle(config, run, state).model_copy(update={"duration_s": time.monotonic() - started_at})
        result.write(run.path)
    except (PacelineError, OSError) as error:
        with suppress(OSError):
            run.report(str(error))
        return report_error(error)
    return 0


if __name__ == "__main__":
    follow_parent(int(sys.argv[2]))
    sys.exit(main(LearnerConfig.model_validate_json(sys.argv[1])))
