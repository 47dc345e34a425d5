"""The simulator against arithmetic and queueing theory, its two modes against each other, and `paceline simulate`."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml
from click.testing import CliRunner
from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.simulation import SimulationResult, simulate
from paceline.autoscaler.capacity_simulator.workload import Arrivals
from paceline.autoscaler.planning.settings import PerfModel, Profile
from paceline.cli.main import paceline
from paceline.common.types.workers import Side

from tests.deploy import helm

FLAT = {"step_ms": [(1, 100), (1024, 100)], "context_ms": 0, "network_ms": 0, "draft_token_ms": 0}
both_modes = pytest.mark.parametrize("fluid", [False, True], ids=["exact", "fluid"])


def run(arrivals: Arrivals | None = None, **scenario: Any) -> SimulationResult:
    return simulate(Scenario.model_validate({"workload": {"duration_s": 60}} | scenario), arrivals=arrivals)


def identical_requests(times: Any, prompt: int, output: int) -> Arrivals:
    count = len(times)
    return Arrivals(np.array(times), np.full(count, prompt), np.full(count, output), np.ones(count), times[-1] + 1)


def test_a_single_request_matches_the_closed_form() -> None:
    latencies = run(identical_requests([0.0], 2500, 21), profile=FLAT | {"acceptance": [1]}).latencies
    assert latencies.ttft_s == pytest.approx([3 * 0.1])
    assert latencies.itl_s == pytest.approx([(0.002 + 4 * 0.001 + 0.1) / 5])


def test_one_slot_matches_the_pollaczek_khinchine_formula() -> None:
    times = np.random.default_rng(1).exponential(0.2, 20_000).cumsum()
    latencies = run(identical_requests(times, 1, 1), profile=FLAT | {"max_sessions": 1}, verifiers=1).latencies
    assert latencies.ttft_s.mean() == pytest.approx(0.1 + 0.5 * 0.1 / (2 * (1 - 0.5)), rel=0.03)


@both_modes
@pytest.mark.parametrize(
    ("draft_position_ms", "round_s", "tokens_per_round"),
    [(10, 0.1, 1 + 0.8 * 4), (30, 0.1 + 4 * 0.03, 5)],
    ids=["idle time", "no time"],
)
def test_no_round_waits_while_trees_keep_ahead(fluid, draft_position_ms, round_s, tokens_per_round) -> None:
    profile = FLAT | {"acceptance": [1], "draft_ms": 0, "draft_position_ms": draft_position_ms, "ahead_hit_rate": 0.8}
    arrivals = replace(identical_requests([0.0], 1, 10_001), duration_s=200)
    result = run(arrivals, profile=profile, fixed_k=True, fluid=fluid, verifiers=1)
    assert result.total("itl_sum_s") / result.total("rounds") == pytest.approx(round_s, rel=0.02)
    assert result.total("output_tokens") / result.total("rounds") == pytest.approx(tokens_per_round, rel=0.03)


def test_scheduling_moves_accepted_tokens_to_the_first_rows_without_adding_any() -> None:
    fixed, scheduled = (PerfModel(Profile(acceptance=(0.8,), k=6, confidence_spread=spread)) for spread in (0, 0.4))
    assert scheduled.tau[6] == pytest.approx(fixed.tau[6], rel=0.01)
    assert scheduled.survival[0] > 0.95
    assert scheduled.tau[2] > 1.1 * fixed.tau[2]


@both_modes
def test_scheduling_lowers_the_latency_of_a_compute_bound_verifier(fluid: bool) -> None:
    def itl_s(spread: float) -> float:
        profile = FLAT | {"step_ms": [(1, 100), (64, 100), (1024, 1600)], "acceptance": [0.6]}
        profile["confidence_spread"] = spread
        arrivals = replace(identical_requests([0.0] * 32, 1, 2000), duration_s=100)
        result = run(arrivals, profile=profile, fluid=fluid, verifiers=1)
        return result.total("itl_sum_s") / result.total("output_tokens")

    assert itl_s(0.4) < 0.95 * itl_s(0.0)


@both_modes
def test_accepted_tokens_follow_per_position_acceptance(fluid: bool) -> None:
    result = run(profile={"acceptance": [0.5, 0.8], "k": 3}, fixed_k=True, fluid=fluid)
    assert result.total("accepted_tokens") / result.total("rounds") == pytest.approx(0.5 + 0.4 + 0.32, rel=0.03)


def test_a_seed_fixes_the_result() -> None:
    assert run(seed=1).summary() == run(seed=1).summary() != run(seed=2).summary()


def test_fluid_means_match_the_event_simulation() -> None:
    workload = {"rate": 40, "prompt_tokens": 300, "output_tokens": 400, "duration_s": 120}
    exact, fluid = (
        run(workload=workload, verifiers=10, drafts=3, fluid=is_fluid).summary() for is_fluid in (False, True)
    )
    for name in ("tokens_per_s", "sessions", "itl_p50_ms", "verifiers_busy_%"):
        assert fluid[name] == pytest.approx(exact[name], rel=0.05), name


@both_modes
def test_timed_out_requests_miss_the_targets(fluid: bool) -> None:
    summary = run(workload={"rate": 30, "duration_s": 60}, verifiers=1, fluid=fluid).summary()
    assert summary["attainment_%"] < 5
    assert summary["ttft_p95_ms"] == np.inf


@both_modes
def test_the_autoscaler_follows_the_load_and_no_session_is_lost_to_it(fluid: bool) -> None:
    workload = {"duration_s": 400, "shape": [(40, 0.5), (50, 2), (150, 2), (160, 0.5)]}
    goals = {"scale_down_window_s": 60, "burst_quantile": 0, "verifiers": {"start_s": 20}}
    result = run(workload=workload, goals=goals, autoscale=True, verifiers=2, fluid=fluid)
    sizes = [observation.pools[Side.VERIFIER].ready for observation in result.observations]
    assert max(sizes) >= 2 * sizes[-1]
    assert np.isfinite(result.latencies.itl_s).all()


def test_a_trace_is_described_once_and_its_unit_can_be_set(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("when,a,b,c\n0,200,900,40\n6000,200,700,20\n")
    settings = {"trace": tmp_path / "t.csv", "prompt_column": "b", "output_column": 4, "time_column": "when"}
    options = [f"--set=workload.{key}={value}" for key, value in (settings | {"time_unit": "ms"}).items()]
    result = CliRunner().invoke(paceline, ["simulate", *options, "--set=sweep.verifiers=[1, 2]"])
    assert result.exit_code == 0, result.output
    assert (
        result.stderr.count("2 requests in 6 s; time, prompt and output tokens from 'when', 'b', 'c'; times in ms") == 1
    )


def test_helm_values_can_size_pools_of_other_names(tmp_path: Path) -> None:
    options = ["--set=workload.duration_s=10", f"--values={tmp_path}/v", "--verifier-pool=support", "--draft-pool=qwen"]
    assert CliRunner().invoke(paceline, ["simulate", *options]).exit_code == 0
    values = yaml.safe_load((tmp_path / "v").read_text())
    assert ([*values["verifiers"]], [*values["drafts"]]) == (["support"], ["qwen"])


@pytest.mark.parametrize("autoscale", [False, True])
def test_a_sweep_writes_valid_helm_values(tmp_path: Path, autoscale: bool) -> None:
    drafters = [{"name": "good", "profile.acceptance": [0.8]}, {"name": "poor", "profile.acceptance": [0.05]}]
    sweep = {
        "workload": {"duration_s": 30},
        "sweep": {"verifiers": [1, 3], "drafter": drafters},
        "autoscale": autoscale,
    }
    (tmp_path / "q").write_text(json.dumps(sweep))
    more = ["--json", "--explain"] if autoscale else [f"--plots={tmp_path}"]
    invocation = CliRunner().invoke(
        paceline, ["simulate", f"{tmp_path}/q", f"--values={tmp_path}/v", *more], catch_exceptions=False
    )
    assert "SLO attainment: verifiers=3 drafter=good" in invocation.stderr
    assert len(json.loads(invocation.stdout)) == 4 if autoscale else (tmp_path / "timeline.png").exists()
    deployments = helm.named(helm.rendered(yaml.safe_load((tmp_path / "v").read_text())), "Deployment")
    assert deployments["verifier-main"]["spec"].get("replicas") == (None if autoscale else 3)


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("sweep={profile.kk: [1]}", "profile.kk: expected a known field"),
        ("sweep={drafts: []}", "sweep: expected 1 to"),
        ("goals.drafts.min=99", "goals.drafts: min must not exceed max"),
        ("workload.scale=1000000", "fluid: true"),
        ("incidents=[{since: 1}]", "expected a known field (acceptance, drafts_down"),
    ],
)
def test_an_invalid_scenario_names_the_key(setting: str, message: str) -> None:
    invocation = CliRunner().invoke(paceline, ["simulate", f"--set={setting}"])
    assert (invocation.exit_code, message in invocation.stderr) == (2, True), invocation.stderr


@both_modes
@pytest.mark.parametrize(("k", "round_s"), [(0, 0.1), (4, 0.1 + 0.006 + 0.05)])
def test_only_rounds_with_drafts_pay_the_round_trip(fluid, k, round_s) -> None:
    arrivals = replace(identical_requests([0.0], 1, 2001), duration_s=200)
    result = run(arrivals, profile=FLAT | {"network_ms": 50, "k": k}, fixed_k=True, fluid=fluid, verifiers=1)
    assert result.total("itl_sum_s") / result.total("rounds") == pytest.approx(round_s, rel=0.02)
