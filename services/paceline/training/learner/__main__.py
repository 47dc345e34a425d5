"""``python -m paceline.training.learner``."""

import sys
from collections.abc import Sequence

from paceline.common.config.learner import LearnerConfig
from paceline.common.config.loading import load
from paceline.common.runtime.programs.command import init_service, report_error
from paceline.common.types.errors import PacelineError
from paceline.drafters.versions.identity import identity
from paceline.engine.loader import resolver
from paceline.training.learner.serving import serve

DESCRIPTION = "The learner: trains new versions of the drafter on a cluster's traffic."


def main(arguments: Sequence[str] | None = None) -> int:
    options = init_service("training.learner", DESCRIPTION, LearnerConfig, arguments)
    try:
        config = load(LearnerConfig, options.config, options.overrides)
        identity(config)
        for model in filter(None, (config.engine.model, config.draft_model)):
            resolver.locate(model)  # a wrong name must fail now, not in the first cycle
        serve(config, supervised=bool(options.parent_pid))
    except (PacelineError, OSError) as error:
        return report_error(error)
    return 0


if __name__ == "__main__":
    sys.exit(main())
