"""Records what a draft model predicts at every position of a target's output."""

import hashlib
import json
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

from paceline.common.types.params import SamplingParams
from paceline.drafters.interface import DraftRequest
from paceline.drafters.translation.drafter import TranslatingDrafter
from paceline.drafters.translation.translator import Translator
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.interface import RUNNERS_UP, Engine
from paceline.engine.loader import cache_folder
from paceline.evaluation.advisor.measurement.generation import generate
from paceline.evaluation.advisor.measurement.scoring import open_session, score_draft_model, score_translated_model
from paceline.evaluation.advisor.recording import Exchange, Prediction
from paceline.text.codec import TextCodec, vocabularies_differ

from bench.speculation.pair.pairs import log_progress
from bench.speculation.pair.workload import Prompt

MAX_TOKENS = 128
NUM_RANKS = 20
_GREEDY = SamplingParams(temperature=0, max_tokens=MAX_TOKENS)
_MIN_RUNNER_UP = 0.05  # probability; less likely ones get no branch
_BAN = -100.0
_FILE = "recording.json"


class Position(NamedTuple):
    rank: int  # of the target's token in the draft model's prediction, from 0; NUM_RANKS if it is lower
    probabilities: Sequence[float]  # of the draft model's likeliest tokens, descending


Recording = Sequence[Sequence[Position]]  # by prompt and output position


def load_recording(path: Path) -> Recording:
    return [[Position(*position) for position in output] for output in json.loads(path.read_text())]


def long_answers(recording: Recording, count: int) -> Recording:
    """Join the recorded outputs. Each answer starts at another point, so that streams do not move in lockstep."""
    text = [position for output in recording for position in output]
    starts = (index * len(text) // count for index in range(count))
    return [text[start:] + text[:start] for start in starts]


def recording_file(model: str, draft_model: str, prompts: Sequence[Prompt], *, is_sampled: bool = False) -> Path:
    """Return the file of a recording, which is made on first use in a process that then frees the models.

    ``is_sampled`` uses the target's own sampling settings instead of greedy decoding.
    """
    key = repr((model, draft_model, MAX_TOKENS, NUM_RANKS, [prompt.text for prompt in prompts]))
    key += f" sampled {RUNNERS_UP}" if is_sampled else ""
    folder = cache_folder.cache_root() / "models" / f"recording-{hashlib.sha256(key.encode()).hexdigest()[:16]}"

    def build(staging: Path) -> Path:
        log_progress("recording the pair")
        (staging / "recording").mkdir()
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            recording = pool.submit(partial(_record, model, draft_model, prompts, is_sampled)).result()
        (staging / "recording" / _FILE).write_text(json.dumps(recording))
        return staging / "recording"

    return cache_folder.ensure_built(folder, build, log_progress) / _FILE


def _record(model: str, draft_model: str, prompts: Sequence[Prompt], is_sampled: bool) -> Recording:
    target = load_engine(EngineSpec(model=model))
    codec = TextCodec(target.tokenizer_files)
    inputs = [tuple(codec.encode(codec.render_chat(prompt.messages), special=False)) for prompt in prompts]
    settings: dict[str, Any] = {"temperature": 1.0, **codec.sampling} if is_sampled else {}
    exchanges = [Exchange("", prompt, replace(_GREEDY, seed=seed, **settings)) for seed, prompt in enumerate(inputs)]
    outputs = dict(finished for step in generate(target.engine, exchanges) for finished in step.finished)
    draft = load_engine(EngineSpec(model=draft_model, preferred_weights="int8"))
    predict = partial(score_draft_model, draft.engine, num_choices=NUM_RANKS)
    if vocabularies_differ(draft.tokenizer_files, target.tokenizer_files):
        translator = Translator(draft.tokenizer_files, target.tokenizer_files)
        predict = partial(_score_translated, draft.engine, translator)
    answered = [replace(exchange, output=outputs[index]) for index, exchange in enumerate(exchanges)]
    return [list(map(position_of, predict(exchange), exchange.output)) for exchange in answered]


def _score_translated(engine: Engine, translator: Translator, exchange: Exchange) -> list[Prediction]:
    """A translated draft names only its first choice. Each runner-up is its choice once the better ones are banned."""
    first_choices = score_translated_model(engine, translator, exchange)
    drafter = TranslatingDrafter(engine, translator)
    predictions = []
    for text_len, first in enumerate(first_choices, len(exchange.prompt)):
        ranked = dict(zip(first.tokens, first.confidences, strict=True))
        while 0 < len(ranked) <= RUNNERS_UP and (rest := 1 - sum(ranked.values())) > _MIN_RUNNER_UP:
            sampling = replace(exchange.sampling, logit_bias=tuple((token, _BAN) for token in sorted(ranked)))
            open_session(drafter, "runner-up", replace(exchange, sampling=sampling), text_len)
            (proposal,) = drafter.propose([DraftRequest("runner-up", text_len, 1)])
            drafter.close("runner-up")
            if not proposal.tokens or proposal.tokens[0] in ranked:
                break
            ranked[proposal.tokens[0]] = min(rest * proposal.confidence[0], *ranked.values())
        predictions.append(Prediction(tuple(ranked), tuple(ranked.values())))
    return predictions


def position_of(predicted: Prediction, token: int) -> Position:
    rank = predicted.tokens.index(token) if token in predicted.tokens else NUM_RANKS
    return Position(rank, predicted.confidences)
