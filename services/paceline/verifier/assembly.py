"""Builds the engine, the verifier, the cache tiers and the Describe response from a configuration."""

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from paceline.cache.prefixes.arena import Arena
from paceline.cache.prefixes.disk_store import DiskStore
from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.redis_store import RedisBlockStore, RedisIndex
from paceline.cache.prefixes.segment_folder import SegmentFolder
from paceline.cache.prefixes.store import Store
from paceline.cache.prefixes.tiers import TieredCache, WritePolicy
from paceline.common.config.verifier import DEFAULT_CACHE_BYTES, CacheConfig, VerifierConfig
from paceline.common.redis_client.client import RedisClient
from paceline.common.runtime.programs.command import Progress
from paceline.common.runtime.programs.process import NOTE, WARNING
from paceline.common.runtime.rpc.server import MAX_MESSAGE_BYTES
from paceline.common.types import wire
from paceline.common.types.capabilities import VLLM
from paceline.common.types.errors import Described, InvalidRequest, Unavailable, Unsupported
from paceline.common.types.messages import MAX_CREDIT, PROTOCOL_VERSION, SAMPLER_VERSION
from paceline.drafters.hidden.untrained import write_initial_projector
from paceline.engine.assembly import EngineSpec, LoadedEngine, load_engine
from paceline.engine.grammar import Grammars, make_grammars
from paceline.engine.interface import EngineInfo
from paceline.engine.kv_cache.block_cache import CacheDescription
from paceline.engine.layers.projection import Projector
from paceline.engine.loader import names, resolver
from paceline.engine.loader.identity import is_same_model
from paceline.engine.loader.tokenizer import end_token_ids, served_files
from paceline.text import codec as text
from paceline.text.readiness import check_prompts
from paceline.v1 import common_pb2 as common
from paceline.v1 import verifier_pb2 as pb
from paceline.verifier.cache_capacity import CapacityMeter, folder_paths
from paceline.verifier.delegating.process.client import RemoteEngine, start_engine
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.model_files import read_overrides, read_projectors
from paceline.verifier.native.block_cache import block_layout
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits
from paceline.verifier.verifier import Verifier
from paceline.vllm_adapter import release


@dataclass(frozen=True, slots=True)
class LoadedRoundEngine:
    engine: RemoteEngine
    tokenizer_files: dict[str, bytes]


LoadedTarget = LoadedEngine | LoadedRoundEngine


def load(config: VerifierConfig, progress: Progress) -> LoadedTarget:
    """Load the target model and its projectors. Raise InvalidRequest if one, or the tokenizer, does not match it."""
    if not config.initial_projector:
        return _load(config, progress)
    with TemporaryDirectory(prefix="paceline-projector-") as folder:  # vLLM's processes read projectors from files
        target = resolver.resolve(config.engine.model, progress)
        try:
            write_initial_projector(Path(folder), target)
        except InvalidRequest as error:
            problem = f"no drafter can be trained for this target ({error.with_hint('')})"
            raise InvalidRequest("initial_projector", problem=problem, hint="turn learning off") from error
        return _load(config.model_copy(update={"projectors": (*config.projectors, folder)}), progress)


def _load(config: VerifierConfig, progress: Progress) -> LoadedTarget:
    projectors = read_projectors(config)
    if len({projector.fingerprint for projector in projectors}) < len(projectors):
        raise InvalidRequest("projectors", expected="each projector once", got=list(config.projectors))
    for folder, projector in zip(config.projectors, projectors, strict=True):
        progress(f"projector {projector.fingerprint}: layers {', '.join(map(str, projector.layers))}, from {folder}")
    loaded: LoadedTarget
    if config.engine.name == VLLM:
        loaded = _load_vllm(config, progress)
    else:
        settings = config.engine.model_dump(exclude={"name", "vllm"})
        spec = EngineSpec(
            **settings,
            host_reserved_bytes=config.host_cache_bytes,
            overrides=read_overrides(config),
            requires_context=True,
            step_tokens=config.window_step_tokens,
            image_tokens=config.images.max_tokens,
        )
        loaded = load_engine(spec, progress, projectors, on_fetched=_parse_tokenizer_early)
    if not names.is_fake(config.engine.model):
        info, codec = loaded.engine.info, text.TextCodec(loaded.tokenizer_files)
        progress(f"{NOTE}sampling defaults: {codec.defaults}")
        if info.images is not None:
            progress(f"{NOTE}images: each becomes up to {info.images.max_tokens} tokens (images.max_tokens)")
        for warning in check_prompts(codec, info.vocab_size, min(info.context_length, info.kv_tokens)):
            progress(f"{WARNING}{info.model_id}: {warning}")
    if not config.engine.weights:  # a quantised target has another fingerprint, but is close enough for its drafters
        for folder, projector in zip(config.projectors, projectors, strict=True):
            _check_projector_target(folder, projector, loaded.engine.info, config.engine.model)
    return loaded


def _parse_tokenizer_early(model: resolver.LocalModel) -> None:
    """Leave results for ``reusing_tokenizers``, instead of only waiting while ``paceline serve`` hashes a GGUF file."""
    if model.gguf is None:
        return
    files = served_files(model)
    vocabulary = text.vocabulary_digest(files)
    make_grammars(files, eos=end_token_ids(model), vocab_size=vocabulary.size).prepare()


def _load_vllm(config: VerifierConfig, progress: Progress) -> LoadedRoundEngine:
    release.require_supported(release.installed_release())  # before the download
    if config.capture.folder:
        hint = "only the native engine captures traffic; `paceline learn` works with both"
        raise Unsupported("capture.folder", got=config.capture.folder, hint=hint)
    try:
        engine = start_engine(config, progress)
    except Unavailable as error:
        if config.engine.vllm.head != "optional":
            raise
        progress(f"{WARNING}{error}; starting again without the head")
        vllm = config.engine.vllm.model_copy(update={"head": "off"})
        without_head = config.model_copy(update={"engine": config.engine.model_copy(update={"vllm": vllm})})
        engine = start_engine(without_head, progress)
    return LoadedRoundEngine(engine, engine.description.tokenizer_files)


def _check_projector_target(folder: str, projector: Projector, info: EngineInfo, model: str) -> None:
    if projector.target in {"", info.fingerprint}:
        return
    if names.is_fake(model) or not is_same_model(resolver.resolve(model), projector.target):
        expected = f"drafters for {info.model_id} ({info.fingerprint[:12]})"
        got = Described(f"{folder}, trained for another target ({projector.target[:12]})")
        raise InvalidRequest("projectors", expected=expected, got=got)


def build_verifier(
    config: VerifierConfig, loaded: LoadedTarget, incarnation: str, cost_curve: Sequence[tuple[int, float]] = ()
) -> Verifier:
    """Build the verifier for a loaded engine. Raise InvalidRequest if the model's tokenizer is invalid."""
    codec = text.TextCodec(loaded.tokenizer_files)
    limits = VerifierLimits(
        max_sessions=config.max_sessions,
        max_queue=config.max_queue,
        step_tokens=config.step_tokens,
        max_draft_tokens=config.max_draft_tokens,
        session_ttl_s=config.session_ttl_s,
        share_prefixes=config.share_prefixes,
        max_itl_s=config.target_itl_ms / 1e3,
    )
    if isinstance(loaded, LoadedRoundEngine):
        limits = replace(limits, max_draft_tokens=min(limits.max_draft_tokens, loaded.engine.max_draft_tokens))
        return DelegatingVerifier(
            loaded.engine.info,
            limits=limits,
            incarnation=incarnation,
            detokenizer=codec.detokenizer,
            cost_curve=cost_curve or loaded.engine.cost_curve(),
        )
    engine = loaded.engine
    return NativeVerifier(
        engine,
        engine.info,
        limits=limits,
        incarnation=incarnation,
        detokenizer=codec.detokenizer,
        cost_curve=cost_curve or engine.cost_curve(),
    )


def build_cache_tiers(config: CacheConfig, shared: CacheDescription | None = None) -> TieredCache | None:
    """Build the prefix cache tiers outside the engine, or return None if they are disabled.

    ``shared`` describes the arena of an engine in another process.
    """
    if config.memory_bytes == 0:
        return None
    stores: dict[str, Store] = {}
    index = None
    if config.redis:
        shards = RedisClient(config.redis, budget_s=config.redis_budget_ms / 1e3)
        stores["redis"] = RedisBlockStore(shards, ttl_s=config.ttl_s)
        index = RedisIndex(shards, ttl_s=config.ttl_s)
    if paths := folder_paths(config):
        folders = [
            SegmentFolder(path, budget_bytes=config.folder_bytes, ttl_s=config.ttl_s or math.inf) for path in paths
        ]
        stores["folder"] = DiskStore(folders, index=index)
    budget, arena = config.memory_bytes or DEFAULT_CACHE_BYTES, None
    if shared is not None and shared.arena_path:
        budget = min(shared.budget_bytes, config.memory_bytes or shared.budget_bytes)
        arena = Arena.shared(shared.arena_path, populate=shared.is_resident)
    memory = MemoryTier(budget, arena, quota=lambda tenant: config.tenant_bytes)
    return TieredCache(memory, stores, write=WritePolicy(config.write), max_tracked_keys=config.tracked_blocks)


def build_target_tiers(config: CacheConfig, loaded: LoadedTarget, progress: Progress) -> TieredCache | None:
    """Build the cache tiers of a loaded engine. If it cannot use them, their status says why."""
    if not isinstance(loaded, LoadedRoundEngine):
        return build_cache_tiers(config)
    if (shared := loaded.engine.description.blocks) is None:
        return None
    tiers = build_cache_tiers(config, shared)
    if tiers is not None and shared.unsupported:
        tiers.unusable = shared.unsupported
        progress(f"serving without cache tiers: {tiers.unusable}")
    return tiers


def build_capacity_meter(config: CacheConfig, loaded: LoadedTarget, tiers: TieredCache | None) -> CapacityMeter | None:
    """Return None without usable tiers, or if the model has only checkpoints, whose size is not a number of tokens."""
    if tiers is None or tiers.unusable:
        return None
    if isinstance(loaded, LoadedRoundEngine):
        layout = shared.layout if (shared := loaded.engine.description.blocks) else None
    else:
        layout = block_layout(loaded.engine.blocks)
    return CapacityMeter(config, tiers.memory.budget, layout.token_bytes) if layout and layout.token_bytes else None


def build_grammar_compiler(loaded: LoadedTarget) -> Grammars:
    info = loaded.engine.info
    return make_grammars(loaded.tokenizer_files, eos=info.eos_token_ids, vocab_size=info.vocab_size).prepare()


def describe(verifier: Verifier, loaded: LoadedTarget) -> pb.VerifierDescription:
    info = verifier.info
    limits = verifier.limits
    return pb.VerifierDescription(
        max_credit=MAX_CREDIT,
        has_draft_buffers=True,
        takes_columns=True,
        head=pb.HeadDescription(**asdict(info.head)) if info.head else None,
        images=pb.ImageSupport(**asdict(info.images)) if info.images else None,
        text_only_reason="" if info.images else info.text_only_reason,
        protocol_version=PROTOCOL_VERSION,
        sampler_version=SAMPLER_VERSION,
        incarnation=verifier.incarnation,
        limits=common.WorkerLimits(
            max_sessions=limits.max_open_sessions,
            max_queue=limits.max_queue,
            max_draft_tokens=limits.max_draft_tokens,
            kv_tokens=info.kv_tokens,
            max_message_bytes=MAX_MESSAGE_BYTES,
        ),
        model=common.ModelDescription(
            model_id=info.model_id,
            fingerprint=info.fingerprint,
            numerics_class=info.numerics_class,
            numerics=info.numerics,
            vocab_size=info.vocab_size,
            context_length=min(info.context_length, info.kv_tokens),  # a session must fit in the KV cache
            tokenizer_fingerprint=text.fingerprint(loaded.tokenizer_files),
            vocabulary=wire.to_vocabulary(text.vocabulary_digest(loaded.tokenizer_files)),
            eos_token_ids=info.eos_token_ids,
        ),
        cost_curve=[common.CostPoint(tokens=size, seconds=seconds) for size, seconds in loaded.engine.cost_curve()],
        projectors=list(info.features),
        capabilities=wire.to_capabilities(info.capabilities),
        resources=wire.to_resources(info.resources) if info.resources else None,
        codec_fingerprint=text.codec_fingerprint(loaded.tokenizer_files),
    )
