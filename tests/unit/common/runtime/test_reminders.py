from paceline.common.runtime.programs.reminders import Reminders

from tests.support.waiting import until_blocking


def test_lines_are_passed_on_and_nothing_is_added_before_a_silence():
    lines = []
    with Reminders(lines.append, "loading", max_silence_s=3600) as progress:
        progress("hashing")
    assert lines == ["hashing"]


def test_only_the_innermost_activity_is_repeated():
    outer, inner = [], []
    with Reminders(outer.append, "starting", max_silence_s=0.001):
        with Reminders(inner.append, "downloading", max_silence_s=0.01):
            outer.clear()
            until_blocking(lambda: len(inner) > 5, "inner reminders")
            assert len(outer) <= 1  # one may have been under way
        until_blocking(lambda: len(outer) > 1, "outer reminders")
    assert inner[0].startswith("still downloading after ")
    assert outer[-1].startswith("still starting after ")
