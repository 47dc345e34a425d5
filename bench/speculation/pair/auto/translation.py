"""Translation's share of a draft's time, taken as everything in ``propose`` but the draft model's steps.

That includes the bookkeeping of any model drafter, so it is an upper bound. The target's weights are not loaded.
"""

from __future__ import annotations

import time
from argparse import Namespace
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast

from paceline.drafters.translation.drafter import TranslatingDrafter
from paceline.drafters.translation.translator import Translator
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.interface import DraftEngine, DraftSequence, DraftStepper, Engine, StepPlan, StepResult
from paceline.engine.loader import resolver
from paceline.text.codec import TextCodec
from paceline.types.params import SamplingParams

from bench.lib import stats
from bench.speculation.pair.auto.draft_replay import KV_TOKENS, THREAD, K, load_codec, open_session, replay
from bench.speculation.pair.auto.testbed import texts_folder
from bench.speculation.pair.pairs import log_progress
from bench.speculation.pair.workload import Prompt, background

BAR_PERCENT = 5


class TimedEngine:
    """Wraps an engine and its draft stepper, and records the duration of every step of either."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.steps_s: list[float] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)

    def step(self, plan: StepPlan) -> StepResult:
        with _timing(self.steps_s):
            return self._engine.step(plan)

    def draft_stepper(self, max_rows: int) -> DraftStepper | None:
        stepper = self._engine.draft_stepper(max_rows) if isinstance(self._engine, DraftEngine) else None
        return None if stepper is None else _TimedStepper(stepper, self.steps_s)

    def draft_loop(self) -> None:
        return None


class _TimedStepper:
    def __init__(self, stepper: DraftStepper, steps_s: list[float]) -> None:
        self._stepper = stepper
        self._steps_s = steps_s

    def step(self, sequences: Sequence[DraftSequence]) -> float:
        with _timing(self._steps_s):
            return self._stepper.step(sequences)

    def run_consecutively(self, steps: Callable[[], None]) -> None:
        self._stepper.run_consecutively(steps)


@contextmanager
def _timing(durations_s: list[float]) -> Iterator[None]:
    started = time.perf_counter()
    yield
    durations_s.append(time.perf_counter() - started)


async def translation_share(arguments: Namespace) -> bool:
    return await THREAD.run(partial(_measure, arguments))


def _measure(arguments: Namespace) -> bool:
    draft = resolver.DEMO if arguments.draft_model == "auto" else arguments.draft_model
    codec = load_codec(arguments.model)
    loaded = load_engine(EngineSpec(model=draft, preferred_weights="int8", kv_tokens=KV_TOKENS))
    engine = TimedEngine(loaded.engine)
    drafter = TranslatingDrafter(cast(Engine, engine), Translator(loaded.tokenizer_files, codec.files))
    texts = (background(arguments.max_tokens), (texts_folder(arguments) / "edit.txt").read_text(encoding="utf-8"))
    output = [token for text in texts for token in codec.encode(text, special=False)[: arguments.max_tokens]]
    print(f"{Path(draft).name} for {Path(arguments.model).name}, K = {K}, along {len(output)} tokens of prose and code")
    defaults: dict[str, Any] = codec.sampling
    modes = {"greedy": SamplingParams(temperature=0), "sampled": SamplingParams(**defaults)}
    met = True
    for num_tokens in arguments.contexts:
        log_progress(f"prefilling {num_tokens} tokens")
        prompt = _chat_prompt(codec, num_tokens)
        for mode, sampling in modes.items():
            session = open_session(drafter, prompt, replace(sampling, max_tokens=len(output)))
            engine.steps_s.clear()
            result = replay(drafter, session, output)
            if not result.num_drafted:
                raise RuntimeError(f"the draft model proposed nothing after {num_tokens} tokens")
            num_steps, outside_s = len(engine.steps_s), result.propose_s - sum(engine.steps_s)
            print(
                f"{mode} after {len(prompt)} tokens: {result.num_drafted} draft tokens from {num_steps} steps of "
                f"{stats.millis(engine.steps_s)} ms; {1e6 * outside_s / num_steps:.0f} µs per step outside the model"
            )
            name = f"translation's percentage of the draft's time, {mode}, at {num_tokens} tokens"
            met &= stats.at_most(name, 100 * outside_s / result.propose_s, BAR_PERCENT)
    return met


def _chat_prompt(codec: TextCodec, num_tokens: int) -> list[int]:
    """Return the shortest prompt with at least ``num_tokens`` tokens."""

    def encode(num_words: int) -> list[int]:
        prompt = Prompt("article", background(num_words), thinking=False)
        return codec.encode(codec.render_chat(prompt.messages, kwargs=prompt.template_kwargs), special=False)

    return encode(bisect_left(range(num_tokens), num_tokens, key=lambda num_words: len(encode(num_words))))
