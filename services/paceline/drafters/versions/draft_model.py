"""Which draft model the learner fine-tunes."""

from paceline.common.config.draft import DraftConfig
from paceline.drafters.selection import auto_model
from paceline.engine.loader import names


def tunable_draft_model(config: DraftConfig, target: str) -> str:
    """Return the draft model that a worker drafts with by default; empty if it has none that can learn.

    A quantised copy of the target has nothing to learn from the target's text.
    """
    engine = config.loaded_engine
    if engine is None or "model" not in (auto_model(config), config.default_drafter):
        return ""
    return "" if engine.model == target or names.is_fake(engine.model) else engine.model
