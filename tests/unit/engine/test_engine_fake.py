"""The fake engine and its options."""

import os

import pytest
import torch
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SamplingParams
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.fake import meter
from paceline.engine.fake.engine import FakeEngine, FakeOptions, fake_tokenizer_files, parse_options
from paceline.engine.fake.model import FakeModel
from paceline.engine.fake.predictions import Rows
from paceline.engine.fake.tokenizer import IM_END, IM_START, TEXT_TOKENS, VOCAB_SIZE
from paceline.engine.interface import Engine, Slice, StepPlan
from paceline.engine.sampling.sampler import Row, sample
from paceline.engine.step_output import draw
from paceline.text.codec import TextCodec

PROMPT = tuple(b"once upon a time")


def generate(engine: Engine, count: int, *, seed: int = 0, temperature: float = 1.0, session: str = "s") -> list[int]:
    """Generate ``count`` tokens, one per step, ignoring EOS."""
    sampling = SamplingParams(seed=seed, temperature=temperature)
    assert engine.reserve(session, len(PROMPT) + count)
    tokens, start = list(PROMPT), 0
    for _ in range(count):
        step = engine.step(
            StepPlan(0, (Slice(session, start, tuple(tokens[start:]), 1, sampling, prompt_len=len(PROMPT)),))
        )
        start = len(tokens)
        tokens += step.samples[0]
    engine.free(session)
    return tokens[len(PROMPT) :]


def test_a_fake_is_a_function_of_its_options() -> None:
    assert generate(FakeEngine(), 50) == generate(FakeEngine(), 50)
    assert generate(FakeEngine(), 50) != generate(FakeEngine(FakeOptions(seed=1)), 50)
    assert generate(FakeEngine(), 50, seed=1) != generate(FakeEngine(), 50, seed=2)


def test_a_chunk_samples_what_single_steps_do() -> None:
    engine = FakeEngine(FakeOptions(eos=0))
    drawn = generate(engine, 20)
    sampling = SamplingParams()
    engine.reserve("s", 100)
    tokens = PROMPT + tuple(drawn[:-1])
    step = engine.step(StepPlan(0, (Slice("s", 0, tokens, 20, sampling, prompt_len=len(PROMPT)),)))
    assert list(step.samples[0]) == drawn
    engine.check_integrity()


@pytest.mark.parametrize("options", [{"temperature": 0}, {"temperature": 0.8}, {"temperature": 1, "top_k": 5}])
def test_steps_and_predictions_equal_the_real_samplers(options) -> None:
    engine = FakeEngine(FakeOptions(order=6, quality=0.9, eos=0))
    samplings = {"a": SamplingParams(seed=3, **options), "b": SamplingParams(temperature=0)}
    slices = tuple(
        Slice(name, 0, PROMPT, 12, sampling, 5, choice=1, confidence=True, alternatives=3)
        for name, sampling in samplings.items()
    )
    assert all(engine.reserve(name, 40) for name in samplings)
    plan = StepPlan(0, slices)
    result, expected = engine.step(plan), draw(plan, engine.forward(plan))
    assert result.samples == expected.samples
    assert result.confidences == pytest.approx(expected.confidences, abs=1e-5)
    for ours, theirs in zip(result.distributions[0], expected.distributions[0], strict=True):
        assert ours.ids == theirs.ids
        assert ours.probabilities == pytest.approx(theirs.probabilities, abs=1e-5)
    contexts = [engine.write("a", position, PROMPT[position : position + 1]) for position in range(4, len(PROMPT))]
    assert tuple(engine.predict(contexts, Rows.of(slices[:1])).tokens) == expected.samples[0]


@pytest.mark.parametrize("seed", [0, 77, 2**64 - 1])
@pytest.mark.parametrize(("temperature", "leaves_shortlist"), [(1.0, False), (4.0, True)])
def test_the_shortlist_changes_no_sample(seed, temperature, leaves_shortlist):
    engine = FakeEngine()
    sampling = SamplingParams(seed=seed, temperature=temperature)
    positions = range(300)  # several spans of noise
    contexts = [divmod(position, 100) for position in positions]
    tokens = [
        engine.predict([contexts[position]], Rows([sampling], [position], [2])).tokens[0] for position in positions
    ]
    logits = torch.from_numpy(engine.logits_after(contexts))
    assert tokens == sample(logits, [Row(sampling, position, 2) for position in positions]).tolist()
    assert bool(set(tokens) - {*TEXT_TOKENS, IM_END}) == leaves_shortlist


def test_logits_stay_the_same_when_their_cache_overflows():
    options = FakeOptions(vocab_size=16384)  # the cache holds 256 rows
    contexts = [(index % 290,) for index in range(600)]
    logits = FakeModel(options).logits(contexts)
    for index in range(0, 600, 50):
        assert (logits[index] == FakeModel(options).logits([contexts[index]])[0]).all()


def test_a_meter_counts_steps_and_rows(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv(meter.FOLDER_VARIABLE, str(tmp_path))
    generate(FakeEngine(), 5)
    assert meter.read_work(tmp_path, os.getpid())[:2] == (5, len(PROMPT) + 4)


def test_rolled_back_tokens_are_forgotten() -> None:
    engine = FakeEngine()
    engine.reserve("s", 40)
    engine.forward(StepPlan(0, (Slice("s", 0, PROMPT, 0, SamplingParams(), 1),)))
    engine.forward(StepPlan(1, (Slice("s", 4, (65, 66), 0, SamplingParams(), 1),)))
    assert engine.held("s") == (*PROMPT[:4], 65, 66)
    engine.check_integrity()


def test_quality_sets_how_often_a_draft_agrees() -> None:
    target = FakeEngine(FakeOptions(eos=0))
    contexts = [(first, second) for first in range(97, 122) for second in range(97, 113)]

    def agreement(quality: float) -> float:
        draft = FakeEngine(FakeOptions(eos=0, quality=quality))
        same = [draft.next_logits(c).argmax() == target.next_logits(c).argmax() for c in contexts]
        return sum(map(bool, same)) / len(same)

    rates = [agreement(quality) for quality in (0.0, 0.5, 0.8, 1.0)]
    assert rates == sorted(rates)
    assert rates[0] < 0.15
    assert 0.5 < rates[2] < 0.95
    assert rates[3] == 1


def test_text_is_readable_and_eos_has_the_configured_rate() -> None:
    codec = TextCodec(fake_tokenizer_files())
    text = codec.decode(generate(FakeEngine(FakeOptions(eos=0)), 200))
    assert sum(letter == " " or letter.islower() for letter in text) > 180
    draws = [
        FakeEngine(FakeOptions(eos=0.2)).next_logits((a, b)).argmax() == IM_END for a in range(30) for b in range(30)
    ]
    assert 0.15 < sum(map(bool, draws)) / len(draws) < 0.25
    assert generate(FakeEngine(FakeOptions(eos=1)), 1) == [IM_END]
    assert FakeEngine().info.eos_token_ids == (IM_END,)


def test_step_time_is_configurable() -> None:
    slept: list[float] = []
    options = parse_options("fake:step_ms=3,row_ms=0.5,quality=0.8")
    assert options == FakeOptions(step_ms=3, row_ms=0.5, quality=0.8)
    step = StepPlan(0, (Slice("s", 0, (1, 2), 1, SamplingParams(), 1),))
    engine = FakeEngine(options, sleep=slept.append, clock=iter([5.0, 5.001]).__next__)
    engine.reserve("s", 4)
    assert engine.step(step).duration_s == pytest.approx(0.004)
    assert slept == [pytest.approx(0.003)]  # its own computing is part of the step
    assert engine.cost_curve()[0][1] == pytest.approx(0.0035)
    virtual = FakeEngine(sleep=None, duration=lambda plan: 7.0 * plan.rows)
    virtual.reserve("s", 4)
    assert virtual.step(step).duration_s == 14.0


@pytest.mark.parametrize(
    ("name", "field"),
    [
        ("fake:speed=1", "model"),
        ("fake:quality=high", "fake.quality"),
        ("fake:quality=1.5", "fake.quality"),
        ("fake:eos=nan", "fake.eos"),
        ("fake:spread=inf", "fake.spread"),
        ("fake:order=0", "fake.order"),
        ("demo", "model"),
    ],
)
def test_malformed_options_are_named(name: str, field: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        parse_options(name)
    assert caught.value.field == field


def test_loading_by_name() -> None:
    loaded = load_engine(EngineSpec("fake:vocab_size=258,eos=0", kv_tokens=64))
    assert loaded.engine.info.kv_tokens == 64
    assert loaded.engine.info.vocab_size == VOCAB_SIZE
    assert not loaded.engine.reserve("s", 65)
    with pytest.raises(InvalidRequest, match="max_tokens"):
        loaded.engine.reserve("s", 10**6)
    other = FakeEngine(FakeOptions(quality=0.5))
    assert other.info.numerics_class != loaded.engine.info.numerics_class


def test_the_tokenizer_is_bytes_and_chatml() -> None:
    codec = TextCodec(fake_tokenizer_files())
    text = "héllo <|im_start|>user\n\x00 ✓"
    tokens = codec.encode(text)
    assert tokens.count(IM_START) == 1
    assert [token for token in tokens if token < 256] == list(text.replace("<|im_start|>", "").encode())
    assert codec.vocab_size == VOCAB_SIZE
    rendered = codec.render_chat([{"role": "user", "content": "hi"}])
    assert rendered == "<|im_start|>user\nhi<|im_end|>\n<|im_start|>assistant\n"
    assert codec.decode(list(b"caf\xc3\xa9")) == "café"


def test_any_vocabulary_size() -> None:
    engine = FakeEngine(FakeOptions(vocab_size=7, eos=0.5))
    assert engine.info.eos_token_ids == (6,)
    assert engine.next_logits((1, 2)).shape == (7,)
    assert torch.isfinite(engine.next_logits((1, 2))).any()
