"""General text to train on beside the traffic, which by itself would make a drafter forget what it knew."""

from collections.abc import Iterator
from contextlib import suppress

from paceline.common.types.errors import InvalidRequest
from paceline.engine.assembly import LoadedEngine
from paceline.text.codec import TextCodec
from paceline.training.capture.batching import Batcher
from paceline.training.capture.conversations import Conversation
from paceline.training.capture.dialogue import Dialogue
from paceline.training.capture.hidden_states import SampleTokens, build_sequences
from paceline.training.capture.job import run_dialogues
from paceline.training.capture.recipe import CaptureRecipe
from paceline.training.prompts import DOMAINS, prompts

_CONCURRENCY, _TYPICAL_LENGTH = 32, 256
KV_TOKENS = _CONCURRENCY * _TYPICAL_LENGTH
_MAX_LENGTH = 1024  # some chat templates add hundreds of tokens
_MAX_PER_DOMAIN = 200


def general_sequences(loaded: LoadedEngine, max_tokens: int, seed: int) -> Iterator[SampleTokens]:
    """Yield the target's completions of bundled prompts, at most ``max_tokens`` in all."""
    count = min(_MAX_PER_DOMAIN, max_tokens // _TYPICAL_LENGTH // len(DOMAINS))
    codec = TextCodec(loaded.tokenizer_files)
    recipe, eos = CaptureRecipe(temperature=0, max_tokens=_TYPICAL_LENGTH // 2), loaded.engine.info.eos_token_ids
    texts = dict.fromkeys(prompt["turns"][0] for domain in DOMAINS for prompt in prompts(domain, count, seed))
    limit = min(_MAX_LENGTH, loaded.engine.info.context_length)
    requests = []
    with suppress(InvalidRequest):  # a base model has no chat template
        requests = [Dialogue(Conversation((text,)), 0, recipe, codec, limit, eos).next_request() for text in texts]
    batcher = Batcher(loaded.engine, concurrency=_CONCURRENCY, step_tokens=256)
    for sequence in build_sequences(list(run_dialogues(filter(None, requests), batcher))):
        max_tokens -= len(sequence.tokens)
        if max_tokens >= 0:
            yield sequence
