"""Goals are printed. Conditions and regression limits decide."""

import re

import pytest

from bench.catalogue import RESULTS, RUNS
from bench.lib import limits, processors, stats
from bench.lib.arguments import base_parser
from bench.lib.limits import Limits
from bench.lib.report import benchmark_run
from bench.speculation.ablation.parts import judge

NUMBER = r"-?[\d.]+(?:e[-+]\d+)?"
FIGURE = re.compile(rf"bar: (?P<label>.*) (?P<bound>at least|at most) {NUMBER}: (?P<value>{NUMBER})")
SPEEDUP = re.compile(r"speedup(?! of the slowest)|speed (as a multiple|relative to)|default / off|default decoding")
CLAIMED_SPEEDUP = 1.1  # the docs call less than this no gain
ACCEPTED_PER_ROUND = re.compile(rf"per round: accepted tokens ({NUMBER})")
PEER_SPEEDUP = "speed as a multiple of the fastest peer's"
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
@pytest.mark.parametrize("bar", [stats.at_least, stats.goal_at_least])
def test_the_limit_alone_decides(bar, goal, figure, verdict, passes, *, capsys):
    with limits.applying(Limits({"*speedup": 2})):
        assert bar("median speedup", figure, goal) is passes
    assert capsys.readouterr().out.endswith(f" {verdict}\n")


@pytest.mark.parametrize(
    ("bar", "figure", "verdict", "passes"),
    [
        (stats.goal_at_least, 1, "1 MISSED", True),
        (stats.goal_at_most, 3, "3 MISSED", True),
        (stats.goal_at_most, None, "no data MISSED", False),
        (stats.at_least, 1, "1 MISSED; FAILED", False),
        (stats.at_most, 3, "3 MISSED; FAILED", False),
        (stats.at_most, 2, "2 met", True),
    ],
)
def test_without_a_limit_only_a_condition_or_missing_data_fails(bar, figure, verdict, passes, capsys):
    assert bar("figure", figure, 2) is passes
    assert capsys.readouterr().out.endswith(f": {verdict}\n")


@pytest.mark.parametrize("quick", [False, True])
def test_a_quick_run_ignores_limits_but_not_wrong_results(quick):
    with benchmark_run(base_parser(""), argv=["pace_off", *["--quick"] * quick]):
        assert stats.goal_at_least("good drafts, 1 at a time", 1, 1.5) is quick
        assert not stats.at_most("wrong answers", 1, 0)
        assert not stats.bars({"no token differs": False})


def test_the_ablation_does_not_hide_a_loss_behind_the_best_load():
    assert judge("controller", [1.1, 1.0])
    assert not judge("controller", [1.1, 0.958])


def test_limits_belong_to_runs():
    assert [name for name in limits.by_report() if not name.startswith(tuple(RUNS))] == []


def test_a_processor_without_a_limit_of_its_own_gets_that_of_the_others():
    report = "native_peers_everyday_q4_k_m"
    found = [limits.of_report(report, name).find(PEER_SPEEDUP) for name in ("Intel Skylake", "AMD Zen 3", "new")]
    assert found[0] > found[1] > found[2] > 1


def test_limits_name_known_processors_and_the_others():
    for entries in limits.by_report().values():
        for entry in entries.values():
            if isinstance(entry, dict):
                assert set(entry) - processors.KNOWN == {limits.OTHER_PROCESSORS}


def figures_that_may_be_gains(report):
    """Skip the cases in which too few drafts were accepted for a speedup to be more than noise."""
    for case in report.read_text().split("\n\n"):
        accepted = [float(tokens) for tokens in ACCEPTED_PER_ROUND.findall(case)]
        if not accepted or 1 + max(accepted) >= CLAIMED_SPEEDUP:
            yield from FIGURE.finditer(case)


@pytest.mark.parametrize("processor", [*sorted(processors.KNOWN), limits.OTHER_PROCESSORS])
def test_no_limit_accepts_losing_a_whole_speedup(processor):
    accepted = []
    for report in RESULTS.glob("*.txt"):
        own = limits.of_report(report.stem, processor)
        for figure in figures_that_may_be_gains(report):
            is_speedup = figure["bound"] == "at least" and SPEEDUP.search(figure["label"])
            limit = own.find(figure["label"])
            if is_speedup and float(figure["value"]) >= CLAIMED_SPEEDUP and limit is not None and limit <= 1:
                accepted.append(f"{report.stem}: {figure['label']}")
    assert accepted == []


@pytest.mark.parametrize("report", sorted(RESULTS.glob("*.txt")), ids=lambda report: report.stem)
def test_a_stored_report_keeps_its_conditions_and_limits(report):
    own = limits.of_report(report.stem, processors.short_name(report.read_text().splitlines()[2]))
    text = TURNS.sub(r"right turns at least 5: \1", report.read_text())
    for line in text.splitlines():
        figure = FIGURE.match(line)
        if figure is None:
            assert "bar: " not in line or "MISSED" not in line
        elif (limit := own.find(figure["label"])) is not None:
            assert stats.BOUNDS[figure["bound"]](float(figure["value"]), limit), line
        else:
            assert not line.endswith("; FAILED")
