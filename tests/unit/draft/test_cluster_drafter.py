"""One option serves a hidden-state drafter: targets keep its features, draft workers draft with it."""

import json
from pathlib import Path

import pytest
from paceline.common.config.draft import DraftConfig, HiddenDrafterConfig
from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.errors import InvalidRequest
from paceline.draft.assembly import assemble
from paceline.drafters.selection import auto_model, drafter_names
from paceline.local.spec import ClusterSpec, Configurations
from paceline.verifier.assembly import load


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    made = tmp_path / "tiny"
    made.mkdir()
    (made / "config.json").write_text(json.dumps({"speculators_model_type": "dflash"}))
    return made


def silent(line: str) -> None:
    del line


def test_thread_counts_are_reported(folder: Path) -> None:
    shared = Configurations(ClusterSpec(drafter_checkpoint=folder, verifiers=2, drafts=1, threads=3)).cpu_allocation()
    assert shared.endswith(" CPUs, shared: 2 verifier × 3 threads, 1 draft × 3 threads")
    settings = ("verifier.engine.threads=1", "draft.hidden.threads=2")
    split = Configurations(ClusterSpec(drafter_checkpoint=folder, settings=settings)).cpu_allocation()
    assert split.endswith(" CPUs, shared: 1 verifier × 1 thread, 1 draft × 2 threads")
    assert Configurations(ClusterSpec(drafts=0, threads=1)).cpu_allocation().endswith("shared: 1 verifier × 1 thread")


def test_both_sides_are_configured_and_no_draft_model_is_loaded_unless_named(folder: Path) -> None:
    configurations = Configurations(ClusterSpec(drafter_checkpoint=folder))
    target, draft = configurations.of("verifier", {}), configurations.of("draft", {})
    assert isinstance(target, VerifierConfig)
    assert isinstance(draft, DraftConfig)
    assert target.projectors == (str(folder),)
    assert draft.engine is None
    assert drafter_names(draft) == ("ngram", "continuation", "dflash", "auto")
    assert (draft.hidden.checkpoint, draft.hidden.target) == (str(folder), "demo")
    assert draft.hidden.threads == target.engine.threads
    named = Configurations(ClusterSpec(drafter_checkpoint=folder, draft_model="demo@layers=6")).of("draft", {})
    assert isinstance(named, DraftConfig)
    assert named.engine is not None
    assert drafter_names(named) == ("ngram", "continuation", "model", "dflash", "auto")
    assert auto_model(named) == "dflash"


def test_a_bad_checkpoint_folder_is_reported_with_its_setting(folder: Path, tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match="drafter_checkpoint: expected a drafter's folder"):
        Configurations(ClusterSpec(drafter_checkpoint=tmp_path / "nothing")).check()
    with pytest.raises(InvalidRequest, match=r"projectors: .* is not the folder of a hidden-state drafter"):
        load(VerifierConfig(projectors=(str(folder),)), silent)
    only = {"engine": None, "default_drafter": "dspark", "drafters": ("dspark",)}
    with pytest.raises(InvalidRequest, match=r"hidden\.checkpoint: expected a folder for the drafter `dspark`"):
        assemble(DraftConfig.model_validate(only), silent)
    with pytest.raises(InvalidRequest, match="transformer_layer_config"):
        assemble(DraftConfig.model_validate(only | {"hidden": HiddenDrafterConfig(checkpoint=str(folder))}), silent)
