import json
from pathlib import Path

import pytest
import torch
from paceline.common.types.errors import InvalidRequest
from paceline.drafters.translation.spelling import Spelling
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.loader import resolver
from paceline.training.adaptation.answers import generate_answers
from paceline.training.adaptation.evaluation import Prediction, TemperatureFit, measure, predict, score
from paceline.training.adaptation.examples import ExampleBuilder
from paceline.training.adaptation.model import AdaptedModel
from paceline.training.adaptation.trainer import Schedule, fine_tune
from paceline.training.capture.conversations import Conversation

from tests.unit.drafters.translation.kit import tokenizer_files
from tests.unit.training.adaptation.kit import completion, write_model

FILES = tokenizer_files("gpt2")


@pytest.fixture
def base(tmp_path):
    return write_model(tmp_path / "base", FILES)


@pytest.fixture
def examples():
    tokens = Spelling(FILES).encode(b" the cat, there. " * 4)
    return [ExampleBuilder(FILES, FILES).build(completion([first], tokens)) for first in range(3)]


def trained(name, examples, folder, steps, report=lambda _: None):
    model = AdaptedModel(name)
    fine_tune(model, examples, Schedule(steps, save_interval_s=0), folder, report)
    return model


def test_training_raises_the_accepted_length(base, examples, tmp_path):
    assert measure(AdaptedModel(base), examples).accepted_length < 1.2
    assert measure(trained(base, examples, tmp_path, 250), examples).accepted_length > 3


def test_an_interrupted_run_resumes_bit_for_bit(base, examples, tmp_path):
    def interrupt(report):
        if report.step == 4:
            raise KeyboardInterrupt

    whole = trained(base, examples, tmp_path / "whole", 7)
    with pytest.raises(KeyboardInterrupt):
        trained(base, examples, tmp_path, 7, interrupt)
    reports = []
    resumed = trained(base, examples, tmp_path, 7, reports.append)
    assert [report.step for report in reports] == [5, 6, 7]
    assert all(torch.equal(resumed.factors[name], factor) for name, factor in whole.factors.items())


def test_a_damaged_state_or_other_examples_start_anew(base, examples, tmp_path):
    (tmp_path / "state.pt").write_bytes(b"damaged")
    reports = []
    trained(base, examples, tmp_path, 2, reports.append)
    trained(base, examples[:2], tmp_path, 2, reports.append)
    assert [report.step for report in reports] == [1, 2, 1, 2]


@pytest.mark.parametrize("family", ["llama", "gemma3_text"])
def test_the_merged_model_has_the_trained_logits_at_the_fitted_temperature(family, examples, tmp_path):
    base = write_model(tmp_path / "base", FILES, family=family)
    model = trained(base, examples, tmp_path, 60)
    model.temperature = 0.5
    model.save(tmp_path / "tuned")
    merged = resolver.resolve(str(tmp_path / "tuned"))
    assert (merged.model_id, merged.base.folder) == ("tuned", Path(base))

    def error(name, scale):
        text = examples[0].prompt, examples[0].answer
        expected = scale * model.logits(*text)
        return (AdaptedModel(name).logits(*text) - expected).norm() / expected.norm()

    assert error(str(merged.folder), 2) < 0.04
    assert error(str(tmp_path / "tuned"), 1) < 0.04  # training continues without the temperature
    assert error(base, 1) > 0.2


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"weights_sha256": "0"}, "does not match its checksum"),
        ({"base_fingerprint": "0"}, "adapt the draft again"),
        ({"format_version": 2}, "upgrade Paceline"),
        ({"base": "ITSELF"}, "not another adapter"),
    ],
)
def test_a_damaged_or_foreign_adapter_is_refused(base, tmp_path, change, message):
    config = AdaptedModel(base).save(tmp_path).model_dump() | change
    (tmp_path / "config.json").write_text(json.dumps(config).replace("ITSELF", str(tmp_path)))
    with pytest.raises(InvalidRequest, match=message):
        resolver.resolve(str(tmp_path))


def test_recomputed_activations_give_the_same_gradient(base):
    model = AdaptedModel(base)
    factor = list(model.factors.values())[1]
    short, long = (torch.autograd.grad(model.logits([1], [2] * n)[:5].square().sum(), factor)[0] for n in (5, 800))
    assert (short - long).norm() < 0.05 * short.norm()


def test_a_round_commits_at_most_four_drafts_and_one_more_token():
    example = ExampleBuilder(FILES, FILES).build(completion([1], [1] * 12))
    drafts = torch.tensor([1, 1, 1, 1, 1, 1, 0, 0, 1, 1, 1, 1])[:, None]  # rounds of 5, 2, 1 and 4 tokens
    prediction = Prediction(example, drafts, torch.zeros(12, 1), torch.zeros(12, 1))
    assert score([prediction], lambda _: 1.0).accepted_length == 3


def test_the_fitted_temperature_undoes_an_overconfident_draft(tmp_path):
    def scaled(name, scale):
        return write_model(tmp_path / name, FILES, change=lambda model, _: model.lm_head.weight.mul_(scale))

    target = load_engine(EngineSpec(scaled("target", 5), dtype="float32", kv_tokens=2048))
    answers = generate_answers(target, [Conversation(("cat",)), Conversation(("the",))], (), lambda _: True)
    draft, builder = AdaptedModel(scaled("draft", 7)), ExampleBuilder(FILES, FILES)
    predictions = [predict(draft, builder.build(answer)) for answer in answers]
    temperature = TemperatureFit(predictions).best
    assert 1.2 < temperature < 1.8
    assert score(predictions, lambda _: temperature).accepted_length > 3.5  # only with the engine's own noise


@pytest.mark.parametrize(("steps", "count"), [(2, 2), (5, 3)])
def test_only_the_examples_that_were_reached_count_as_trained(base, examples, tmp_path, steps, count):
    used = fine_tune(AdaptedModel(base), examples, Schedule(steps), tmp_path, lambda _: None)
    assert len({tuple(example.prompt) for example in used}) == len(used) == count


def test_a_trained_adapter_is_continued_with_smaller_steps(base, examples, tmp_path):
    def largest_change(num_tokens):
        adapter = tmp_path / str(num_tokens)
        AdaptedModel(base).save(adapter, num_tokens=num_tokens)
        model = AdaptedModel(base)
        model.load(adapter)
        fine_tune(model, examples, Schedule(1), adapter / "run", lambda _: None)
        assert model.save(adapter / "next", num_tokens=7).num_tokens == num_tokens + 7
        return max(factor.abs().max().item() for name, factor in model.factors.items() if name.endswith(".up"))

    new = largest_change(0)
    assert largest_change(200_000) == pytest.approx(new / 5, rel=0.02)
    assert largest_change(10**9) == pytest.approx(new / 7, rel=0.02)
