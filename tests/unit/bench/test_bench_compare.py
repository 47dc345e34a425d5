"""The verdicts of ``bench compare``, on versions whose times are given."""

import itertools
import subprocess
from argparse import ArgumentTypeError
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench.compare.trials import Case, compare
from bench.compare.versions import commit_id
from bench.lib.machine import ROOT

CHECKOUTS = {name: Path(name) for name in ("this", "reference", "release")}


def case(this, release=1.0):
    """``this`` has the cost in each new process. The machine slows down with every sample."""
    costs = {"this": iter(this), "reference": itertools.repeat(1.0), "release": iter([release])}
    slowdowns = (1.01**sample for sample in itertools.count())

    @contextmanager
    def start(checkout):
        cost = next(costs[checkout.name])
        yield {"matmul": lambda turn: cost * (1 + turn) * next(slowdowns)}

    return Case(start, duration_s=0, limit=1.05)


@pytest.mark.parametrize(
    ("costs", "passes"),
    [
        ([1.0], True),
        ([1.1, 1.1], False),
        ([1.1, 1.0, 1.0], True),
        ([1.04, 1.04], True),
        ([1.04, 1.1, 1.1], False),
    ],
)
def test_a_suspect_figure_is_decided_by_two_of_three_processes(costs, passes):
    assert compare(case(costs), CHECKOUTS) is passes


def test_a_gain_since_the_release_hides_no_new_loss(capsys):
    assert not compare(case([1.1, 1.1], release=1.5), CHECKOUTS)
    printed = capsys.readouterr().out
    assert "goal of 1.03 met" in printed
    assert "REGRESSED" in printed


def test_an_accepted_loss_since_the_release_is_printed_but_passes(capsys):
    assert compare(case([1.0], release=0.8), CHECKOUTS)
    assert "MISSED" in capsys.readouterr().out


def test_an_unknown_commit_is_refused():
    with pytest.raises(ArgumentTypeError, match="no-such-commit"):
        commit_id("no-such-commit")


@pytest.mark.parametrize("name", ["kernel", "router"])
def test_the_planted_slowdowns_still_apply(name):
    command = ["git", "apply", "--check", f"bench/compare/planted/{name}.patch"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
