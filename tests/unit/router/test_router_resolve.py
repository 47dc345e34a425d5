"""Request defaults: the model's sampling options, and the remaining context as max_tokens."""

import json
import random
from pathlib import Path
from typing import Any

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import Request, SamplingRequest
from paceline.common.types.workers import VerifierInfo
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.router.resolve import resolve
from paceline.router.rounds.workers.table import Workers
from paceline.router.sampling_defaults import with_model_defaults
from paceline.text.codec import TextCodec
from paceline.text.encoding import EncodedTexts

MODEL = VerifierInfo("here", "m", "f", "c", 258, 1000, "t")
GENERATION_CONFIG = {"temperature": 0.6, "top_k": 20, "top_p": 0.95, "do_sample": True, "transformers_version": "5"}


def codec(folder: Path, config: dict[str, Any]) -> TextCodec:
    """Load a codec from a model folder, as a verifier does."""
    for name, content in (fake_tokenizer_files() | {"generation_config.json": json.dumps(config).encode()}).items():
        (folder / name).write_bytes(content)
    return TextCodec(tokenizer_files(folder))


def resolved(codec: TextCodec, requested: SamplingRequest, **config: Any) -> SamplingParams:
    workers = Workers(draft_deadline_s=1, breaker_max_s=1)
    request, config_ = Request(tokens=(1, 2), sampling=requested), RouterConfig(**config)
    request = with_model_defaults(request, MODEL, codec, config_)
    spec, _ = resolve(request, EncodedTexts(), MODEL, codec, config=config_, workers=workers, rng=random.Random(1))
    return spec.sampling


def test_generation_config_fills_unset_options(tmp_path: Path) -> None:
    known = codec(tmp_path, GENERATION_CONFIG | {"eos_token_id": 2})
    sampling = resolved(known, SamplingRequest(top_p=1.0))
    assert (sampling.temperature, sampling.top_k, sampling.top_p) == (0.6, 20, 1.0)
    neutral = resolved(known, SamplingRequest(), generation_config=False)
    assert (neutral.temperature, neutral.top_k, neutral.top_p) == (1.0, 0, 1.0)


def test_an_invalid_generation_config_is_refused(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"generation_config.json: top_p: expected a number above 0, up to 1"):
        codec(tmp_path, {"top_p": 3})
    assert codec(tmp_path, {"top_k": -1, "min_p": None}).sampling == {"top_k": 0}


def test_max_tokens_defaults_to_the_remaining_context(tmp_path: Path) -> None:
    known = codec(tmp_path, {})
    assert resolved(known, SamplingRequest()).max_tokens == 998
    assert resolved(known, SamplingRequest(max_tokens=10**6)).max_tokens == 998
    assert resolved(known, SamplingRequest(), max_tokens_limit=50).max_tokens == 50
    assert resolved(known, SamplingRequest(max_tokens=51), max_tokens_limit=50).max_tokens == 50
