"""``paceline eval`` against a scripted server, and the report by itself."""

import importlib.util
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
from click.testing import CliRunner, Result
from paceline.cli.main import paceline
from paceline.common.files.prompts import Prompt
from paceline.evaluation.conversations import ConversationResult, PromptOptions
from paceline.evaluation.report import PLAIN, Case, Evaluation
from paceline.evaluation.report_text import render
from paceline.speculation.figures import ObservedRound
from paceline.v1 import generation_pb2
from paceline_client import Model

from tests.unit.cli.cli_scripted import ACCEPTED, BONUS, CORRECTED, TARGET_ONLY, Scripted, completed, started, tokens


def drafting(request: generation_pb2.GenerateRequest, context: Any) -> Iterator[generation_pb2.GenerateResponse]:
    """Six tokens: one by one without drafts, in three rounds with them."""
    yield started()
    if request.speculation.mode == generation_pb2.SPECULATION_MODE_OFF:
        for index in range(6):
            yield tokens(index, "x", TARGET_ONLY)
    else:
        rounds = (
            tokens(0, "x", TARGET_ONLY),
            tokens(1, "xx", ACCEPTED, CORRECTED, drafted=3),
            tokens(3, "xxx", ACCEPTED, ACCEPTED, BONUS, drafted=2),
        )
        rounds[1].tokens.confidence.extend((0.9, 0.8, 0.7))
        rounds[2].tokens.confidence.extend((0.9, 0.8))
        yield from rounds
    end = completed(6)
    end.completed.speculation.draft_wait_us = 0 if request.speculation.mode == 2 else 3000
    end.completed.speculation.verify_wait_us = 60_000
    yield end


@pytest.fixture
def server() -> Iterator[Scripted]:
    with Scripted(drafting) as server:
        yield server


@pytest.fixture
def prompts(tmp_path: Path) -> Path:
    folder = tmp_path / "prompts"
    folder.mkdir()
    for domain in ("math", "chat"):
        lines = [json.dumps({"turns": [f"{domain} {number}", "and then?"]}) for number in range(3)]
        folder.joinpath(f"{domain}.jsonl").write_text("\n".join(lines))
    return folder


def invoke(server: Scripted, prompts: Path, *arguments: str) -> Result:
    return CliRunner().invoke(paceline, ["eval", str(prompts), "--address", server.address, *arguments])


def test_every_prompt_runs_in_every_variant_and_figures_are_printed(server: Scripted, prompts: Path) -> None:
    result = invoke(
        server,
        prompts,
        *["--limit", "2", "--speculation", "3", "--max-tokens", "6", "--drafter", "ngram", "--drafter", "model"],
    )
    assert result.exit_code == 0, result.output
    assert len(server.requests) == 2 * 2 * 3
    ways = [(request.speculation.mode, request.speculation.drafter) for request in server.requests[:6]]
    off, fixed = generation_pb2.SPECULATION_MODE_OFF, generation_pb2.SPECULATION_MODE_FIXED
    assert ways == [(off, ""), (fixed, "ngram"), (fixed, "model"), (fixed, "ngram"), (fixed, "model"), (off, "")]
    assert {request.speculation.max_draft_tokens for request in server.requests[1:3]} == {3}
    lines = result.stdout.splitlines()
    assert lines[0].startswith("m, 4 prompts, greedy, agreement mode, K = 3, max tokens 6, concurrency 1")
    assert lines[2].split() == [
        "drafter",
        "speed-up",
        "95",
        "%",
        "interval",
        "tokens/s",
        "tokens",
        "per",
        "round",
        "accepted",
    ]
    speeds, _, lengths, positions = [line.split() for line in lines if line.startswith("ngram")]
    assert lengths == ["ngram", *["2.50", "(2.00)"] * 3]
    assert speeds[-3:] == ["2.00", "60", "%"]
    assert positions == ["ngram", "100", "%", "50", "%", "–"]
    assert "0 of 8 completions differ" in result.stdout


def test_by_default_a_prompt_has_the_history_and_prefixes_of_other_prompts_only(
    server: Scripted, tmp_path: Path
) -> None:
    (path := tmp_path / "prompts.txt").write_text("one\ntwo\none\n")
    for _ in range(2):
        assert invoke(server, path).exit_code == 0
    by_salt: dict[str, list[str]] = {}
    for request in server.requests:
        by_salt.setdefault(request.cache_salt, []).append(request.chat.messages[0].content)
        assert (request.speculation.drafter, request.speculation.HasField("continuations")) == ("", False)
        assert request.speculation.mode != generation_pb2.SPECULATION_MODE_FIXED
    assert sorted(by_salt.values()) == [["one"]] * 4 + [["one", "two"]] * 4


def test_plain_and_drafted_requests_never_share_a_batch(server: Scripted, prompts: Path) -> None:
    invoke(server, prompts, "--concurrency", "2")
    is_plain = [request.speculation.mode == generation_pb2.SPECULATION_MODE_OFF for request in server.requests]
    assert is_plain == [True] * 4 + [False] * 6 + [True] * 2


def test_figures_are_written_as_json_and_markdown(server: Scripted, prompts: Path, tmp_path: Path) -> None:
    file = tmp_path / "figures.json"
    result = invoke(server, prompts, "--drafter", "ngram", "--markdown", "--json", str(file), "--concurrency", "3")
    assert result.exit_code == 0, result.output
    assert "| ngram | 2.50 (2.00) | 2.50 (2.00) | 2.50 (2.00) |" in result.stdout
    record = json.loads(file.read_text())
    assert record["prompts"] == {"chat": 3, "math": 3}
    math = record["drafters"]["ngram"]["domains"]["math"]
    assert math["tau"] == 2.5
    assert math["acceptance_by_position"][:2] == [1.0, 0.5]
    assert math["acceptance_over_drafted"] == pytest.approx(3 / 5)
    assert record["drafters"]["ngram"]["calibration"]["ece"] is not None


def test_later_turns_include_earlier_responses(server: Scripted, prompts: Path) -> None:
    invoke(server, prompts, "--drafter", "ngram", "--limit", "1", "--turns", "2")
    second = [request for request in server.requests if len(request.chat.messages) == 3]
    assert len(second) == 2 * 2
    assert [message.role for message in second[0].chat.messages] == ["user", "assistant", "user"]
    assert second[0].chat.messages[1].content == "x" * 6


def test_plots_are_drawn(server: Scripted, prompts: Path, tmp_path: Path) -> None:
    folder = tmp_path / "plots"
    result = invoke(server, prompts, "--limit", "1", "--plots", str(folder))
    assert result.exit_code == 0, result.output
    for name in ("acceptance.png", "survival.png"):
        assert (folder / name).read_bytes().startswith(b"\x89PNG")


def test_a_missing_plot_library_is_reported_before_any_request(
    server: Scripted, prompts: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name == "matplotlib" else real(name))
    result = invoke(server, prompts, "--plots", "somewhere")
    assert result.exit_code == 2
    assert "pip install '.[eval]'" in result.output
    assert not server.requests


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (("--drafter", "eagle"), "drafters of m (ngram, model)"),
        (("--model", "other"), "--model: expected one of m"),
        (("--speculation", "off"), "--speculation"),
        (("--speculation", "some"), "--speculation"),
    ],
)
def test_invalid_options_are_reported_by_name(
    server: Scripted, prompts: Path, arguments: tuple[str, ...], named: str
) -> None:
    result = invoke(server, prompts, *arguments)
    assert (result.exit_code, named in result.output) == (2, True), result.output


def test_a_server_error_is_printed_verbatim(prompts: Path) -> None:
    def failing(request: generation_pb2.GenerateRequest, context: Any) -> Iterator[generation_pb2.GenerateResponse]:
        yield started()
        context.abort(grpc.StatusCode.INVALID_ARGUMENT, "max_tokens: expected fewer")

    with Scripted(failing) as server:
        result = invoke(server, prompts, "--concurrency", "2")
    assert result.exit_code in {1, 2}
    assert "max_tokens: expected fewer" in result.output


def test_a_folder_without_prompts_is_named(server: Scripted, tmp_path: Path) -> None:
    result = invoke(server, tmp_path)
    assert result.exit_code == 2
    assert "a folder with files that end in .jsonl" in result.output


# The report ---------------------------------------------------------------------------------------------------------

MODEL = Model("m", "f", "c", 2048, ("d",), 1, 1, cost_curve=((1, 0.01), (2, 0.011), (5, 0.014), (9, 0.018)))


def result_of(*rounds: ObservedRound, draft_s: float = 0.0, verify_s: float = 0.01) -> ConversationResult:
    count = sum(observed.committed for observed in rounds)
    seconds = len(rounds) * (draft_s + verify_s)
    return ConversationResult(tuple(range(count)), rounds, seconds, draft_s * len(rounds), verify_s * len(rounds))


def evaluation(options: PromptOptions | None = None, concurrency: int = 1) -> Evaluation:
    out = Evaluation(speculation="4", concurrency=concurrency, options=options or PromptOptions())
    out.begin(MODEL, ("d",))
    one = ObservedRound(0, 0, 0, 1)
    drafted = ObservedRound(4, 4, 1, 2, "d")
    out.prompts = [
        Case(
            "a",
            Prompt(("x",)),
            {PLAIN: result_of(*[one] * 8), "d": result_of(*[drafted] * 4, draft_s=0.002, verify_s=0.014)},
        ),
        Case("a", Prompt(("never answered",))),
    ]
    return out


def test_the_prediction_follows_from_the_cost_curve_and_what_drafts_cost() -> None:
    cost = evaluation().cost("d")
    assert cost.draft == pytest.approx(0.2)
    assert cost.step == pytest.approx(1.4)
    assert cost.predicted == pytest.approx(2 / 1.6)
    assert cost.measured == pytest.approx(0.08 / 0.064)


def test_concurrent_sessions_share_one_step_in_the_prediction() -> None:
    assert evaluation(concurrency=1).cost("d").step == pytest.approx(1.4)
    two = evaluation(concurrency=2).cost("d").step
    assert two == pytest.approx((0.018 + 0.001) / 0.011)


def test_without_a_curve_nothing_is_predicted() -> None:
    out = evaluation()
    out.begin(replace(MODEL, cost_curve=()), ("d",))
    assert (out.cost("d").step, out.cost("d").predicted) == (None, None)


def test_steps_that_take_no_measurable_time_give_a_report() -> None:
    out = evaluation()
    out.begin(replace(MODEL, cost_curve=((1, 0.0), (8, 0.0))), ("d",))
    assert (out.cost("d").step, out.cost("d").predicted) == (None, None)
    out.complete[0].results = {PLAIN: result_of(), "d": result_of()}
    assert out.cost("d").draft is None
    assert "0 of 1 completions differ" in render(out, markdown=False)


def test_one_file_is_evaluated_by_category_with_its_system_prompts(server: Scripted, tmp_path: Path) -> None:
    path = tmp_path / "table.txt"
    path.write_text("Frage;system;category\nWhy?;Answer in French.;sea\nHow?;;land\n")
    result = invoke(server, path, "--input-format", "csv", "--input-field", "frage", "--json", str(tmp_path / "out"))
    assert result.exit_code == 0, result.output
    assert json.loads((tmp_path / "out").read_text())["prompts"] == {"sea": 1, "land": 1}
    chats = [[(message.role, message.content) for message in request.chat.messages] for request in server.requests]
    assert chats == [[("system", "Answer in French."), ("user", "Why?")]] * 2 + [[("user", "How?")]] * 2


def test_only_prompts_completed_in_every_variant_count() -> None:
    out = evaluation()
    assert len(out.complete) == 1
    assert out.differing() == 0
    out.complete[0].results["d"] = result_of(ObservedRound(0, 0, 0, 1))
    assert out.differing() == 1
    assert "1 of 1 completions differ" in render(out, markdown=True)


def test_the_report_says_when_the_engine_is_lossless_up_to_rounding() -> None:
    out = evaluation()
    assert "rounding" not in render(out, markdown=False)
    out.begin(replace(MODEL, identical_text=False), ("d",))
    assert "lossless up to rounding" in render(out, markdown=False)
    assert out.record()["identical_text"] is False


def test_outputs_may_differ_in_rejection_mode() -> None:
    out = evaluation(PromptOptions(temperature=1.0, verification_mode="rejection"))
    assert out.differing() is None
    assert "differ" not in render(out, markdown=False)
