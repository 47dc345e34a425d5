"""The store that lets a run resume."""

import stat

from paceline.evaluation.advisor.store import RETENTION_S, open_store


def test_an_entry_is_private_and_lasts_a_week(tmp_path):
    path, warnings = tmp_path / "new" / "store", []
    with open_store(path, warnings.append, now=0.0) as store:
        store.put([987654321], "answer", (1, 2))
    with open_store(path, warnings.append, now=RETENTION_S) as store:
        assert (store.get("answer", (1, 2)), store.get("answer", (1, 3))) == ([987654321], None)
    with open_store(path, warnings.append, now=RETENTION_S + 1) as store:
        assert store.get("answer", (1, 2)) is None
    assert b"987654321" not in path.read_bytes()
    assert (stat.S_IMODE(path.stat().st_mode), warnings) == (0o600, [])


def test_a_damaged_file_is_replaced(tmp_path):
    path, warnings = tmp_path / "store", []
    path.write_bytes(b"not a database" * 100)
    with open_store(path, warnings.append) as store:
        store.put(1, "key")
    with open_store(path, warnings.append) as store:
        assert (store.get("key"), warnings) == (1, [])


def test_a_run_goes_on_without_a_writable_folder(tmp_path):
    (tmp_path / "file").touch()
    warnings = []
    with open_store(tmp_path / "file" / "store", warnings.append) as store:
        store.put(1, "key")
        assert store.get("key") == 1
    assert [line.startswith("progress is not being saved") for line in warnings] == [True]
