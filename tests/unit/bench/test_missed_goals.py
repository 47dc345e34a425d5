from bench.lib import stats
from bench.lib.missed_goals import missed_goals


def test_only_missed_goals_are_listed_under_their_report(tmp_path, capsys):
    stats.at_least("speedup", 1.5, 1.2)
    (tmp_path / "met.txt").write_text(capsys.readouterr().out)
    stats.at_least("speedup", stats.Interval(1.1, 1.0, 1.3), 1.2)
    stats.at_most("megabytes", 10, 20)
    stats.bars({"the texts are equal:": False})
    (tmp_path / "missed.txt").write_text(capsys.readouterr().out)
    assert missed_goals(tmp_path) == [
        "  missed.txt",
        "    speedup at least 1.2: 1.1 [1, 1.3]",
        "    the texts are equal:",
    ]
