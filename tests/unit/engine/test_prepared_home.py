"""A cache folder that was filled earlier and is now read-only."""

from paceline.engine.loader import cache_folder, resolver


def test_prepared_entries_are_read_and_new_ones_go_to_the_own_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "claim"))
    (demo := resolver.demo_folder()).mkdir(parents=True)
    cache_folder.cached_digest([demo], "old", lambda: "a" * 64)
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "pod"))
    monkeypatch.setenv("PACELINE_PREPARED_HOME", str(tmp_path / "claim"))
    assert resolver.demo_folder() == demo
    assert cache_folder.cached_digest([demo], "old", lambda: "b" * 64) == "a" * 64
    assert cache_folder.cached_digest([demo], "new", lambda: "b" * 64) == "b" * 64
    assert [len(list(tmp_path.glob(f"{home}/fingerprints/*"))) for home in ("claim", "pod")] == [1, 1]
