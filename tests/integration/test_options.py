"""Speculation does not change the output under any sampling option, compared with plain decoding."""

from dataclasses import replace
from functools import cache
from typing import Any

import pytest
import torch
from paceline.common.types.messages import (
    SessionOpen,
)
from paceline.common.types.params import SamplingParams
from paceline.drafters.interface import Drafter
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.drafters.model import ModelDrafter
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.sampling.sampler import Row, sample

from tests.integration.generation_kit import GenerationRun
from tests.unit.engine.sampling.logits_processors_reference import shaped_slowly

TARGET = FakeOptions(seed=2, order=1, spread=0.8, eos=0.05)
EOS = TARGET.eos_token_id
PROMPT = tuple(b"once upon a time, upon a hill")
LENGTH = 40

OPTIONS: dict[str, dict[str, Any]] = {
    "none": {},
    "repetition": {"repetition_penalty": 1.3},
    "presence": {"presence_penalty": 1.5},
    "frequency": {"frequency_penalty": 0.8},
    "bias": {"logit_bias": ((ord("e"), 4.0), (ord("a"), -100.0))},
    "min_tokens": {"min_tokens": 20},
    "min_tokens with stops": {"min_tokens": 12, "stop_token_ids": (ord("e"), ord("t"))},
    "bad words": {"bad_words": (tuple(b"a"), tuple(b" t"), tuple(b"the"), tuple(b"ll"))},
    "all": {
        "repetition_penalty": 1.2, "presence_penalty": 0.4, "frequency_penalty": 0.2, "min_tokens": 15,
        "logit_bias": ((ord("z"), 2.5),), "bad_words": (tuple(b"e"),), "top_k": 30, "top_p": 0.95, "min_p": 0.01,
    },
}  # fmt: skip


def make_opening(options: dict[str, Any], **changes: Any) -> SessionOpen:
    sampling = SamplingParams(**({"max_tokens": LENGTH, "seed": 11, "temperature": 0.8} | options))
    fields: dict[str, Any] = {"session_id": "s", "lease_epoch": 1, "router_id": "r", "tokens": PROMPT, "choice": 2}
    return SessionOpen(**(fields | {"prompt_len": len(PROMPT), "sampling": sampling} | changes))


@cache
def reference_output(name: str, temperature: float) -> tuple[int, ...]:
    """Decode without speculation, using the reference implementation of the logits processors."""
    opening = make_opening(OPTIONS[name] | {"temperature": temperature})
    params, engine, output = opening.sampling, FakeEngine(TARGET, sleep=None), list[int]()
    while len(output) < params.max_tokens:
        logits = engine.next_logits([*PROMPT, *output])
        processed = torch.from_numpy(shaped_slowly(logits.tolist(), params, PROMPT, output, eos=EOS))
        output.append(int(sample(processed[None], [Row(params, len(output), opening.choice)])[0]))
        if output[-1] in {EOS, *params.stop_token_ids}:
            break
    return tuple(output)


def make_drafter(name: str) -> Drafter | None:
    if name == "model":
        return ModelDrafter(FakeEngine(replace(TARGET, quality=0.85), sleep=None))
    return NgramDrafter() if name == "ngram" else None


@pytest.mark.parametrize("temperature", [0.0, 0.8])
@pytest.mark.parametrize("name", OPTIONS)
@pytest.mark.parametrize(("drafter", "k"), [("off", 0), ("ngram", 4), ("model", 1), ("model", 4), ("model", 8)])
def test_output_is_the_same_with_and_without_speculation(name: str, drafter: str, k: int, temperature: float) -> None:
    expected = reference_output(name, temperature)
    run = GenerationRun(TARGET, make_opening(OPTIONS[name] | {"temperature": temperature}), make_drafter(drafter), k)
    assert run.generate() == expected
    assert (run.accepted > 0) == (drafter != "off") or drafter == "ngram"


@pytest.mark.parametrize("name", OPTIONS)
@pytest.mark.parametrize("fail_over_after", [1, 7, 13])
def test_an_option_survives_a_failover(name: str, fail_over_after: int) -> None:
    """The new verifier receives all tokens and the prompt length, from which it rebuilds the options' state."""
    run = GenerationRun(TARGET, make_opening(OPTIONS[name]), make_drafter("model"), 4)
    assert run.generate(fail_over_after=fail_over_after) == reference_output(name, 0.8)


def test_every_option_changes_the_output() -> None:
    """The tests above would therefore notice if an option were ignored."""
    outputs = [reference_output(name, 0.8) for name in OPTIONS]
    assert len(set(outputs)) == len(outputs)


def test_min_tokens_and_bad_words_hold() -> None:
    unconstrained, text = (
        reference_output("none", 0.8),
        bytes(token for token in reference_output("bad words", 0.8) if token != EOS),
    )
    assert len(unconstrained) < 20 <= len(reference_output("min_tokens", 0.8)) - 1
    assert not any(bytes(word) in b"l" + text for word in OPTIONS["bad words"]["bad_words"])


def test_the_model_drafter_applies_the_sampling_options() -> None:
    """A drafter that ignores the penalty has fewer drafts accepted."""
    options = {"repetition_penalty": 2.0, "temperature": 0.8, "ignore_eos": True}
    with_options = GenerationRun(TARGET, make_opening(options), make_drafter("model"), 4)
    without_options = GenerationRun(TARGET, make_opening(options), make_drafter("model"), 4)
    without_options.session.sampling = replace(without_options.session.sampling, repetition_penalty=1.0)
    assert with_options.generate() == without_options.generate()
    assert with_options.accepted > without_options.accepted


@pytest.mark.parametrize(("drafter", "k"), [("off", 0), ("model", 1), ("model", 4)])
def test_contradictory_options_end_the_output_at_the_dead_end(drafter: str, k: int) -> None:
    """Only x and y are allowed, and xx, yy, xyx and yxy are banned, so no token can follow the second."""
    x, y = b"xy"
    others = [token for token in range(TARGET.vocab_size) if token not in {x, y}]
    words = (*((token,) for token in others[64:]), (x, x), (y, y), (x, y, x), (y, x, y))
    stops = {"stop_token_ids": tuple(others[:64]), "min_tokens": LENGTH}
    run = GenerationRun(
        TARGET, make_opening({"bad_words": words, "temperature": 0.0, **stops}), make_drafter(drafter), k
    )
    output = run.generate()
    assert run.dead_end
    assert sorted(output) == [x, y]
    assert (run.accepted > 0) == (drafter == "model")


@pytest.mark.parametrize(("drafter", "k"), [("off", 0), ("model", 4)])
@pytest.mark.parametrize("step_tokens", [64, 5])
def test_logprobs_come_from_the_raw_logits(drafter: str, k: int, step_tokens: int) -> None:
    """Output and prompt logprobs precede temperature and penalties, with or without chunked prefill."""
    options = OPTIONS["all"] | {"logprobs": 3, "prompt_logprobs": 2}
    run = GenerationRun(TARGET, make_opening(options), make_drafter(drafter), k, step_tokens=step_tokens)
    output = run.generate()
    assert output == reference_output("all", 0.8)
    text = (*PROMPT, *output)
    reported = [*run.prompt_logprobs, *run.logprobs]
    assert [len(run.prompt_logprobs), len(run.logprobs)] == [len(PROMPT) - 1, len(output)]
    model = FakeEngine(TARGET, sleep=None)
    for position, entry in enumerate(reported, start=1):
        expected = torch.log_softmax(model.next_logits(text[:position]).double(), dim=0)
        order = sorted(range(len(expected)), key=lambda token: (-float(expected[token]), token))
        count = 2 if position < len(PROMPT) else 3
        assert entry.logprob == pytest.approx(float(expected[text[position]]), abs=1e-5)
        assert entry.top_ids == tuple(order[:count])
        assert entry.top_logprobs == pytest.approx([float(expected[token]) for token in order[:count]], abs=1e-5)
        assert entry.rank == order.index(text[position]) + 1


def test_prompt_logprobs_are_returned_once() -> None:
    """A failover before the first output token still returns them, and a later one does not repeat them."""
    run = GenerationRun(TARGET, make_opening({"prompt_logprobs": 0}), None, 0)
    run.fail_over()
    run.generate(fail_over_after=5)
    assert len(run.prompt_logprobs) == len(PROMPT) - 1
    assert run.logprobs == []
