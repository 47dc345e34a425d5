import pytest
from paceline.engine.loader import names, resolver
from paceline.engine.loader.checkpoint.adapter import read_adapter
from paceline.engine.loader.identity import fingerprint
from paceline.evaluation.advisor.emit.names import foreign, portable


def test_it_is_intact_and_small():
    assert read_adapter(names.GENERAL_ADAPTER).base == names.DEMO
    assert sum(path.stat().st_size for path in names.GENERAL_ADAPTER.iterdir()) <= 15_000_000


def test_a_model_folder_of_the_same_name_takes_precedence(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "general").mkdir()
    assert names.parse("general").model_id == "SmolLM2-135M-Instruct-general"
    assert portable("general") == "general"
    (tmp_path / "general" / "config.json").write_text("{}")
    assert resolver.locate("general").adapter is None
    assert portable("general") == str(tmp_path / "general")


@pytest.mark.model
def test_it_merges_into_the_demo_model_and_other_systems_get_the_result():
    merged = resolver.resolve("general")
    assert fingerprint(merged.base.folder) == read_adapter(merged.adapter).base_fingerprint
    assert fingerprint(merged.folder) != fingerprint(merged.base.folder)
    assert foreign("general").location == str(merged.folder)
