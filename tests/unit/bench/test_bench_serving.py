"""The parts of the serving benchmarks that depend on the source layout or decide a bar."""

import argparse
import json
import subprocess
import sys

import pytest

from bench.lib.checkout import add_against_option, checkout_environment
from bench.lib.machine import ROOT
from bench.serving.fairness import StatsByTenant, TenantStats, fair_shares


def test_rounds_parts_runs_against_this_checkout():
    """It imports Paceline dynamically, so no static check notices a rename."""
    command = [sys.executable, "-P", str(ROOT / "bench/serving/rounds_parts.py")]
    parts_s = json.loads(subprocess.check_output(command, env=checkout_environment(ROOT)))
    assert set(parts_s) == {"controller", "protobuf"}
    assert all(part_s > 0 for part_s in parts_s.values())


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
