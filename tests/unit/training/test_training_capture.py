"""Capture with a fake target: results do not depend on batching, partitioning or interruptions."""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from paceline.cache.targets import Sample, TargetCache
from paceline.cache.targets.verify import verify
from paceline.common.files.completions import CapturedCompletion, CompletionLog, load
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.common.types.params import SamplingParams
from paceline.engine.bits import bf16_bits
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.fake.tokenizer import IM_END
from paceline.engine.interface import HiddenStatesSpec, Slice, StepPlan, StepResult
from paceline.training.capture.__main__ import main
from paceline.training.capture.conversations import Conversation, read_conversations
from paceline.training.capture.hidden_states import build_sequences
from paceline.training.capture.options import command
from paceline.training.capture.recipe import CaptureRecipe

from tests.unit.cache.targets.target_cache_kit import deepspec_read, same

MODEL = "fake:seed=3,eos=0.05"
PROMPTS: list[dict[str, Any]] = [
    {"turns": ["Hello"]},
    {"turns": ["One", "Two", "Three"]},
    {"turns": ["Bye"], "system": "Be brief."},
    {"turns": ["a", "b"]},
    *({"turns": [f"Number {i}"]} for i in range(9)),
]
TURNS = sum(len(item["turns"]) for item in PROMPTS)


@pytest.fixture
def prompts(tmp_path: Path) -> Path:
    return write_prompts(tmp_path / "prompts.jsonl", PROMPTS)


def write_prompts(path: Path, prompts: Sequence[dict[str, Any]]) -> Path:
    path.write_text("".join(json.dumps(item) + "\n" for item in prompts))
    return path


def capture(prompts: Path, out: Path, *options: str) -> int:
    base = ["--model", MODEL, "--prompts", str(prompts), "--out", str(out), "--max-tokens", "12", "--seed", "5"]
    return main([*base, *options])


def completions_in(path: Path) -> dict[tuple[str, int, int], CapturedCompletion]:
    return {item.key: item for item in load(path).completions}


def test_cache_holds_the_tokens_and_hidden_states(prompts: Path, tmp_path: Path) -> None:
    assert capture(prompts, tmp_path / "cache") == 0
    completions = load(tmp_path / "cache.answers.jsonl").completions
    assert len(completions) == TURNS
    cache = TargetCache.open(tmp_path / "cache")
    assert verify(cache).intact
    assert len(deepspec_read(tmp_path / "cache")) == len(cache) == len(PROMPTS), "one sample for each conversation"
    engine = FakeEngine(FakeOptions(seed=3, eos=0.05))
    by_tokens = {(*item.prompt, *item.tokens): item for item in completions if item.last}
    for sample in cache:
        tokens = tuple(sample.input_ids.tolist())
        item = by_tokens.pop(tokens)
        assert sample.loss_mask[-len(item.tokens) :].all()
        assert not sample.loss_mask[len(item.prompt) - 1]
        assert (tokens[-1] == IM_END) == (item.finish == "stop")
        assert same(sample, in_one_step(engine, sample))
    assert not by_tokens


def in_one_step(engine: FakeEngine, sample: Sample) -> Sample:
    """Compute the expected sample with a single forward pass."""
    tokens = tuple(sample.input_ids.tolist())
    assert engine.reserve("all", len(tokens))
    chunk = Slice("all", 0, tokens, 0, SamplingParams(), 1, hidden=True)
    [hidden] = engine.step(StepPlan(0, (chunk,), HiddenStatesSpec((1,), last=True))).hidden
    engine.free("all")
    assert hidden is not None
    assert hidden.last is not None
    return replace(sample, hidden=bf16_bits(hidden.layers), last_hidden=bf16_bits(hidden.last))


def test_loss_mask_covers_every_completion(prompts: Path, tmp_path: Path) -> None:
    assert capture(prompts, tmp_path / "cache") == 0
    completions = load(tmp_path / "cache.answers.jsonl").completions
    num_generated = {(item.conversation, item.choice): 0 for item in completions}
    for item in completions:
        num_generated[item.conversation, item.choice] += len(item.tokens)
    num_loss_tokens = sorted(int(sample.loss_mask.sum()) for sample in TargetCache.open(tmp_path / "cache"))
    assert num_loss_tokens == sorted(num_generated.values())


@pytest.mark.parametrize(
    "options", [["--concurrency", "1"], ["--concurrency", "3", "--step-tokens", "5"], ["--kv-tokens", "256"]]
)
def test_results_are_batch_invariant(prompts: Path, tmp_path: Path, options: list[str]) -> None:
    assert capture(prompts, tmp_path / "one") == 0
    assert capture(prompts, tmp_path / "two", *options) == 0
    one, two = (completions_in(tmp_path / f"{name}.answers.jsonl") for name in ("one", "two"))
    assert one == two
    assert contents(tmp_path / "one") == contents(tmp_path / "two")


def contents(folder: Path) -> dict[bytes, list[bytes]]:
    """Index the samples by their tokens, because keys depend on the order in which completions finish."""
    return {item.input_ids.tobytes(): [part.tobytes() for part in item.parts] for item in TargetCache.open(folder)}


def test_parts_make_one_cache(prompts: Path, tmp_path: Path) -> None:
    assert capture(prompts, tmp_path / "whole") == 0
    for part in range(3):
        assert capture(prompts, tmp_path / "parts", "--part", f"{part}/3", "--root", str(tmp_path / "root")) == 0
    assert contents(tmp_path / "whole") == contents(tmp_path / "parts")
    assert len(deepspec_read(tmp_path / "parts")) == len(PROMPTS)


def test_greedy_share_applies_per_conversation(prompts: Path, tmp_path: Path) -> None:
    assert capture(prompts, tmp_path / "cache", "--completions-only", "--samples", "3", "--greedy-share", "0.5") == 0
    found = completions_in(tmp_path / "cache.answers.jsonl")
    conversations = {digest: {choice for other, choice, _ in found if other == digest} for digest, _, _ in found}
    temperatures = {item.conversation: item.temperature for item in found.values()}
    assert {len(choices) for choices in conversations.values()} == {1, 3}
    assert all((len(choices) == 1) == (temperatures[digest] == 0) for digest, choices in conversations.items())
    assert not (tmp_path / "cache").exists()


class Killed(Exception):
    """Simulates SIGKILL."""


def test_killed_capture_resumes(prompts: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert capture(prompts, tmp_path / "whole") == 0
    step, steps = FakeEngine.step, 0

    def failing(engine: FakeEngine, plan: StepPlan) -> StepResult:
        nonlocal steps
        steps += 1
        if steps % 19 == 0:
            raise Killed
        return step(engine, plan)

    monkeypatch.setattr(FakeEngine, "step", failing)
    kills = 0
    for _ in range(30):
        try:
            assert capture(prompts, tmp_path / "cache", "--concurrency", "4", "--step-tokens", "40") == 0
            break
        except Killed:
            kills += 1
            with (tmp_path / "cache.answers.jsonl").open("ab") as file:
                file.write(b'{"conversation":"half a li')
    assert 2 < kills < 30
    assert completions_in(tmp_path / "whole.answers.jsonl") == completions_in(tmp_path / "cache.answers.jsonl")
    assert contents(tmp_path / "whole") == contents(tmp_path / "cache")


def test_more_prompts_extend_a_cache(prompts: Path, tmp_path: Path) -> None:
    few = write_prompts(tmp_path / "few.jsonl", PROMPTS[3:5])
    assert capture(few, tmp_path / "cache") == 0
    assert len(TargetCache.open(tmp_path / "cache")) == 2
    assert capture(prompts, tmp_path / "cache") == 0
    assert capture(prompts, tmp_path / "whole") == 0
    assert contents(tmp_path / "cache") == contents(tmp_path / "whole")


def test_unfinished_and_short_conversations_are_skipped(prompts: Path, tmp_path: Path) -> None:
    assert capture(prompts, tmp_path / "cache", "--completions-only") == 0
    completions = load(tmp_path / "cache.answers.jsonl").completions
    assert len(list(build_sequences(completions))) == len(PROMPTS)
    first_turns = [item for item in completions if item.turn == 0]
    assert len(list(build_sequences(first_turns))) == len(PROMPTS) - 2
    assert capture(prompts, tmp_path / "cache", "--from-completions", "--min-loss-tokens", "12") == 0
    kept = TargetCache.open(tmp_path / "cache")
    assert 0 < len(kept) < len(PROMPTS)
    assert all(item.loss_mask.sum() >= 12 for item in kept)


def test_another_numerics_class_is_reported(prompts: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert capture(prompts, tmp_path / "cache", "--completions-only") == 0
    path = tmp_path / "cache.answers.jsonl"
    path.write_text(path.read_text().replace('"numerics_class":"', '"numerics_class":"other-', 1))
    assert capture(prompts, tmp_path / "cache", "--from-completions") == 0
    assert "from numerics class other-" in capsys.readouterr().err
    provenance = TargetCache.open(tmp_path / "cache").manifest.provenance
    assert (
        provenance["paceline_answers"]["numerics_class"] == "other-" + provenance["paceline_states"]["numerics_class"]
    )


def test_overlong_prompts_are_reported(prompts: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert capture(prompts, tmp_path / "cache", "--max-length", "40") == 0
    stderr = capsys.readouterr().err
    assert "skipped 1 prompts that exceed --max-length" in stderr, "the one with a system message"
    completions = load(tmp_path / "cache.answers.jsonl").completions
    assert max(len(item.prompt) + len(item.tokens) for item in completions) <= 40
    assert f"completions: {TURNS - 1} of {TURNS}" in stderr, "turns beyond the length limit count as done"


def test_retokenised_turn_starts_a_new_sample() -> None:
    def completion(turn: int, prompt: tuple[int, ...], tokens: tuple[int, ...], *, last: bool) -> CapturedCompletion:
        return CapturedCompletion("c", 0, turn, last, 0, 0.0, prompt, tokens, "stop")

    whole = [completion(0, (1, 2), (3, 4), last=False), completion(1, (1, 2, 3, 4, 5), (6,), last=True)]
    [sequence] = build_sequences(whole, part=1)
    assert (sequence.key, sequence.tokens) == (1 << 40, (1, 2, 3, 4, 5, 6))
    assert sequence.loss_mask(6).tolist() == [0, 0, 1, 1, 0, 1]
    retokenised = [whole[0], completion(1, (1, 2, 9, 5), (6,), last=True)]
    assert [(item.key, item.tokens) for item in build_sequences(retokenised)] == [
        (0, (1, 2, 3, 4)),
        (1, (1, 2, 9, 5, 6)),
    ]


def test_completions_file_is_tied_to_its_settings(
    prompts: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert capture(prompts, tmp_path / "cache", "--completions-only") == 0
    assert capture(prompts, tmp_path / "cache", "--temperature", "0.5") == 2
    assert "temperature: expected 1.0, got 0.5" in capsys.readouterr().err
    assert main(["--model", "fake:seed=4", "--out", str(tmp_path / "cache"), "--from-completions"]) == 2
    assert "fingerprint" in capsys.readouterr().err
    with CompletionLog(tmp_path / "log", {"a": 1}), pytest.raises(Unavailable, match="another process"):
        CompletionLog(tmp_path / "log", {"a": 1})
    assert main(["--out", str(tmp_path / "none"), "--from-completions", "--model", MODEL]) == 2
    (tmp_path / "broken.jsonl").write_text('{"paceline_answers": 1}\n{"prompt": []}\n')
    with pytest.raises(InvalidRequest, match=r"broken.jsonl:2: expected a completion"):
        load(tmp_path / "broken.jsonl")


def test_prompts_are_deduplicated_and_errors_name_the_line(tmp_path: Path, capsys) -> None:
    path = write_prompts(tmp_path / "p.jsonl", [{"turns": ["a"]}, {"turns": ["a"]}, {"turns": ["a"], "system": "s"}])
    with read_conversations([path, path]) as conversations:
        assert list(conversations) == [Conversation(("a",)), Conversation(("a",), "s")]
    with read_conversations([path, path], part=1, num_parts=2) as conversations:
        assert list(conversations) == [Conversation(("a",), "s")]
    for line in [{"turns": []}, {"turns": "Why?"}, {"turns": ["\ud83c"]}, {"turns": ["a"], "system": 3}, ["a"]]:
        path.write_text(json.dumps({"turns": ["a"]}) + "\n\n" + json.dumps(line) + "\n")
        assert capture(path, tmp_path / "cache") == 2
        assert "p.jsonl, line 3: expected" in capsys.readouterr().err
    path.write_text("")
    assert capture(path, tmp_path / "cache", "--completions-only") == 2
    assert capture(tmp_path / "none", tmp_path / "cache") == 2


def test_a_capture_resumes_from_the_same_prompts_in_another_format(tmp_path: Path) -> None:
    jsonl = write_prompts(tmp_path / "p.jsonl", [{"turns": ["Hello"], "system": "Be brief."}, {"turns": ["Bye"]}])
    assert capture(jsonl, tmp_path / "cache", "--completions-only") == 0
    before = load(tmp_path / "cache.answers.jsonl").completions
    (tmp_path / "p.csv").write_text("Frage,system\nHello,Be brief.\nBye,\nNew,\n", encoding="utf-16")
    assert capture(tmp_path / "p.csv", tmp_path / "cache", "--completions-only", "--input-field", "Frage") == 0
    after = load(tmp_path / "cache.answers.jsonl").completions
    assert (after[:2], len(after)) == (before, 3)


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ([], "prompts"),
        (["--prompts", "p"], "out"),
        (["--prompts", "p", "--completions-only"], "out"),
        (["--prompts", "p", "--out", "o", "--completions-only", "--from-completions"], "completions-only"),
        (["--prompts", "p", "--out", "o", "--part", "2/2"], "part"),
        (["--prompts", "p", "--out", "o", "--layers", "1,x"], "layers"),
        (["--prompts", "p", "--out", "o", "--samples", "0"], "samples"),
        (["--prompts", "p", "--out", "o", "--greedy-share", "2"], "greedy_share"),
        (["--prompts", "p", "--out", "o", "--max-length", "1"], "max_length"),
        (["--prompts", "p", "--out", "o", "--top-p", "0"], "top_p"),
    ],
)
def test_errors_name_the_option(arguments: list[str], field: str) -> None:
    with pytest.raises(InvalidRequest, match=f"^{field}"):
        command.run(arguments)


def test_invalid_layers_and_small_kv_cache_are_refused(
    prompts: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert capture(prompts, tmp_path / "cache", "--kv-tokens", "32") == 2
    assert "kv_tokens" in capsys.readouterr().err
    assert capture(prompts, tmp_path / "cache", "--layers", "0,9") == 2
    assert "layers: expected distinct layers" in capsys.readouterr().err


def test_seeds_differ_by_conversation_and_turn() -> None:
    recipe = CaptureRecipe(seed=1)
    conversations = [Conversation((str(i), "b")) for i in range(20)]
    seeds = {recipe.sampling(conversation, turn, 100).seed for conversation in conversations for turn in range(2)}
    assert len(seeds) == 40
    assert recipe.sampling(conversations[0], 0, 7).max_tokens == 7
