"""The pair benchmark's arithmetic, prompts and failure handling."""

from pathlib import Path

import pytest

from bench.lib import report
from bench.lib.arguments import prompts
from bench.lib.stats import alternating
from bench.speculation.pair import workload
from bench.speculation.pair.__main__ import main
from bench.speculation.pair.ceiling import oracle_rate
from bench.speculation.pair.client import Response
from bench.speculation.pair.pairs import check_identical


def test_decode_rate_leaves_out_the_whole_first_chunk() -> None:
    assert Response(0, [10, 10, 10, 11, 11, 12]).rate == 1.5
    with pytest.raises(ValueError, match="no decode rate"):
        _ = Response(0, [10, 10]).rate


@pytest.mark.parametrize(
    ("hits", "costs", "draft_s", "seconds"),
    [
        ("0000", {1: 1, 4: 1.3}, 0, 4),
        ("1111", {1: 1, 4: 1.3}, 0.1, 1.6),
        ("1011", {1: 1, 4: 1.3}, 0, 2.2),
        ("1111", {1: 1, 4: 1.3}, 2, 4),
        ("1111", {1: 1, 2: 1, 3: 5, 4: 5}, 0, 2),
        ("10", {1: 1, 2: 1.5, 3: 1.2}, 0, 1.2),
    ],
)
def test_the_oracle_takes_the_cheapest_rounds(
    hits: str, costs: dict[int, float], draft_s: float, seconds: float
) -> None:
    assert oracle_rate([hit == "1" for hit in hits], costs, draft_s) == pytest.approx(len(hits) / seconds)


def test_changed_missing_and_absent_tokens_fail() -> None:
    plain = Response(0, tokens=[1, 2])
    assert check_identical([(plain, Response(0, tokens=[1, 2]))])
    assert not check_identical([(plain, Response(0, tokens=[1, 3]))])
    assert not check_identical([(plain, Response(0, tokens=[1]))])
    assert not check_identical([])


def test_order_alternates() -> None:
    assert [alternating(turn, "ab")[0] for turn in range(3)] == ["a", "b", "a"]


def test_held_out_prompts_are_even_and_not_in_the_tuning_set() -> None:
    held_out = workload.load(workload.HELD_OUT, 4)
    assert [prompt.kind for prompt in held_out] == ["chat", "code", "json", "math", "stories"] * 4
    assert len({prompt.text for prompt in held_out}.difference(*prompts().values())) == len(held_out)


def test_long_prompts_differ_from_the_first_word() -> None:
    assert len({workload.with_background(workload.WARM_UP, 50).system.split()[0] for _ in range(3)}) == 3


@pytest.mark.parametrize("option", ["--cases=nothing", "--per-kind=0", "--per-kind=5", "--prompts=nowhere"])
def test_bad_options_are_refused(option: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["--auto", option])


def test_a_crash_fails_its_case_and_keeps_the_others(tmp_path: Path) -> None:
    kept = report.report_path("pair_auto_int4", tmp_path)
    kept.write_text("earlier")
    options = ["--auto", "--check", "--report", "--cases=greedy,edit", "--model=fake:", "--set=router.unknown=1"]
    assert main(options, tmp_path) == 1
    assert kept.read_text() == "earlier"
    for name in ("greedy", "edit"):
        assert "InvalidRequest MISSED" in report.report_path(f"pair_auto_{name}", tmp_path).read_text()
