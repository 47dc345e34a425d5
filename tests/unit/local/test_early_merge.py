"""When the bundled draft is merged before it has been chosen. The targets are sparse files, and are never read."""

import pytest
from paceline.engine.loader import resolver
from paceline.local.early_merge import expects_bundled_draft, merging_expected_draft
from paceline.local.spec import ClusterSpec, Configurations


@pytest.fixture
def target(tmp_path, monkeypatch):
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    resolver.demo_folder().mkdir(parents=True)

    def configurations(name="SmolLM3-3B-Q4_K_M.gguf", num_bytes=2 << 30, engine="native"):
        with (tmp_path / name).open("wb") as file:
            file.write(b"GGUF")
            file.truncate(num_bytes)
        return Configurations(ClusterSpec(model=str(tmp_path / name), engine=engine))

    return configurations


def test_only_a_large_native_target_without_siblings_expects_it(target):
    assert expects_bundled_draft(target())
    assert not expects_bundled_draft(target(name="Qwen3-8B-Q4_K_M.gguf"))
    assert not expects_bundled_draft(target(num_bytes=200 << 20))
    assert not expects_bundled_draft(target(engine="vllm"))


def test_its_base_model_is_not_downloaded_for_a_guess(target):
    resolver.demo_folder().rmdir()
    assert not expects_bundled_draft(target())


def test_a_failed_merge_leaves_nothing_and_does_not_stop_the_start(target):
    lines = []
    with merging_expected_draft(target(), lines.append):  # the base model's folder is empty
        pass
    assert lines[0].startswith("merging ")
    assert list(resolver.demo_folder().parent.glob("*merged-*/")) == []
