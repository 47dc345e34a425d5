"""From a configuration to drafters and their description."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from paceline.drafters.choice import NAME as AUTO
from paceline.drafters.choice import chooser
from paceline.drafters.continuation import AnswerHistory, ContinuationDrafter
from paceline.drafters.interface import Drafter, FeatureDrafter, LookupDrafter, SharedDrafter
from paceline.drafters.ngram import NgramDrafter
from paceline.drafters.selection import auto_model, default_drafter, draft_weights, drafter_names
from paceline.nouns import wire
from paceline.nouns.errors import InvalidRequest
from paceline.nouns.messages import PROTOCOL_VERSION, SAMPLER_VERSION
from paceline.runtime.command import Progress
from paceline.runtime.config import DraftConfig
from paceline.runtime.process import WARNING
from paceline.runtime.server import MAX_MESSAGE_BYTES
from paceline.runtime.worker import Runner
from paceline.text import codec as text
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as pb

FALLBACK = "lookup"  # `auto` without its model; routers open it, requests cannot name it


@dataclass(frozen=True, slots=True)
class Offered:
    """A drafter that is ready, and what it tells about its model."""

    drafter: Drafter
    model: common.ModelDescription
    kv_tokens: int = 0
    beside: Runner | None = None  # works for it on the event loop

    @property
    def has_engine(self) -> bool:
        """Whether it must run in the thread that made it."""
        return self.kv_tokens > 0


def assemble(config: DraftConfig, progress: Progress) -> list[Offered]:
    """Make the configured drafters; the engine is loaded only if one of them needs it.

    Raises:
        InvalidRequest: an unknown drafter or model, or settings that contradict each other.
        Unsupported, Unavailable: see ``load_engine``.
    """
    names = drafter_names(config)
    if not set(names) - {AUTO}:
        raise InvalidRequest("drafters", expected=f"one or more of {', '.join(_MAKERS)}", got=list(names))
    for name in names:
        if name not in _NAMES:
            raise InvalidRequest("drafters", expected=f"names among {', '.join(_NAMES)}", got=name)
    if len(set(names)) != len(names):
        raise InvalidRequest("drafters", expected="each name once", got=list(names))
    for field, name in (("default_drafter", config.default_drafter), ("auto_model", config.auto_model)):
        if name and name not in names:
            raise InvalidRequest(field, expected=f"one of the drafters offered ({', '.join(names)})", got=name)
    offered = [_MAKERS[name](config, progress) for name in names if name != AUTO]
    return _with_auto(config, offered) if AUTO in names else offered


def describe(config: DraftConfig, offered: list[Offered], incarnation: str) -> pb.DraftDescription:
    """The answer to Describe."""
    by_name = {name: each for each in offered for name in _names(each.drafter)}
    preferred = default_drafter(config)
    return pb.DraftDescription(
        protocol_version=PROTOCOL_VERSION,
        sampler_version=SAMPLER_VERSION,
        incarnation=incarnation,
        limits=common.WorkerLimits(
            max_sessions=config.max_sessions,
            max_queue=config.max_queue,
            max_draft_tokens=config.max_draft_tokens,
            kv_tokens=sum(each.kv_tokens for each in offered),
            max_message_bytes=MAX_MESSAGE_BYTES,
        ),
        drafters=[_described(name, each) for name, each in by_name.items() if name != FALLBACK],
        default_drafter=config.default_drafter or ("ngram" if "ngram" in by_name else preferred),
        preferred_drafter=preferred,
        fallback_drafter=FALLBACK if FALLBACK in by_name else "",
    )


def besides(offered: list[Offered]) -> list[Runner]:
    """What is to run beside the drafters."""
    return [each.beside for each in offered if each.beside is not None]


def _described(name: str, offered: Offered) -> pb.DrafterDescription:
    drafter = offered.drafter
    told = pb.DrafterDescription(name=name, model=offered.model, needs_features=drafter.needs_features)
    if isinstance(drafter, FeatureDrafter):
        told.projector, told.feature_width = drafter.projector, drafter.feature_width
    return told


def _names(drafter: Drafter) -> Iterator[str]:
    yield drafter.name
    if isinstance(drafter, SharedDrafter):
        yield from drafter.others


def _with_auto(config: DraftConfig, offered: list[Offered]) -> list[Offered]:
    """Add ``auto``, which combines the lookups with at most one model."""
    memories = [each.drafter.memory for each in offered if isinstance(each.drafter, ContinuationDrafter)]

    def lookups() -> list[LookupDrafter]:
        # Each drafter runs in its own thread, so only the answer history is shared.
        return [NgramDrafter(config.ngram_min, config.ngram_max), *map(ContinuationDrafter, memories)]

    lookups_only = chooser(None, *lookups())
    models = [each for each in offered if not isinstance(each.drafter, NgramDrafter | ContinuationDrafter)]
    if models:
        best = next(each for each in models if each.drafter.name == auto_model(config))
        auto = replace(best, drafter=chooser(best.drafter, *lookups()))
        offered = [auto if each is best else each for each in offered]
        lookups_only.name = FALLBACK
    return [*offered, Offered(lookups_only, common.ModelDescription(model_id=lookups_only.model_id))]


def _ngram(config: DraftConfig, progress: Progress) -> Offered:
    drafter = NgramDrafter(config.ngram_min, config.ngram_max)
    progress(f"drafter ngram: suffixes of {config.ngram_min} to {config.ngram_max} tokens")
    # No tokenizer fingerprint: it copies token ids, whatever they mean.
    return Offered(drafter, common.ModelDescription(model_id=drafter.model_id))


def _continuation(config: DraftConfig, progress: Progress) -> Offered:
    given = config.continuation
    others = None
    if given.redis:
        from paceline.draft.sharing import SharedAnswers  # noqa: PLC0415  # takes a while too

        others = SharedAnswers(given.redis, budget_s=given.redis_budget_ms / 1e3, ttl_s=given.ttl_s)
    drafter = ContinuationDrafter(
        AnswerHistory(
            tokens=given.tokens, tenants=given.tenants, ttl_s=given.ttl_s, without=given.without, others=others
        )
    )
    progress(f"drafter continuation: earlier answers, {given.tokens} tokens for each of {given.tenants} tenants")
    return Offered(drafter, common.ModelDescription(model_id=drafter.model_id), beside=others)


def _model(config: DraftConfig, progress: Progress) -> Offered:
    if config.engine is None:
        raise InvalidRequest("engine", expected="a model for the drafter `model`", got=None)
    # Loading torch takes seconds, and an ngram worker has no use for it.
    from paceline.drafters.model import ModelDrafter  # noqa: PLC0415
    from paceline.engine.grammar import grammars_of  # noqa: PLC0415
    from paceline.engine.loading import EngineSpec, load_engine  # noqa: PLC0415

    spec = EngineSpec(**config.engine.model_dump(), host_reserved_bytes=config.host_cache_bytes)
    loaded = load_engine(replace(spec, preferred_weights=draft_weights(config)), progress)
    info = loaded.engine.info
    progress(f"drafter model: {info.model_id}, {info.kv_tokens} KV tokens")
    model = common.ModelDescription(
        model_id=info.model_id,
        fingerprint=info.fingerprint,
        numerics_class=info.numerics_class,
        numerics=info.numerics,
        vocab_size=info.vocab_size,
        context_length=info.context_length,
        tokenizer_fingerprint=text.fingerprint(loaded.tokenizer_files),
        vocabulary=wire.to_vocabulary(text.vocabulary_digest(loaded.tokenizer_files)),
        eos_token_ids=info.eos_token_ids,
    )
    grammars = grammars_of(loaded.tokenizer_files, eos=info.eos_token_ids, vocab_size=info.vocab_size)
    return Offered(ModelDrafter(loaded.engine, grammars=grammars), model, info.kv_tokens)


def _hidden(name: str, config: DraftConfig, progress: Progress) -> Offered:
    given = config.hidden
    if not given.checkpoint:
        raise InvalidRequest("hidden.checkpoint", expected=f"a folder for the drafter `{name}`", got="")
    import torch  # noqa: PLC0415  # see above

    from paceline.drafters.hidden.checkpoint import WEIGHTS, read_config  # noqa: PLC0415
    from paceline.drafters.hidden.loading import load_drafter  # noqa: PLC0415
    from paceline.engine.cpu import native  # noqa: PLC0415
    from paceline.engine.files import models  # noqa: PLC0415

    folder = Path(os.path.expanduser(given.checkpoint))
    found = read_config(folder)
    if found.drafter != name:
        raise InvalidRequest("hidden.checkpoint", expected=f"a {name} drafter", got=f"{found.drafter} in {folder}")
    target = given.target or found.target_model
    if not target:
        raise InvalidRequest("hidden.target", expected="the model the drafter was trained for", got="")
    if given.threads and "model" not in drafter_names(config):
        torch.set_num_threads(given.threads)
    dtype = torch.float32 if given.dtype == "float32" else torch.bfloat16
    if given.device not in {"cpu", *(name for n in range(torch.cuda.device_count()) for name in ("cuda", f"cuda:{n}"))}:
        raise InvalidRequest("hidden.device", expected="cpu, or a GPU that this machine has", got=given.device)
    device = torch.device(given.device)
    slow = native.slow(dtype, device)
    if slow is not None:
        progress(f"{WARNING}{slow}")
    int8 = config.auto_weights and dtype == torch.bfloat16
    loaded = load_drafter(
        folder, models.resolve(target, progress), tokens=given.context_tokens, dtype=dtype, device=device, int8=int8
    )
    drafter = loaded.drafter
    progress(f"drafter {name}: {folder} for {target}, up to {found.draft_tokens} tokens, {loaded.kernels} kernels")
    with (folder / WEIGHTS).open("rb") as weights:
        fingerprint = hashlib.file_digest(weights, "sha256").hexdigest()
    model = common.ModelDescription(
        model_id=drafter.model_id,
        fingerprint=fingerprint,
        vocab_size=found.vocab_size,
        context_length=found.max_position_embeddings,
        tokenizer_fingerprint=text.fingerprint(loaded.tokenizer_files),
        vocabulary=wire.to_vocabulary(text.vocabulary_digest(loaded.tokenizer_files)),
    )
    return Offered(drafter, model, given.context_tokens)


_MAKERS: dict[str, Callable[[DraftConfig, Progress], Offered]] = {
    "ngram": _ngram,
    "continuation": _continuation,
    "model": _model,
    "dspark": partial(_hidden, "dspark"),
    "dflash": partial(_hidden, "dflash"),
    "eagle3": partial(_hidden, "eagle3"),
}
_NAMES = (*_MAKERS, AUTO)
