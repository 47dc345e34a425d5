"""The parts of the serving benchmarks that depend on the source layout or decide a bar."""

import argparse

import pytest

from bench.lib.checkout import add_against_option
from bench.lib.machine import ROOT
from bench.serving.fairness import StatsByTenant, TenantStats, fair_shares
from bench.serving.round_loop import RoundLoop


def test_the_round_loop_produces_rounds_with_accepted_drafts():
    facts = []
    RoundLoop(4, observers=(facts.extend,)).run(4)
    assert len(facts) >= 16
    assert facts[-1].committed.verdict.accepted == 2


def test_against_refuses_a_folder_that_is_not_a_checkout(tmp_path, capsys):
    options = argparse.ArgumentParser()
    add_against_option(options)
    assert options.parse_args(["--against", str(ROOT)]).against == ROOT.resolve()
    with pytest.raises(SystemExit):
        options.parse_args(["--against", str(tmp_path)])
    assert "expected a Paceline checkout" in capsys.readouterr().err


def test_the_share_that_a_tenant_does_not_request_is_divided_by_weight():
    by_tenant = StatsByTenant(TenantStats)
    for name, requested_tokens in {"modest": 100, "flooding": 5000, "busy": 5000, "heavy": 5000}.items():
        by_tenant[name] = TenantStats(requested_tokens=requested_tokens, received_tokens=250)
    assert fair_shares(by_tenant) == pytest.approx({"modest": 0.1, "flooding": 0.15, "busy": 0.3, "heavy": 0.45})
