"""Runs the two phases of a capture."""

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path

from paceline.cache.targets import CacheSpec, TargetCacheWriter, seal
from paceline.common.files.completions import CapturedCompletion, CompletionLog, load
from paceline.common.runtime.programs.command import Progress
from paceline.common.types.errors import InvalidRequest
from paceline.drafters.hidden.config import default_layer_ids
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.interface import Engine, EngineInfo
from paceline.text.codec import TextCodec
from paceline.training.capture.batching import Batcher
from paceline.training.capture.conversations import Conversations, read_conversations
from paceline.training.capture.dialogue import Dialogue, TurnRequest
from paceline.training.capture.hidden_states import HiddenStateExtractor, build_sequences
from paceline.training.capture.options import CaptureOptions
from paceline.training.progress import CaptureProgress

_DEFAULT_NUM_LAYERS = 5  # as in DeepSpec


def run(options: CaptureOptions, log: Progress) -> None:
    spec = EngineSpec(
        model=options.model,
        dtype=options.dtype,
        weights=options.weights,
        device=options.device,
        threads=options.threads,
        kv_tokens=options.kv_tokens,
    )
    paths = () if options.from_completions else options.prompts
    # The prompts come first, so that an invalid file is reported without waiting for the model.
    with read_conversations(
        paths, options.prompt_format, part=options.part, num_parts=options.num_parts, log=log
    ) as conversations:
        loaded = load_engine(spec, log)
        if not options.from_completions:
            _generate_completions(options, conversations, loaded.engine, TextCodec(loaded.tokenizer_files), log)
    if options.cache is not None:
        _capture_hidden_states(options, options.cache, loaded.engine, log)


def _generate_completions(
    options: CaptureOptions, conversations: Conversations, engine: Engine, codec: TextCodec, log: Progress
) -> None:
    """Complete every turn of this part's prompts that is not in its completions file yet."""
    info = engine.info
    recipe = options.recipe
    max_length = min(recipe.max_length, info.context_length)
    settings = {"model": info.model_id, "fingerprint": info.fingerprint, "numerics_class": info.numerics_class}
    num_too_long = 0

    def turns_done_by(completion: CapturedCompletion) -> int:
        """A final completion also accounts for any later turns that exceed the length limit."""
        return conversations.num_turns(completion.conversation) - completion.turn if completion.last else 1

    def first_requests(existing: Mapping[tuple[str, int, int], CapturedCompletion]) -> Iterator[TurnRequest]:
        nonlocal num_too_long
        for conversation in conversations:
            for choice in recipe.choices(conversation):
                dialogue = Dialogue(conversation, choice, recipe, codec, max_length, info.eos_token_ids)
                while stored := existing.get((conversation.digest, choice, dialogue.turn)):
                    dialogue.add_reply(stored.prompt, stored.tokens)
                if request := dialogue.next_request():
                    yield request
                elif dialogue.turn == 0:
                    num_too_long += 1

    with CompletionLog(options.completions_path(options.part), settings | asdict(recipe)) as file:
        existing = {stored.key: stored for stored in file.existing if conversations.num_turns(stored.conversation)}
        batcher = Batcher(engine, concurrency=options.concurrency, step_tokens=options.step_tokens)
        total = sum(len(conversation.turns) * len(recipe.choices(conversation)) for conversation in conversations)
        with CaptureProgress("completions", total, completed=sum(map(turns_done_by, existing.values()))) as progress:
            for completion in run_dialogues(first_requests(existing), batcher):
                file.append(completion)
                progress.advance(turns_done_by(completion), len(completion.tokens))
    if num_too_long:
        log(f"skipped {num_too_long} prompts that exceed --max-length or the model's context length")


def run_dialogues(first_requests: Iterator[TurnRequest], batcher: Batcher) -> Iterator[CapturedCompletion]:
    """Yield completions as they finish."""
    while True:
        while batcher.has_capacity and (request := next(first_requests, None)):
            batcher.waiting.append(request)
        if not batcher.busy:
            return
        yield from batcher.step()


def _capture_hidden_states(options: CaptureOptions, cache: Path, engine: Engine, log: Progress) -> None:
    """Write a sample for every finished conversation in this part's completions file that is not in the cache yet."""
    info = engine.info
    path = options.completions_path(options.part)
    stored = load(path)
    _check_same_target(path, stored.settings, info, log)
    layers = options.layers or default_layer_ids(info.layers, _DEFAULT_NUM_LAYERS)
    spec = CacheSpec(  # must be identical for all parts
        target_layer_ids=layers,
        hidden_size=info.hidden_size,
        target_model_name_or_path=options.model,
        source_jsonl_paths=tuple(options.completions_path(part).name for part in range(options.num_parts)),
        chat_template=info.model_id,
        max_length=int(stored.settings["max_length"]),
        min_loss_tokens=options.min_loss_tokens,
        extra={"paceline_answers": dict(stored.settings), "paceline_states": {"numerics_class": info.numerics_class}},
    )
    extractor = HiddenStateExtractor(engine, layers, step_tokens=options.step_tokens, max_length=spec.max_length)
    sequences = [
        sequence
        for sequence in build_sequences(stored.completions, part=options.part)
        if sequence.loss_mask(spec.max_length).sum() >= spec.min_loss_tokens
    ]
    num_loss_tokens = 0
    with TargetCacheWriter(
        cache, spec, writer=options.part, roots=options.roots, shard_bytes=options.shard_bytes
    ) as writer:
        missing = [sequence for sequence in sequences if sequence.key not in writer]
        with CaptureProgress("hidden states", len(sequences), completed=len(sequences) - len(missing)) as progress:
            for sample in extractor.extract(missing):
                writer.write(sample)
                num_loss_tokens += int(sample.loss_mask.sum())
                progress.advance(1, len(sample.input_ids))
    sealed = seal(cache)
    log(
        f"{cache}: {sealed.samples} samples with {sealed.tokens:,} tokens in {sealed.shards} shards; "
        f"this run added {len(missing)} samples with {num_loss_tokens:,} completion tokens"
    )


def _check_same_target(path: Path, settings: Mapping[str, object], info: EngineInfo, log: Progress) -> None:
    """Raise InvalidRequest if another model generated the completions, and warn if only the numerics class differs."""
    if settings.get("fingerprint") != info.fingerprint:
        hint = f"{path} holds the completions of {settings.get('model')}"
        raise InvalidRequest("fingerprint", expected=str(settings.get("fingerprint")), got=info.fingerprint, hint=hint)
    if (numerics_class := settings.get("numerics_class")) != info.numerics_class:
        log(f"the completions come from numerics class {numerics_class}, so hidden states will differ by rounding")
