"""Records what a draft model predicts at every position of a target's greedy output."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple

from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.interface import Engine, Slice, StepPlan
from paceline.engine.loader import resolver
from paceline.text.codec import TextCodec
from paceline.types.params import SamplingParams

from bench.speculation.pair.pairs import log_progress
from bench.speculation.pair.workload import Prompt

MAX_TOKENS = 128
NUM_RANKS = 20
_GREEDY = SamplingParams(temperature=0)
_FILE = "recording.json"


class Position(NamedTuple):
    rank: int  # of the target's token in the draft model's prediction, from 0; NUM_RANKS if it is lower
    probabilities: Sequence[float]  # of the draft model's likeliest tokens, descending


Recording = Sequence[Sequence[Position]]  # by prompt and output position


def load_recording(path: Path) -> Recording:
    return [[Position(*position) for position in output] for output in json.loads(path.read_text())]


def recording_file(model: str, draft_model: str, prompts: Sequence[Prompt]) -> Path:
    """Return the file of a recording, which is made on first use in a process that then frees the models."""
    key = repr((model, draft_model, MAX_TOKENS, NUM_RANKS, [prompt.text for prompt in prompts]))
    folder = resolver.cache_root() / "models" / f"recording-{hashlib.sha256(key.encode()).hexdigest()[:16]}"

    def build(staging: Path) -> Path:
        log_progress("recording the pair")
        (staging / "recording").mkdir()
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            recording = pool.submit(partial(_record, model, draft_model, prompts)).result()
        (staging / "recording" / _FILE).write_text(json.dumps(recording))
        return staging / "recording"

    return resolver.ensure_built(folder, build, log_progress) / _FILE


def _record(model: str, draft_model: str, prompts: Sequence[Prompt]) -> Recording:
    target = load_engine(EngineSpec(model=model))
    codec = TextCodec(target.tokenizer_files)
    inputs = [tuple(codec.encode(codec.render_chat(prompt.messages), special=False)) for prompt in prompts]
    outputs = _generate(target.engine, inputs)
    draft = load_engine(EngineSpec(model=draft_model, preferred_weights="int8")).engine
    return [_predict(draft, prompt, output) for prompt, output in zip(inputs, outputs, strict=True)]


def _generate(engine: Engine, prompts: Sequence[tuple[int, ...]]) -> list[list[int]]:
    """Decode all prompts in one batch, up to their end tokens."""
    outputs: list[list[int]] = [[] for _ in prompts]
    running = {}
    for index, prompt in enumerate(prompts):
        if not engine.reserve(str(index), len(prompt) + MAX_TOKENS):
            raise RuntimeError("the prompts do not fit in the target's KV cache")
        running[index] = Slice(str(index), 0, prompt, 1, _GREEDY, len(prompt))
    while running:
        samples = engine.step(StepPlan(0, tuple(running.values()))).samples
        for (index, piece), (token,) in zip(list(running.items()), samples, strict=True):
            outputs[index].append(token)
            running[index] = Slice(piece.session_id, piece.end, (token,), 1, _GREEDY, piece.prompt_len)
            if token in engine.info.eos_token_ids or len(outputs[index]) == MAX_TOKENS:
                del running[index]
    return outputs


def _predict(engine: Engine, prompt: tuple[int, ...], output: Sequence[int]) -> list[Position]:
    tokens = (*prompt, *output[:-1])
    engine.reserve("recording", len(tokens))
    piece = Slice("recording", 0, tokens, len(output), _GREEDY, len(prompt), alternatives=NUM_RANKS)
    (predictions,) = engine.step(StepPlan(0, (piece,))).distributions
    engine.free("recording")
    return [
        Position((*predicted.ids, token).index(token), [round(value, 5) for value in predicted.probabilities])
        for predicted, token in zip(predictions, output, strict=True)
    ]
