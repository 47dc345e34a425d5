"""Builds the configured drafters and the worker's Describe response."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from paceline.common.config.draft import DraftConfig
from paceline.common.runtime.programs.command import Progress
from paceline.common.runtime.programs.process import WARNING
from paceline.common.runtime.rpc.server import MAX_MESSAGE_BYTES
from paceline.common.runtime.worker.service import Runner
from paceline.common.types import wire
from paceline.common.types.errors import Described, InvalidRequest
from paceline.common.types.messages import PROTOCOL_VERSION, SAMPLER_VERSION
from paceline.common.types.workers import FALLBACK, CacheTier, ComputeResources, unversioned, versioned
from paceline.draft.lanes import serves_standing_requests
from paceline.drafters.choice import NAME as AUTO
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.hidden.mtp import config as mtp
from paceline.drafters.interface import Drafter, FeatureDrafter, LookupDrafter, SharedDrafter
from paceline.drafters.lookups.drafter import ContinuationDrafter, NgramDrafter
from paceline.drafters.lookups.history import CompletionHistory
from paceline.drafters.lookups.prediction import PredictionDrafter
from paceline.drafters.selection import (
    auto_model,
    default_draft_weights,
    default_drafter,
    draft_window_tokens,
    drafter_names,
)
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.loader import resolver
from paceline.engine.loader.names import is_fake, parse
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.text import codec as text
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as pb

if TYPE_CHECKING:
    import torch

    from paceline.drafters.hidden.loading import LoadedDrafter
    from paceline.engine.grammar import Grammars
    from paceline.engine.interface import PagedEngine


@dataclass(frozen=True, slots=True)
class DraftModel:
    engine: PagedEngine
    offer: Callable[[PagedEngine], OfferedDrafter]  # another engine, with this one's translator and grammars


@dataclass(frozen=True, slots=True)
class OfferedDrafter:
    drafter: Drafter
    model: common.ModelDescription
    kv_tokens: int = 0
    background_task: Runner | None = None  # a task that the drafter needs on the event loop
    redis_state: Callable[[], CacheTier] | None = None
    resources: ComputeResources | None = None  # this and the next: of a draft model
    used_kv_tokens: Callable[[], int] = lambda: 0
    grammars: Grammars | None = None  # if its drafts follow grammars
    draft_model: DraftModel | None = None

    @property
    def has_engine(self) -> bool:
        """Whether it owns an engine, and so must run in the thread that created it."""
        return self.kv_tokens > 0


def assemble(config: DraftConfig, progress: Progress) -> list[OfferedDrafter]:
    """Create the configured drafters. The engine is loaded only if one of them needs it.

    Raises:
        InvalidRequest: a drafter or model is unknown, or settings conflict.
        Unsupported, Unavailable: see ``load_draft_engine``.
    """
    names = drafter_names(config)
    if not set(names) - {AUTO}:
        raise InvalidRequest("drafters", expected=f"one or more of {', '.join(_FACTORIES)}", got=list(names))
    for name in names:
        if name not in _NAMES:
            raise InvalidRequest("drafters", expected=f"names among {', '.join(_NAMES)}", got=name)
    if len(set(names)) != len(names):
        raise InvalidRequest("drafters", expected="no duplicate names", got=list(names))
    for field, name in (("default_drafter", config.default_drafter), ("auto_model", config.auto_model)):
        if name and name not in names:
            raise InvalidRequest(field, expected=f"one of the drafters offered ({', '.join(names)})", got=name)
    offered = [_FACTORIES[name](config, progress) for name in names if name != AUTO]
    return _with_auto(config, offered) if AUTO in names else offered


def as_version(config: DraftConfig, offered: list[OfferedDrafter], entry: OfferedDrafter) -> OfferedDrafter:
    """Give a learned version its names, and an ``auto`` of its own."""
    auto = create_auto_drafter(entry.drafter, *_lookups(config, offered))
    auto.name = versioned(AUTO, auto.model_id)
    auto.extra_names = {versioned(entry.drafter.name, auto.model_id): auto.model_id}
    return replace(entry, drafter=auto)


def describe_version(config: DraftConfig, version: OfferedDrafter) -> list[pb.DrafterDescription]:
    return [_describe_drafter(config, unversioned(name), version) for name in _served_names(version.drafter)]


def describe(config: DraftConfig, offered: list[OfferedDrafter], incarnation: str) -> pb.DraftDescription:
    by_name = {name: entry for entry in offered for name in _served_names(entry.drafter)}
    return pb.DraftDescription(
        protocol_version=PROTOCOL_VERSION,
        sampler_version=SAMPLER_VERSION,
        incarnation=incarnation,
        limits=common.WorkerLimits(
            max_sessions=config.max_sessions,
            max_queue=config.max_queue,
            max_draft_tokens=config.max_draft_tokens,
            kv_tokens=sum(entry.kv_tokens for entry in offered),
            max_message_bytes=MAX_MESSAGE_BYTES,
        ),
        drafters=[_describe_drafter(config, name, entry) for name, entry in by_name.items() if name != FALLBACK],
        preferred_drafter=default_drafter(config),
        takes_cache_salt=True,
        takes_columns=True,
        fallback_drafter=FALLBACK if FALLBACK in by_name else "",
        resources=next((wire.to_resources(entry.resources) for entry in offered if entry.resources), None),
    )


def background_tasks_of(offered: list[OfferedDrafter]) -> list[Runner]:
    return [entry.background_task for entry in offered if entry.background_task is not None]


def compilers_of(offered: list[OfferedDrafter]) -> dict[str, Grammars]:
    return {name: entry.grammars for entry in offered if entry.grammars for name in _served_names(entry.drafter)}


def redis_state_of(offered: list[OfferedDrafter]) -> Callable[[], CacheTier] | None:
    return next((entry.redis_state for entry in offered if entry.redis_state is not None), None)


def _describe_drafter(config: DraftConfig, name: str, offered: OfferedDrafter) -> pb.DrafterDescription:
    drafter = offered.drafter
    description = pb.DrafterDescription(name=name, model=offered.model, needs_features=drafter.needs_features)
    description.grows_trees = serves_standing_requests(drafter, config.max_ahead_outcomes)
    if isinstance(drafter, FeatureDrafter):
        description.projector = drafter.projector
        description.feature_width = drafter.feature_width
    return description


def _served_names(drafter: Drafter) -> Iterator[str]:
    yield drafter.name
    if isinstance(drafter, SharedDrafter):
        yield from drafter.extra_names


def _lookups(config: DraftConfig, offered: list[OfferedDrafter]) -> list[LookupDrafter]:
    """Create the lookups of an ``auto``. Each drafter runs in its own thread, so only the history is shared."""
    histories = [entry.drafter.history for entry in offered if isinstance(entry.drafter, ContinuationDrafter)]
    return [NgramDrafter(config.ngram_min, config.ngram_max, history=next(iter(histories), None)), PredictionDrafter()]


def _with_auto(config: DraftConfig, offered: list[OfferedDrafter]) -> list[OfferedDrafter]:
    """Add ``auto``, which combines the lookups with at most one model."""
    lookups_only = create_auto_drafter(None, *_lookups(config, offered))
    models = [entry for entry in offered if not isinstance(entry.drafter, NgramDrafter)]
    if models:
        best = next(entry for entry in models if entry.drafter.name == auto_model(config))
        auto = replace(best, drafter=create_auto_drafter(best.drafter, *_lookups(config, offered)))
        offered = [auto if entry is best else entry for entry in offered]
        lookups_only.name = FALLBACK
    return [*offered, OfferedDrafter(lookups_only, common.ModelDescription(model_id=lookups_only.model_id))]


def _build_ngram(config: DraftConfig, progress: Progress) -> OfferedDrafter:
    drafter = NgramDrafter(config.ngram_min, config.ngram_max)
    progress(f"drafter ngram: suffixes of {config.ngram_min} to {config.ngram_max} tokens")
    # No tokenizer fingerprint: it only copies token ids, so it works with any vocabulary.
    return OfferedDrafter(drafter, common.ModelDescription(model_id=drafter.model_id))


def _build_continuation(config: DraftConfig, progress: Progress) -> OfferedDrafter:
    settings = config.continuation
    remote = None
    if settings.redis:
        from paceline.draft.sharing import RedisHistory  # noqa: PLC0415  # slow to import

        remote = RedisHistory(settings.redis, budget_s=settings.redis_budget_ms / 1e3, ttl_s=settings.ttl_s)
    drafter = ContinuationDrafter(
        CompletionHistory(
            tokens_per_tenant=settings.tokens,
            max_tenants=settings.tenants,
            ttl_s=settings.ttl_s,
            excluded_tenants=settings.excluded_tenants,
            remote=remote,
        )
    )
    progress(f"drafter continuation: history of {settings.tokens} tokens per tenant, up to {settings.tenants} tenants")
    model = common.ModelDescription(model_id=drafter.model_id)
    return OfferedDrafter(drafter, model, background_task=remote, redis_state=remote.state if remote else None)


def _build_model(config: DraftConfig, progress: Progress) -> OfferedDrafter:
    if config.engine is None:
        raise InvalidRequest("engine", expected="a model for the drafter `model`", got=None)
    # Importing torch takes seconds, and lookup-only workers do not need it.
    from paceline.draft.engines import load_draft_engine  # noqa: PLC0415
    from paceline.drafters.model import ModelDrafter  # noqa: PLC0415
    from paceline.drafters.translation.drafter import TranslatingDrafter  # noqa: PLC0415
    from paceline.drafters.translation.translator import Translator  # noqa: PLC0415
    from paceline.engine.grammar import make_grammars  # noqa: PLC0415

    target_files = _target_tokenizer(config.target, progress) if config.target else None
    engine, files = load_draft_engine(config, progress)
    info = engine.info
    progress(f"drafter model: {info.model_id}, {info.kv_tokens} KV tokens")
    vocab_size, eos = info.vocab_size, info.eos_token_ids
    if target_files is not None and text.vocabularies_differ(files, target_files):
        translator = Translator(files, target_files)
        # Routers pair drafters by the vocabulary of their proposals.
        files, vocab_size, eos = target_files, len(translator.target.pieces), translator.target.eos
        create: Callable[..., Drafter] = partial(TranslatingDrafter, translator=translator)
        progress(f"drafter model: translating drafts to the tokenizer of {config.target}")
    else:
        create = ModelDrafter
    grammars = make_grammars(files, eos=eos, vocab_size=vocab_size).prepare()
    tokenizer_fingerprint = text.fingerprint(files)
    vocabulary = wire.to_vocabulary(text.vocabulary_digest(files))

    def offer(engine: PagedEngine) -> OfferedDrafter:
        info = engine.info
        model = common.ModelDescription(
            model_id=info.model_id,
            fingerprint=info.fingerprint,
            numerics_class=info.numerics_class,
            numerics=info.numerics,
            vocab_size=vocab_size,
            context_length=info.context_length,
            tokenizer_fingerprint=tokenizer_fingerprint,
            vocabulary=vocabulary,
            eos_token_ids=eos,
        )
        return OfferedDrafter(
            create(engine, grammars=grammars, window_tokens=draft_window_tokens(config)),
            model,
            info.kv_tokens,
            resources=info.resources,
            used_kv_tokens=lambda: engine.num_used_kv_tokens,
            grammars=grammars,
        )

    return replace(offer(engine), draft_model=DraftModel(engine, offer))


def _target_tokenizer(target: str, progress: Progress) -> dict[str, bytes]:
    if is_fake(target):
        return fake_tokenizer_files()
    try:
        return tokenizer_files(resolver.tokenizer_folder(target, progress))
    except InvalidRequest as error:
        raise error.renamed("target") from error


def build_hidden(name: str, config: DraftConfig, progress: Progress) -> OfferedDrafter:
    settings = config.hidden
    if not settings.checkpoint:
        raise InvalidRequest("hidden.checkpoint", expected=f"a folder for the drafter `{name}`", got=None)
    from paceline.drafters.hidden.checkpoint import WEIGHTS, read_config  # noqa: PLC0415  # slow to import
    from paceline.drafters.hidden.loading import load_drafter  # noqa: PLC0415
    from paceline.engine.backends.registry import select_backend  # noqa: PLC0415
    from paceline.engine.graphs import CudaCapture  # noqa: PLC0415

    folder = Path(os.path.expanduser(settings.checkpoint))
    checkpoint = read_config(folder)
    if checkpoint.drafter != name:
        got = Described(f"{checkpoint.drafter} in {folder}")
        raise InvalidRequest("hidden.checkpoint", expected=f"a {name} drafter", got=got)
    target = settings.target or checkpoint.target_model
    if not target:
        raise InvalidRequest("hidden.target", expected="the model the drafter was trained for", got=None)
    dtype, device = _dtype_and_device(config)
    target_model = resolver.resolve(target, progress)
    _set_hidden_threads(config, target_model)
    choice = select_backend(dtype, device)
    if choice.warning:
        progress(f"{WARNING}{choice.warning}")
    int8 = config.auto_weights and settings.dtype != "float32"
    loaded = load_drafter(
        folder,
        target_model,
        choice,
        tokens=settings.context_tokens,
        dtype=dtype,
        int8=int8,
        capture=CudaCapture(device) if device.type == "cuda" and settings.cuda_graphs else None,
    )
    progress(f"drafter {name}: {folder} for {target}, up to {checkpoint.draft_tokens} tokens, backend {loaded.backend}")
    with (folder / WEIGHTS).open("rb") as weights:
        fingerprint = hashlib.file_digest(weights, "sha256").hexdigest()
    return _offer_hidden(loaded, config, fingerprint, checkpoint.vocab_size, checkpoint.max_position_embeddings)


def _build_mtp(config: DraftConfig, progress: Progress) -> OfferedDrafter:
    settings = config.hidden
    if not settings.checkpoint:
        raise InvalidRequest("hidden.checkpoint", expected=f"the target's folder for the drafter `{mtp.MTP}`", got=None)
    from paceline.drafters.hidden.mtp_loading import load_head  # noqa: PLC0415  # slow to import
    from paceline.engine.prepare import TorchOptions  # noqa: PLC0415

    folder = Path(os.path.expanduser(settings.checkpoint))
    head, model = mtp.read_config(folder), resolver.LocalModel(folder, folder.resolve().name)
    dtype, device = _dtype_and_device(config)
    _set_hidden_threads(config, model)
    may_quantise = config.auto_weights and not model.is_block_quantised
    weights = default_draft_weights(device.type, settings.dtype) if may_quantise else ""
    options = TorchOptions(settings.context_tokens, device=settings.device, weights=weights)
    model_id = f"{parse(settings.target).model_id if settings.target else model.model_id}-{mtp.MTP}"
    loaded = load_head(folder, model_id, dtype, options)
    progress(f"drafter {mtp.MTP}: the head in {folder}, up to {head.draft_tokens} tokens, backend {loaded.backend}")
    return _offer_hidden(loaded, config, loaded.drafter.projector, head.vocab_size, head.max_position_embeddings)


def _set_hidden_threads(config: DraftConfig, target: resolver.LocalModel) -> None:
    """A hidden-state drafter has its target's width and LM head. A draft model beside it sets the count instead."""
    from paceline.engine.threads import set_threads  # noqa: PLC0415  # slow to import

    if "model" not in drafter_names(config):
        set_threads(config.hidden.threads, target)


def _dtype_and_device(config: DraftConfig) -> tuple[torch.dtype, torch.device]:
    """Return those of a hidden-state drafter."""
    import torch  # noqa: PLC0415  # slow to import

    from paceline.engine.devices import require_device  # noqa: PLC0415

    settings = config.hidden
    require_device(settings.device, "hidden.device")
    return torch.float32 if settings.dtype == "float32" else torch.bfloat16, torch.device(settings.device)


def _offer_hidden(
    loaded: LoadedDrafter, config: DraftConfig, fingerprint: str, vocab_size: int, context_length: int
) -> OfferedDrafter:
    model = common.ModelDescription(
        model_id=loaded.drafter.model_id,
        fingerprint=fingerprint,
        vocab_size=vocab_size,
        context_length=context_length,
        tokenizer_fingerprint=text.fingerprint(loaded.tokenizer_files),
        vocabulary=wire.to_vocabulary(text.vocabulary_digest(loaded.tokenizer_files)),
    )
    return OfferedDrafter(loaded.drafter, model, config.hidden.context_tokens, grammars=loaded.grammars.prepare())


_FACTORIES: dict[str, Callable[[DraftConfig, Progress], OfferedDrafter]] = {
    "ngram": _build_ngram,
    "continuation": _build_continuation,
    "model": _build_model,
    "dspark": partial(build_hidden, "dspark"),
    "dflash": partial(build_hidden, "dflash"),
    "eagle3": partial(build_hidden, "eagle3"),
    mtp.MTP: _build_mtp,
}
_NAMES = (*_FACTORIES, AUTO)
