"""A draft model reads a bounded part of a long text, with the noise and penalties of the whole."""

from dataclasses import replace
from itertools import groupby

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.config.draft import DraftConfig
from paceline.draft.assembly import assemble
from paceline.drafters.interface import DraftRequest
from paceline.drafters.model import ModelDrafter
from paceline.drafters.selection import draft_window_tokens
from paceline.drafters.window import Window
from paceline.engine.fake.engine import FakeOptions

from tests.unit.draft.draft_kit import SAMPLED, RecordingEngine, session

OPTIONS = FakeOptions(vocab_size=64, order=20, eos=0)  # it looks back less far than any window here
TEXT = [position // 10 for position in range(600)]


def drafts(drafter, state):
    return drafter.propose([DraftRequest(state.session_id, len(state.tokens), 8)])[0].tokens


def opened(state, window_tokens):
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine, step_tokens=1024, window_tokens=window_tokens)
    drafter.open(state)
    return drafter, engine


@given(st.integers(2, 200), st.integers(2, 500), st.integers(1, 900), st.integers(0, 900))
def test_the_window_keeps_both_ends_within_its_bounds(size, capacity, prompt_len, output_len):
    text = list(range(prompt_len + output_len))
    cut = Window(size, capacity).cut(prompt_len, len(text))
    kept = cut.apply(text)
    assert (kept[0], kept[-1], len(kept)) == (0, text[-1], cut.num_kept(len(text)))
    assert len(kept) <= min(size + output_len, 2 * size, capacity)
    if prompt_len <= size and len(text) <= min(2 * size, capacity):
        assert kept == text
    else:
        assert len(kept) > min(size, capacity) // 2


@pytest.mark.parametrize("prompt_len", [1, 64, 65, 500])
def test_the_cut_rarely_moves_during_an_output(prompt_len):
    cuts = (Window(64).cut(prompt_len, prompt_len + count) for count in range(500))
    first, *later, _ = (len(list(same)) for _, same in groupby(cuts))
    assert first > 64
    assert set(later) == {96}


@pytest.mark.parametrize("options", [{}, {"repetition_penalty": 3.0, "frequency_penalty": 0.5}])
@pytest.mark.parametrize("prompt_len", [5, 300])
def test_noise_and_penalties_are_those_of_the_whole_text(options, prompt_len):
    state = session(tokens=TEXT[:prompt_len], sampling=replace(SAMPLED, **options))
    (windowed, engine), (whole, _) = opened(state, 64), opened(state, 0)
    for start in range(0, 300, 20):
        expected = drafts(whole, state)
        assert drafts(windowed, state) == expected != ()
        assert len(engine.held(state.session_id)) <= 2 * 64 + 8
        state.tokens += [*expected[:3], *TEXT[start : start + 20]]
    engine.check_integrity()


def test_penalties_ignore_a_skipped_token_that_the_model_lacks():
    state = session(tokens=[*TEXT[:50], 70, *TEXT], sampling=replace(SAMPLED, repetition_penalty=2.0))
    assert drafts(opened(state, 64)[0], state)


def test_the_next_turn_is_mostly_cached():
    first, second = session("first", TEXT[:520]), session("second", TEXT[:560])
    drafter, engine = opened(first, 256)
    drafts(drafter, first)
    drafter.close("first")
    before = engine.rows
    drafter.open(second)
    assert drafts(drafter, second)
    assert engine.rows - before < 64 < before


@pytest.mark.parametrize(("setting", "is_cut"), [(None, True), (0, False), (4096, False)])
def test_a_worker_applies_the_setting(setting, is_cut):
    config = DraftConfig(engine={"model": "fake"}, drafters=("model",), window_tokens=setting)
    (offered,) = assemble(config, lambda _: None)
    offered.drafter.open(session(tokens=TEXT * 3))
    offered.drafter.prefill()
    assert (offered.used_kv_tokens() <= 1024) == is_cut


def test_a_gpu_has_no_window_by_default():
    assert draft_window_tokens(DraftConfig(engine={"model": "fake", "device": "cuda"})) == 0


def test_a_tiny_window_is_refused():
    with pytest.raises(ValueError, match="at least 64, or 0"):
        DraftConfig(window_tokens=8)
