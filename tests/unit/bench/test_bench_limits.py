"""Goals are printed, and regression limits decide."""

import re

import pytest

from bench.catalogue import RUNS
from bench.lib import limits, stats
from bench.lib.arguments import base_parser
from bench.lib.limits import Limits
from bench.lib.report import RESULTS, benchmark_run
from bench.speculation.ablation.parts import judge

NUMBER = r"-?[\d.]+(?:e[-+]\d+)?"
FIGURE = re.compile(rf"bar: (?P<label>.*) (?P<bound>at least|at most) {NUMBER}: (?P<value>{NUMBER})")
TURNS = re.compile(r"(\d) of 5 turns right")  # as the stored report of agent_loop words it


@pytest.mark.parametrize(
    ("goal", "figure", "verdict", "passes"),
    [
        (3, 2.5, "MISSED; within its limit of 2", True),
        (3, 1.5, "MISSED; REGRESSED beyond its limit of 2", False),
        (1, 1.5, "met; REGRESSED beyond its limit of 2", False),
        (1, 2.5, "met; within its limit of 2", True),
        (1, None, "no data MISSED", False),
    ],
)
def test_the_limit_alone_decides(goal, figure, verdict, passes, capsys):
    with limits.applying(Limits({"*speedup": 2})):
        assert stats.at_least("median speedup", figure, goal) is passes
    assert capsys.readouterr().out.endswith(f" {verdict}\n")


def test_a_repeated_label_has_a_limit_for_each_heading():
    with limits.applying(Limits({"spike: cost": 3, "*: cost": 1})):
        assert stats.at_most("cost", 2, 1, heading="spike")
        assert not stats.at_most("cost", 2, 5, heading="calm")


@pytest.mark.parametrize("quick", [False, True])
def test_a_quick_run_ignores_limits_but_not_wrong_results(quick):
    with benchmark_run(base_parser(""), argv=["cache_scale", *["--quick"] * quick]):
        assert stats.at_most("index look-up", 100, 1.5) is quick
        assert not stats.at_most("wrong index entries", 1, 0)
        assert not stats.bars({"no token differs": False})


def test_the_ablation_does_not_hide_a_loss_behind_the_best_load():
    assert judge("controller", [1.1, 1.0])
    assert not judge("controller", [1.1, 0.958])


def test_limits_belong_to_runs():
    assert [name for name in limits.by_report() if not name.startswith(tuple(RUNS))] == []


@pytest.mark.parametrize("report", sorted(RESULTS.glob("*.txt")), ids=lambda report: report.stem)
def test_a_stored_report_is_within_its_limits(report):
    own = Limits(limits.by_report().get(report.stem, {}))
    heading = ""
    for line in TURNS.sub(r"right turns at least 5: \1", report.read_text()).splitlines():
        figure = FIGURE.match(line)
        limit = figure and own.by_pattern.get(f"{heading}: {figure['label']}", own.find(figure["label"]))
        if limit is not None:
            assert stats.BOUNDS[figure["bound"]](float(figure["value"]), limit), line
        elif "bar: " in line:
            assert "MISSED" not in line
        elif not line.startswith(" "):
            heading = line.split("  ")[0].partition("; seeds")[0]
