"""The drafters that a worker offers when it is given a checkpoint."""

import pytest
from paceline.common.config.draft import DraftConfig
from paceline.common.config.loading import load
from paceline.drafters.selection import LOOKUPS, auto_model, default_drafter, drafter_names


@pytest.mark.parametrize(
    ("settings", "models"),
    [([], ["dspark"]), (["engine.model=fake"], ["model", "dspark"]), (["default_drafter=model"], ["model", "dspark"])],
)
def test_a_checkpoint_is_offered_and_the_demo_model_is_not_loaded_unasked(tmp_path, settings, models):
    (tmp_path / "config.json").write_text('{"speculators_model_type": "dspark"}')
    config = load(DraftConfig, None, [f"hidden.checkpoint={tmp_path}", *settings])
    assert drafter_names(config) == (*LOOKUPS, *models, "auto")
    assert (config.loaded_engine is not None) == ("model" in models)
    assert (default_drafter(config), auto_model(config)) == (config.default_drafter or "auto", "dspark")
