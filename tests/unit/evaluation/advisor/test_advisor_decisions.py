"""Intervals, sampling and the choice of a recommendation."""

import math
import random
import shlex
from collections import Counter
from dataclasses import replace

import pytest
from paceline.cli.serving import serve
from paceline.common.types.params import SamplingParams
from paceline.evaluation.advisor.advice import (
    CandidatePrediction,
    Capacity,
    DrafterOption,
    Estimate,
    LoadPrediction,
    Target,
    TrainingPlan,
)
from paceline.evaluation.advisor.gpu_alternatives import GpuAlternatives
from paceline.evaluation.advisor.prediction import estimate_gain
from paceline.evaluation.advisor.recommendation import Constraints, recommend, settings_for
from paceline.evaluation.advisor.recording import Exchange
from paceline.evaluation.advisor.report.content import recommendation_facts
from paceline.evaluation.advisor.workload import stratified_sample
from paceline.local.gpu.cards import CARDS
from paceline.local.gpu.step_time import GpuModel
from paceline.local.vllm_launch import head_model
from paceline.training import __main__ as train
from paceline.training.capture import options as capture

from bench.vllm_engine.steps.models import LLAMA_1B, LLAMA_70B, QWEN3_8B
from tests.unit.evaluation.advisor.sample_advice import sample_advice

TARGET = Target("org/big model", "big model")
NGRAM = DrafterOption("ngram", "ngram")
SMALL, LARGE = (DrafterOption(name, "model", f"org/{name}") for name in ("small", "large"))


def prediction(candidate, gains, by_k=(1.1, 1.3, 1.2), memory_bytes=1):
    def estimate(value):
        return Estimate(value, 0.9 * value, 1.1 * value)

    fixed = {k: estimate(value) for k, value in enumerate(by_k, 1)}
    loads = (LoadPrediction(Capacity(n, 1, 1, memory_bytes), estimate(gain), {}, fixed) for n, gain in gains.items())
    return CandidatePrediction(candidate, {}, tuple(loads))


def choose(*predictions, streams=1, memory_bytes=None, trained=1.0, head=None, pool=None):
    return recommend(
        TARGET, predictions, Constraints(streams, memory_bytes), TrainingPlan(trained, 10, 1000), head, pool=pool
    )


def head_on_h100(streams=1, prompt_tokens=200, model="Qwen/Qwen3-8B"):
    exchanges = [Exchange("", (0,) * prompt_tokens, SamplingParams(), (0,) * 400)]
    return GpuAlternatives(GpuModel(QWEN3_8B, CARDS["h100-sxm"]), exchanges, streams).best_head(model)


def test_a_published_head_gains_less_with_load_and_long_prompts():
    assert head_on_h100().head.kind == "dspark"
    assert head_on_h100().gain > head_on_h100(streams=64).gain > head_on_h100(streams=64, prompt_tokens=8000).gain
    assert head_on_h100(model="org/unknown") is None


def pool_for_70b(verifiers, streams=1, prompt_tokens=200):
    exchanges = [Exchange("", (0,) * prompt_tokens, SamplingParams(), (0,) * 400)]
    alternatives = GpuAlternatives(GpuModel(LLAMA_70B, CARDS["h100-sxm"], 4), exchanges, streams)
    return alternatives.best_pool([(CandidatePrediction(SMALL, {1: 1.8}, ()), LLAMA_1B)], verifiers)


def test_sharing_a_draft_gpu_slows_each_request_and_spreads_its_cost():
    assert pool_for_70b(1).gain > pool_for_70b(2).gain > pool_for_70b(2, streams=32).gain
    assert pool_for_70b(1).gain_per_gpu < pool_for_70b(2).gain_per_gpu


def test_a_pool_needs_room_for_the_requests_of_all_verifiers():
    assert pool_for_70b(8, streams=64) is None
    assert pool_for_70b(8, streams=16, prompt_tokens=30_000) is None


def test_a_pool_must_repay_its_gpu_and_beat_a_head():
    pool = pool_for_70b(1)
    weak = prediction(NGRAM, {1: 1.1})
    assert choose(prediction(SMALL, {1: pool.gain / 1.2}), pool=pool).action == "speculate"
    for share, action in ((0.9, "use a draft pool"), (1.1, "use a published head")):
        head = head_on_h100()._replace(gain=share * pool.gain_per_gpu)
        assert choose(weak, pool=pool, head=head).action == action


@pytest.mark.parametrize(
    ("system", "setting"),
    [
        ("paceline", "--tensor-parallel-size=4"),
        ("helm", "--tensor-parallel-size=4"),
        ("vllm", "--tensor-parallel-size 4"),
        ("sglang", "--tp-size 4"),
        ("tgi", "--num-shard 4"),
    ],
)
def test_settings_keep_the_tensor_parallel_size(system, setting):
    target = Target("org/big", "big", engine="vllm", tensor_parallel_size=4)
    advice = replace(sample_advice(), target=target, recommendation=choose(prediction(NGRAM, {1: 1.6})))
    assert setting in settings_for(system, advice).text


def test_a_published_head_must_clearly_beat_what_was_scored():
    head = head_on_h100()
    assert choose(prediction(SMALL, {1: head.gain / 1.2}), head=head).action == "speculate"
    chosen = choose(prediction(SMALL, {1: head.gain / 1.3}), head=head, trained=9.0)
    assert (chosen.action, chosen.candidate) == ("use a published head", SMALL)
    options = serve.command.make_context("up", shlex.split(chosen.commands[0])[2:]).params
    assert head_model(options["engine_args"]) == "deepseek-ai/dspark_qwen3_8b_block7"
    assert recommendation_facts(replace(sample_advice(), recommendation=chosen))["Without it"] == "speculate with small"


def test_the_recommendation_depends_on_the_load():
    predictions = prediction(NGRAM, {1: 1.1, 8: 1.2, 32: 1.04}), prediction(SMALL, {1: 2.0, 8: 1.1, 32: 0.9})
    chosen = [choose(*predictions, streams=streams) for streams in (1, 8, 32)]
    assert [(item.action, item.candidate, item.num_draft_tokens) for item in chosen] == [
        ("speculate", SMALL, 2),
        ("speculate", NGRAM, 2),
        ("do not speculate", None, 0),
    ]
    assert chosen[0].commands == ("paceline serve --model 'org/big model' --draft-model org/small",)
    assert chosen[2].commands == ("paceline serve --model 'org/big model' --drafts 0",)


def test_a_candidate_that_does_not_fit_is_not_recommended():
    predictions = prediction(SMALL, {1: 1.6}, memory_bytes=10), prediction(LARGE, {1: 2.0}, memory_bytes=20)
    assert [choose(*predictions, memory_bytes=limit).candidate for limit in (20, 19)] == [LARGE, SMALL]


def test_if_nothing_fits_the_advice_is_neither_to_speculate_nor_to_train():
    chosen = choose(prediction(LARGE, {1: 1.4}, memory_bytes=20), memory_bytes=19, trained=3.0)
    assert (chosen.action, chosen.candidate) == ("do not speculate", None)
    assert "memory" in chosen.reason


def test_another_system_gets_no_candidate_that_does_not_fit():
    predictions = prediction(DrafterOption("self", "self"), {1: 2.0}), prediction(LARGE, {1: 1.6}, memory_bytes=20)
    advice = replace(sample_advice(), candidates=predictions, recommendation=choose(*predictions))
    texts = [settings_for("vllm", replace(advice, memory_bytes=limit)).text for limit in (20, 19)]
    assert [LARGE.model in text for text in texts] == [True, False]


def test_no_fixed_length_is_named_if_all_lose():
    assert choose(prediction(NGRAM, {1: 1.2}, by_k=(0.99, 0.9))).num_draft_tokens == 0


@pytest.mark.parametrize(
    ("candidate", "gain", "trained", "action", "trains"),
    [
        (NGRAM, 1.0, 1.8, "do not speculate", True),
        (SMALL, 1.3, 1.8, "speculate", True),
        (SMALL, 1.3, 1.5, "speculate", False),
        (SMALL, 1.6, 3.0, "speculate", False),
        (NGRAM, 0.9, 1.2, "do not speculate", False),
        (DrafterOption("mine", "dspark", "/mine"), 1.0, 1.8, "do not speculate", False),
    ],
)
def test_training_is_proposed_only_if_it_would_gain_much_more(candidate, gain, trained, action, trains):
    chosen = choose(prediction(candidate, {1: gain}), trained=trained)
    assert (chosen.action, chosen.training is not None) == (action, trains)


@pytest.mark.parametrize("weights", [None, "w8a8"])
def test_the_training_commands_parse_and_agree(weights):
    target, predictions = replace(TARGET, weights=weights or ""), [prediction(NGRAM, {1: 1.0})]
    commands = recommend(target, predictions, Constraints(1), TrainingPlan(2.0, 10, 1000)).training.commands
    capturing, training, serving = map(shlex.split, commands)
    assert capture.command.make_context("capture", capturing[3:]).params["weights"] == weights
    assert serve.command.make_context("up", serving[2:]).params["weights"] == weights
    assert capture.command.make_context("capture", capturing[3:]).params["model"] == TARGET.model
    assert train.command.make_context("train", training[2:]).params["model"] == TARGET.model


@pytest.mark.parametrize("count", [2, 10, 60])
def test_the_interval_covers_the_gain_on_all_prompts(count):
    rng = random.Random(count)
    population = [(length := rng.uniform(1, 5), length / 2 * math.exp(rng.gauss(0, 0.25))) for _ in range(5000)]
    truth = sum(plain for plain, _ in population) / sum(speculative for _, speculative in population)
    estimates = [estimate_gain(*zip(*rng.sample(population, count), strict=True), cost_error=0.0) for _ in range(400)]
    assert 0.88 < sum(item.low < truth < item.high for item in estimates) / len(estimates) < 0.99


def test_a_sample_keeps_the_mix_has_every_kind_and_extends_smaller_ones():
    items = [(kind, n) for kind, size in {"chat": 600, "code": 300, "rare": 1}.items() for n in range(size)]
    sample = stratified_sample(items, 31)
    assert Counter(kind for kind, _ in sample) == {"chat": 20, "code": 10, "rare": 1}
    assert stratified_sample(items, 100)[:31] == sample
    assert max(n for _, n in sample) > 300


def test_rare_kinds_are_merged_and_long_names_shortened():
    items = [*((f"user {n}", n) for n in range(300)), *(("x" * 3000, n) for n in range(100))]
    kinds = Counter(kind for kind, _ in stratified_sample(items, 40))
    assert (len(kinds), kinds["x" * 59 + "…"], kinds["other"]) == (12, 8, 22)


@pytest.mark.parametrize(("ngram_gain", "speculates"), [(1.2, True), (1.0, False)])
def test_a_system_without_the_recommended_method_gets_its_best_one(ngram_gain, speculates):
    predictions = prediction(NGRAM, {1: ngram_gain}), prediction(SMALL, {1: 2.0})
    advice = replace(
        sample_advice(), target=Target("org/big", "big"), candidates=predictions, recommendation=choose(*predictions)
    )
    emitted = settings_for("tgi", advice)
    assert (emitted.supported, "NOT SUPPORTED" in emitted.text) == (False, True)
    assert ("--speculate 2" in emitted.text) == speculates
