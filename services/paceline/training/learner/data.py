"""Turns a cycle's recorded responses into target caches, within the disk limit.

Hidden states are recomputed from tokens. That works for every verifier engine, and does not cost serving its prefix
cache, as live capture would.
"""

from collections.abc import Iterator
from pathlib import Path

from paceline.cache.targets import CacheSpec, TargetCache, TargetCacheWriter, seal
from paceline.common.config.learner import LearnerConfig
from paceline.common.types.errors import InvalidRequest
from paceline.drafters.hidden.config import HiddenConfig
from paceline.drafters.versions.state import LearningState
from paceline.drafters.versions.traffic import MAX_OUTPUT_TOKENS, MAX_PROMPT_TOKENS
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel
from paceline.training.capture.hidden_states import HiddenStateExtractor, SampleTokens
from paceline.training.learner import rehearsal, responses
from paceline.training.learner.disk import DiskBudget
from paceline.training.learner.memory import require_memory
from paceline.training.learner.run import Run, caches_by_age

GENERAL = "general"
MAX_DRAFT_VOCAB = 16_384
_GENERAL_SHARE = 0.5  # tokens of general text, prompts included, per new output token
_MAX_LENGTH = MAX_PROMPT_TOKENS + MAX_OUTPUT_TOKENS
_TARGETS_BYTES = 256  # per token: the trainer's table of target distributions, and the indexes


def capture(run: Run, config: LearnerConfig, state: LearningState, drafter: HiddenConfig, target: LocalModel) -> None:
    """Write the caches of the run's newest traffic. Raises InvalidRequest, Unavailable or TooFewResponses."""
    spec = CacheSpec(drafter.target_layer_ids, drafter.hidden_size, state.model_id)
    token_bytes = spec.shape.token_bytes + _TARGETS_BYTES
    budget = DiskBudget(run, config, state, version_bytes=_checkpoint_bytes(drafter), token_bytes=token_bytes)
    selected = responses.select(run.path, state, vocab_size=drafter.vocab_size, max_tokens=budget.cycle_tokens)
    summary = responses.summarise(selected)
    splits = {split: list(_sequences(chosen)) for split, chosen in selected.items()}
    require_memory(config, footprint(target, config.engine.dtype, config.engine.weights).weights, "load the target")
    settings = config.engine.model_dump()
    settings["kv_tokens"] = rehearsal.KV_TOKENS
    loaded = load_engine(EngineSpec(**settings))
    num_tokens, num_trained = summary.num_tokens, summary.num_trained_tokens
    if config.checkpoint:
        run.report("generating general text")
        splits[GENERAL] = list(rehearsal.general_sequences(loaded, int(_GENERAL_SHARE * num_trained), state.cycle))
        num_tokens += sum(len(sequence.tokens) for sequence in splits[GENERAL])
    budget.make_room(num_tokens)
    engine = loaded.engine
    max_length = min(_MAX_LENGTH, engine.info.context_length)
    extractor = HiddenStateExtractor(engine, spec.target_layer_ids, step_tokens=256, max_length=max_length)
    run.cache.mkdir()
    done = 0
    for split in (name for name, sequences in splits.items() if sequences):
        with TargetCacheWriter(run.cache / split, spec) as writer:
            for sample in extractor.extract(splits[split]):
                writer.write(sample)
                done += len(sample.input_ids)
                run.report(f"computing hidden states: {done / num_tokens:.0%} of {num_tokens:,} tokens")
        seal(run.cache / split)
    summary.model_copy(update={"num_tokens": num_tokens}).write(run.cache)


def readable_caches(run: Run, split: str) -> Iterator[Path]:
    """Yield the newest first."""
    for path, _ in caches_by_age(run.folder):
        try:
            TargetCache.open(path / split)
        except InvalidRequest:  # damaged, or that cycle had no such samples
            continue
        yield path / split


def _sequences(chosen: list[responses.Response]) -> Iterator[SampleTokens]:
    for number, response in enumerate(chosen):
        output = range(len(response.completion.prompt), len(response.tokens))
        yield SampleTokens(number, response.tokens, [output])


def _checkpoint_bytes(drafter: HiddenConfig) -> int:
    heads = drafter.num_attention_heads + drafter.num_key_value_heads
    layer = drafter.hidden_size * (3 * drafter.intermediate_size + 2 * heads * drafter.head_dim)
    markov = drafter.markov_rank * (drafter.vocab_size + max(MAX_DRAFT_VOCAB, drafter.draft_vocab_size))
    return 2 * (drafter.num_hidden_layers * layer + markov) + 4 * len(drafter.target_layer_ids) * drafter.hidden_size**2
