"""Resolves a model name, and loads, checks and warms up its engine."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import torch

from paceline.common.config.common import WEIGHT_CACHE_BYTES
from paceline.common.runtime.machine.heap import release_free_memory
from paceline.common.runtime.programs.process import NOTE, WARNING
from paceline.common.types.errors import Described, InvalidRequest, Unsupported
from paceline.common.types.images import PLACEHOLDER_FILE
from paceline.engine import numerics
from paceline.engine.fake import engine as fake
from paceline.engine.interface import Engine
from paceline.engine.kv_cache.capacity import MAX_TOKENS, KvBudget, format_bytes
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.kv_cache.sizes import PAGE, count_pages
from paceline.engine.layers.projection import Projector
from paceline.engine.layers.quantisation import scheme_of
from paceline.engine.loader import names, resolver
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.overrides import NO_OVERRIDES, Overrides
from paceline.engine.loader.tokenizer import served_files, template_beside, with_overrides
from paceline.engine.numa import interleaved_memory
from paceline.engine.threads import set_threads
from paceline.engine.vision.images import NativeImages, text_only_reason
from paceline.engine.vision.limits import describe_support

if TYPE_CHECKING:
    from paceline.engine.torch_engine import TorchEngine

_DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}
_NOTICEABLE_DIVERGENCE = 0.1  # ten times what 8 bits usually cost


@dataclass(frozen=True, slots=True)
class EngineSpec:
    """A model and how to run it. Most fields mirror ``config.common.EngineConfig``."""

    model: str  # demo, a folder, a GGUF file, a Hugging Face id, each with @layers=N; or fake[:options]
    dtype: str = "bfloat16"
    weights: str = ""  # int8, int4 or w8a8; empty for no quantisation
    device: str = "cpu"
    threads: int | None = None  # CPU threads of a step; None fits them to the machine and the model
    kv_tokens: int | None = None  # the KV cache's capacity; None sizes it from available memory
    row_tile: int | None = None  # rows per matmul; None lets the backend choose
    deterministic: bool = True  # see TorchOptions
    model_id: str = ""  # the name tokens are attributed to; empty derives it from the model and its weights
    numerics: str = "auto"  # or portable, native or amx
    kv_memory_fraction: float | None = None  # this and the next two: see KvBudget
    kv_max_bytes: int | None = None
    host_reserved_bytes: int = 0
    context_length: int | None = None  # None is the model's own
    weight_cache_bytes: int = WEIGHT_CACHE_BYTES
    preferred_weights: str = ""  # used if ``weights`` is empty and the model tolerates it; the model id stays the same
    overrides: Overrides = NO_OVERRIDES
    requires_context: bool = False  # refuse a ``context_length`` that does not fit, instead of shortening it
    step_tokens: int | None = None  # see ``KvCosts``; the caller must then publish after every step
    image_tokens: int = 0  # the most that one image becomes; 0 takes no images


@dataclass(frozen=True, slots=True)
class LoadedEngine:
    engine: Engine
    tokenizer_files: dict[str, bytes]
    images: NativeImages | None = None


def load_engine(
    spec: EngineSpec,
    progress: resolver.Progress | None = None,
    projectors: Sequence[Projector] = (),
    on_fetched: Callable[[resolver.LocalModel], None] = lambda model: None,
) -> LoadedEngine:
    """Load an engine that keeps context features for ``projectors``. ``on_fetched`` runs before it reads weights.

    Raises InvalidRequest or Unsupported if the model cannot be served, and Unavailable if it cannot be fetched now.
    """
    report = progress or (lambda line: None)
    scheme = scheme_of(spec.weights)
    if spec.model.split(":")[0] == fake.NAME:
        if scheme is not None:
            raise Unsupported("weights", got=spec.weights, hint="a fake model has no weights")
        options = fake.parse_options(spec.model)
        engine = fake.FakeEngine(
            options,
            kv_tokens=spec.kv_tokens or max(MAX_TOKENS, count_pages(spec.context_length or 0) * PAGE),
            context_length=spec.context_length,
            model_id=spec.model_id or spec.model,
            projectors=projectors,
        )
        return LoadedEngine(engine, with_overrides(fake.fake_tokenizer_files(), spec.overrides))
    local = replace(_fetch(spec, report), overrides=spec.overrides)
    report(f"loading {local.model_id} from {local.folder}")
    on_fetched(local)
    return _with_images(_load_preferred(spec, local, report, projectors), spec, local, announced_files(local, report))


def _with_images(
    engine: TorchEngine, spec: EngineSpec, local: resolver.LocalModel, files: dict[str, bytes]
) -> LoadedEngine:
    if reason := text_only_reason(local.folder, spec.image_tokens, is_gguf=local.gguf is not None):
        engine.info = replace(engine.info, text_only_reason=reason)
        return LoadedEngine(engine, files)
    device = torch.device(spec.device)
    images = NativeImages(local.folder, spec.image_tokens, dtype=_DTYPES[spec.dtype], device=device)
    # The tower runs on torch's kernels, whose rounding depends on the machine even if the engine's does not.
    tower_facts = engine.info.numerics_class, torch.__version__, numerics.device_facts(device)
    engine.take_images(images, describe_support(local.folder, spec.image_tokens, *tower_facts))
    return LoadedEngine(engine, files | {PLACEHOLDER_FILE: images.placeholder.encode()}, images)


def announced_files(model: resolver.LocalModel, report: resolver.Progress) -> dict[str, bytes]:
    """Return ``served_files``, and report what the user may not expect of them."""
    if path := template_beside(model):
        report(f"{NOTE}chat template: {path}")
    return served_files(model, lambda line: report(WARNING + line))


def _fetch(spec: EngineSpec, report: resolver.Progress) -> resolver.LocalModel:
    """Resolve the model, but download no weights that could not be loaded."""
    local = resolver.locate(spec.model, report, memory_bytes=available_bytes() if spec.device == "cpu" else None)
    if local.pending is not None:
        resolver.check_architecture(local, report)
        needed, available = footprint(local, spec.dtype, spec.weights).weights, available_bytes()
        if spec.device == "cpu" and needed > available:
            raise InvalidRequest(
                "memory",
                expected=f"about {format_bytes(needed)} for the weights of {local.model_id}",
                got=Described(f"{format_bytes(available)} available"),
                hint="use a smaller model, or quantise it with engine.weights",
            )
    return resolver.fetch_weights(local, report)


def _load_preferred(
    spec: EngineSpec, local: resolver.LocalModel, report: resolver.Progress, projectors: Sequence[Projector]
) -> TorchEngine:
    if spec.preferred_weights and not spec.weights and not local.is_block_quantised:
        quantised = replace(spec, weights=spec.preferred_weights, model_id=spec.model_id or local.model_id)
        try:
            return _load_torch(quantised, local, report, projectors, max_divergence=_NOTICEABLE_DIVERGENCE)
        except InvalidRequest as error:
            report(f"loading again without {spec.preferred_weights} weights: {error}")
    return _load_torch(spec, local, report, projectors)


def _load_torch(
    spec: EngineSpec,
    local: resolver.LocalModel,
    report: resolver.Progress,
    projectors: Sequence[Projector],
    max_divergence: float = math.inf,
) -> TorchEngine:
    # Slow imports that a fake engine does not need.
    from paceline.engine.model_loading import ModelLoader  # noqa: PLC0415
    from paceline.engine.prepare import TorchOptions  # noqa: PLC0415

    set_threads(spec.threads, local)
    if spec.dtype not in _DTYPES:
        raise InvalidRequest("dtype", expected=" or ".join(_DTYPES), got=spec.dtype)
    for warning in _device_warnings(spec):  # before loading, which may run out of memory
        report(f"{WARNING}{warning}")
    options = TorchOptions(
        kv_tokens=spec.kv_tokens,
        kv_budget=KvBudget(spec.kv_memory_fraction, spec.kv_max_bytes, spec.host_reserved_bytes),
        requires_context=spec.requires_context and spec.context_length is not None,
        step_tokens=spec.step_tokens,
        row_tile=spec.row_tile,
        device=spec.device,
        deterministic=spec.deterministic,
        weights=spec.weights,
        numerics=spec.numerics,
        context_length=spec.context_length,
    )
    model_id = spec.model_id or names.quantised_model_id(local.model_id, spec.weights)
    loader = ModelLoader(local, model_id, _DTYPES[spec.dtype], options, spec.weight_cache_bytes, report)
    with interleaved_memory():
        engine, quality = loader.load(projectors)
    report(str(engine.prepared))
    if fallback := engine.prepared.choice.warning:
        report(f"{WARNING}{fallback}")
    if quality is not None:
        if quality.kl_divergence > max_divergence:
            hint = "use more bits, or leave the weights unquantised"
            expected = f"a KL divergence up to {max_divergence}"
            raise InvalidRequest("weights", expected=expected, got=Described(f"{quality}"), hint=hint)
        report(f"{NOTE}quality with {spec.weights} quantisation, against the weights as stored: {quality}")
    curve = ", ".join(f"{rows} rows {1e3 * seconds:.0f} ms" for rows, seconds in engine.cost_curve())
    release_free_memory()
    info = engine.info
    origin = "set by kv_tokens" if spec.kv_tokens else "sized from available memory"
    report(f"KV cache: {info.kv_tokens} tokens, {engine.kv_bytes} bytes ({format_bytes(engine.kv_bytes)}), {origin}")
    if (windows := engine.kv_plan.windows) is not None:
        layers = f"{len(engine.kv_costs.windowed_layers)} layers keep {windows.limits.window_tokens} tokens a request"
        report(f"sliding windows: {layers}, and {windows.pages * PAGE} for all requests together")
    if info.state_sessions is not None:
        report(f"recurrent states: {info.state_sessions} requests at once, up to {format_bytes(engine.state_bytes)}")
    if not spec.kv_tokens and info.kv_tokens < min(info.context_length, MAX_TOKENS):
        limit = f"memory limits the context of {info.model_id} to {info.kv_tokens} of {info.context_length} tokens"
        report(f"{WARNING}{limit}; see engine.kv_memory_fraction")
    report(f"ready: numerics class {info.numerics_class}, step times: {curve}")
    return engine


def _device_warnings(spec: EngineSpec) -> Iterator[str]:
    if spec.device.partition(":")[0] == "cpu":
        return
    yield (
        f"on {spec.device} the native engine is a slow reference implementation in plain torch; "
        "run models on GPUs with --engine vllm (engine.name: vllm)"
    )
    if spec.weights:
        yield (
            f"weights={spec.weights} saves no memory or time on {spec.device}: the weights are rounded but stay in "
            f"{spec.dtype}; leave it unset, or give a verifier --engine vllm and vLLM's --quantization"
        )
