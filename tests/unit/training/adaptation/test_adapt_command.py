"""``paceline adapt``. The prompts run out long before the time, so no result depends on the machine's speed."""

import json
import lzma
import shutil
import signal
from contextlib import nullcontext, redirect_stderr
from dataclasses import replace
from io import StringIO
from itertools import count
from threading import Event
from types import SimpleNamespace

import pytest
from paceline.common.files import completions
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.engine.loader import resolver
from paceline.engine.loader.checkpoint.adapter import read_adapter
from paceline.local.adapted_drafts import all_adapted, find_adapted, target_folder
from paceline.training.adaptation.answers import bundled_conversations
from paceline.training.adaptation.seen_prompts import read_seen
from paceline.training.learner.offline.__main__ import main
from paceline.training.learner.offline.budget import Budget, held_out_conversations
from paceline.training.learner.offline.inputs import prepare_inputs
from paceline.training.learner.offline.job import adapt
from paceline.training.learner.offline.options import Options
from paceline.training.learner.offline.progress import AdaptProgress
from paceline.training.learner.offline.workspace import open_workspace

from tests.unit.drafters.translation.kit import tokenizer_files
from tests.unit.training.adaptation.kit import write_model
from tools.general_draft.corpus import stored_answers as general_answers
from tools.general_draft.train import train as train_general_draft

NUM_PROMPTS = 40


def always_say_x(model, spelling):
    model.model.embed_tokens.weight[:, 0] = 100
    model.lm_head.weight[spelling.ids[b"x"], 0] = 5


@pytest.fixture
def options(tmp_path):
    files = tokenizer_files("llama3", 1)
    greedy = json.loads(files["generation_config.json"]) | {"temperature": 0}
    files["generation_config.json"] = json.dumps(greedy).encode()
    target = write_model(tmp_path / "target", files, change=always_say_x)
    draft = write_model(tmp_path / "draft", tokenizer_files("gpt2", 2))
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text("".join(f'{{"prompt": "cat {number}"}}\n' for number in range(NUM_PROMPTS)))
    return Options(target, (prompts,), draft_model=draft, minutes=1000)


def run(options, event=None):
    return adapt(options, AdaptProgress(), lambda: nullcontext(event or Event()))


def stored_answers(options):
    (path,) = target_folder(resolver.resolve(options.model)).glob("answers-*")
    return completions.load(path).completions


def test_only_an_intact_and_better_result_is_used(options, tmp_path):
    target, base = resolver.resolve(options.model), resolver.resolve(options.draft_model)
    first = run(replace(options, out=tmp_path / "out"))
    assert first.before.score.accepted_length < 1.5
    assert first.score.accepted_length > 4
    assert find_adapted(target, base, print) == first.installed
    assert all_adapted(target) == [first.installed]
    assert read_adapter(tmp_path / "out") == read_adapter(first.installed)
    assert f"--draft-model {first.installed}" in "\n".join(first.lines())
    assert find_adapted(base, base, print) is None

    second = run(replace(options, out=tmp_path / "again"))
    assert f"Wrote {tmp_path / 'again'}, although it does not beat {first.installed.name}" in second.lines()
    assert "+0.0% ± 0.0% against the draft in use" in "\n".join(second.lines())
    assert (second.installed, second.current.model_id) == (None, first.installed.name)
    assert len(stored_answers(options)) == NUM_PROMPTS

    (first.installed / "model.safetensors").write_bytes(b"damaged")
    told = []
    assert find_adapted(target, base, told.append) is None
    assert "checksum" in told[0]
    assert read_adapter(run(options).installed).target == "target"


def test_a_draft_is_not_scored_on_prompts_that_it_was_trained_on(options):
    first = run(options)
    unseen = set(first.score.rounds)
    trained = {answer.conversation for answer in stored_answers(options)} - unseen
    assert read_seen(first.installed) == trained

    (prompts,) = options.prompts
    prompts.write_text(prompts.read_text() + "".join(f'{{"prompt": "the {number}"}}\n' for number in range(9)))
    further = replace(options, draft_model=str(first.installed))
    assert trained.isdisjoint(run(further).score.rounds)

    seen = [item.turns[0] for item in prepare_inputs(further, print).conversations if item.digest in trained]
    prompts.write_text("".join(json.dumps({"turns": [turn, "and then"]}) + "\n" for turn in seen))
    with pytest.raises(InvalidRequest, match="trained on 35 of the 35 prompts"):
        run(further)


@pytest.mark.model
def test_the_general_draft_gets_no_bundled_prompt_again(options):
    answered = {answer.conversation for answer in general_answers()}
    openings = {item.turns[0] for item in bundled_conversations() if item.digest in answered}
    inputs = prepare_inputs(replace(options, prompts=(), draft_model="general"), print)
    assert sum(item.turns[0] in openings for item in inputs.conversations[:100]) > 30
    assert len(inputs.to_answer) > 5000
    assert openings.isdisjoint(item.turns[0] for item in inputs.to_answer)


def test_the_general_drafts_recipe_holds_out_what_adapt_does_and_counts_text_once(options, tmp_path):
    adapted = read_adapter(run(options).installed)
    (answers,) = target_folder(resolver.resolve(options.model)).glob("answers-*")
    compressed = tmp_path / "answers.jsonl.xz"
    compressed.write_bytes(lzma.compress(answers.read_bytes()))
    train_general_draft(options.model, options.draft_model, tmp_path / "stage", 3, [compressed])
    stage = read_adapter(tmp_path / "stage")
    assert stage.num_tokens == adapted.num_tokens
    assert stage.accepted_length > 4


def test_an_interrupted_run_keeps_the_answers_in_progress(options):
    calls = count()
    with pytest.raises(KeyboardInterrupt):
        run(options, SimpleNamespace(is_set=lambda: next(calls) >= 4))
    begun = stored_answers(options)
    assert sorted(len(answer.tokens) for answer in begun) == [1, 2, 3, 4]
    assert all(len(answer.top_ids) == len(answer.tokens) for answer in begun)
    assert run(options).installed
    assert stored_answers(options)[:4] == begun
    assert len(stored_answers(options)) == NUM_PROMPTS


def test_sigterm_outside_generation_ends_the_run_like_ctrl_c(options):
    class Terminal(StringIO):
        def write(self, text):
            if "are stored in" in text and "are stored in" not in self.getvalue():
                super().write(text)
                assert callable(signal.getsignal(signal.SIGTERM)), "SIGTERM would end pytest"
                signal.raise_signal(signal.SIGTERM)
            return super().write(text)

    with redirect_stderr(Terminal()) as terminal, pytest.raises(SystemExit, match="130"):
        main(["--model", options.model, "--draft-model", options.draft_model, str(*options.prompts)])
    assert "run the same command again to resume" in terminal.getvalue()


def test_too_little_time_is_an_error(options):
    with pytest.raises(InvalidRequest, match="raise --minutes"):
        run(replace(options, minutes=1e-12))


def test_two_runs_for_one_target_exclude_each_other(options):
    with open_workspace(target_folder(resolver.resolve(options.model))), pytest.raises(Unavailable, match="running"):
        run(options)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--model", "fake:"], "weights of its own"),
        (["--draft-model", "self"], "weights of its own"),
        (["--model", "base"], "chat template"),
        (["--out", "draft"], "new or empty folder"),
        (["--out", "prompts.jsonl/out"], "can write"),
        (["few.jsonl"], "at least 10 distinct prompts"),
        (["missing.jsonl"], "missing.jsonl"),
    ],
)
def test_bad_input_is_refused_before_any_work(options, arguments, message, *, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    shutil.copytree("target", "base", ignore=shutil.ignore_patterns("*.jinja"))
    (tmp_path / "few.jsonl").write_text('{"prompt": "cat"}\n' * 30)
    assert main(["--model", options.model, "--draft-model", options.draft_model, *arguments]) == 2
    assert message in capsys.readouterr().err


def test_generation_leaves_time_for_training():
    budget = Budget(total_s=1200, training_token_s=0.01)
    assert budget.allows_generating(600, num_tokens=10_000)
    assert not budget.allows_generating(600, num_tokens=50_000)
    assert 500 < budget.training_s(600, num_held_out_tokens=3000) < 600


def test_more_answers_leave_the_held_out_conversations_as_they_are():
    answers = [SimpleNamespace(conversation=number // 2) for number in range(1000)]
    assert held_out_conversations(answers[:40]) == held_out_conversations(answers) & set(range(20)) == {1, 9, 17}
    assert held_out_conversations(answers[:40], seen={1, 2, 17}) == {3, 9, 18}


def test_the_first_bundled_prompts_are_varied():
    first = bundled_conversations()[:100]
    assert sum(not item.turns[0].isascii() for item in first) >= 8
    assert sum("python" in item.turns[0].lower() for item in first) >= 5
    assert sum(len(item.turns) > 1 for item in first) >= 10
