"""The ceilings, texts and options of ``bench pair --auto``."""

from pathlib import Path

import pytest
from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import DraftConfig
from paceline.common.types.params import SamplingParams
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.interface import Slice, StepPlan
from paceline.telemetry import names

from bench.lib import report
from bench.lib.arguments import PROMPTS, prompts
from bench.speculation.pair.__main__ import main
from bench.speculation.pair.auto import speedups
from bench.speculation.pair.auto.draft_replay import load_drafter, open_session, replay
from bench.speculation.pair.auto.scenario import parse_command
from bench.speculation.pair.auto.step_curve import extended, measured_curve
from bench.speculation.pair.auto.testbed import HELD_OUT, TUNING
from bench.speculation.pair.client import Response
from bench.speculation.pair.pairs import Pair, print_rates
from bench.speculation.pair.workload import WARM_UP


def test_the_step_curve_leaves_out_prefills() -> None:
    keys = (names.COMMITTED_POSITIONS, names.VERIFIED, names.VERIFY_WAIT_US)
    rounds = [([0], 0, 9e6), ([1], 0, 1e6), ([2], 3, 2e6), ([3, 4], 3, 3e6), ([5], 3, 8e6)]
    assert measured_curve(dict(zip(keys, values, strict=True)) for values in rounds) == {1: 1, 4: 3}


def test_short_drafts_do_not_lower_their_own_ceiling() -> None:
    curve = extended({1: 1, 2: 1.5}, prefill_row_s=0.125)
    assert [curve[rows] for rows in (1, 2, 8, 64)] == [1, 1.5, 1.5, 8]
    assert extended({1: 1, 8: 2}, prefill_row_s=0.5)[16] == 4


@pytest.mark.parametrize("temperature", [0, 0.8])
def test_a_replay_misses_exactly_where_the_output_departs_from_the_draft_model(temperature: float) -> None:
    sampling = SamplingParams(temperature=temperature, seed=3, ignore_eos=True)
    hits = [position not in (0, 5, 6) for position in range(14)]
    engine = load_engine(EngineSpec(model="fake:")).engine
    engine.reserve("target", 32)
    tokens, start = [40, 41, 42], 0
    for hit in hits:
        ((token,),) = engine.step(StepPlan(0, (Slice("target", start, tuple(tokens[start:]), 1, sampling, 3),))).samples
        start = len(tokens)
        tokens.append(token if hit else token ^ 1)
    drafter = load_drafter(DraftConfig(engine=EngineConfig(model="fake:")))
    assert replay(drafter, open_session(drafter, tokens[:3], sampling), tokens[3:]).hits == hits


@pytest.mark.parametrize(
    ("bar", "limit", "verdict", "last"),
    [(1.8, 4, "met", "within reach"), (3, 2.1, "MISSED", "0.95 of it reached; the bar is out of reach")],
)
@pytest.mark.usefixtures("required_goals")
def test_every_speedup_has_its_ceiling_and_a_miss_stays_a_miss(
    bar: float, limit: float, verdict: str, last: str, capsys: pytest.CaptureFixture[str]
) -> None:
    pair = Pair(WARM_UP, Response(0, [1, 3]), Response(0, [1, 2]))
    assert speedups.judge("speedup", [pair], bar, {WARM_UP: limit}) == (verdict == "met")
    printed = capsys.readouterr().out.replace("; FAILED", "")
    assert printed.endswith(f"{last}\n")
    assert f": 2 {verdict}\n  ceiling {limit}," in printed


def test_whole_requests_are_compared_only_if_cached_alike(capsys: pytest.CaptureFixture[str]) -> None:
    plain = Response(0, [1, 3], prompt_tokens=[1] * 20)
    print_rates(
        [Pair(WARM_UP, plain, Response(0, [1, 2])), Pair(WARM_UP, plain, Response(0, [0, 1], cached_tokens=16))]
    )
    assert "whole-request speedup 1.5 (1.5–1.5)" in capsys.readouterr().out


def test_no_held_out_text_is_a_tuning_text() -> None:
    held_out, tuning = (set(prompts(folder / "chinese.jsonl")["chinese"]) for folder in (HELD_OUT, TUNING))
    assert held_out
    assert held_out.isdisjoint(tuning)


def test_tuning_changes_defaults_only() -> None:
    arguments = parse_command(["--auto", "--tuning"])
    assert (arguments.prompts, arguments.per_kind) == (PROMPTS, 1)
    assert parse_command(["--auto", "--per-kind=6", "--tuning"]).per_kind == 6


@pytest.mark.parametrize("options", ["--tuning --report", "--cases=llama_f16", "--edit-lines=0", "--per-kind=5"])
def test_bad_options_are_refused(options: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["--auto", *options.split()])


def test_each_failed_case_stores_its_own_report(tmp_path: Path) -> None:
    options = ["--auto", "--check", "--report", "--cases=greedy,int4", "--model=fake:", "--set=router.unknown=1"]
    assert main(options, tmp_path) == 1
    assert set(tmp_path.iterdir()) == {report.report_path(f"pair_auto_{name}", tmp_path) for name in ("greedy", "int4")}
