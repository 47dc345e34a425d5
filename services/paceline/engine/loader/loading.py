"""From a model's name to a running engine and its tokenizer's files."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from paceline.engine.fake import engine as fake
from paceline.engine.interface import Engine
from paceline.engine.kv_cache.capacity import MAX_TOKENS, KvBudget, format_bytes
from paceline.engine.layers.projection import Projector
from paceline.engine.layers.quantisation import scheme_of
from paceline.engine.loader import models, reference
from paceline.engine.loader.model_files import CONFIG, end_tokens, read_json
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.engine.loader.weights import Weights, cut_off, empty_model, refusing, require_accounted
from paceline.engine.models import llama
from paceline.runtime.process import WARNING
from paceline.types.errors import InvalidRequest, Unsupported

_ELSEWHERE = ("configuration_files", "transformers_weights")  # settings that name files nobody else looks at
_DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}


@dataclass(frozen=True, slots=True)
class EngineSpec:
    """A model and how it runs; the fields of ``config.common.EngineConfig``."""

    model: str  # demo, a folder, a GGUF file, a Hugging Face id, each with @layers=N; or fake[:options]
    dtype: str = "bfloat16"
    weights: str = ""  # int8, int4 or w8a8, see quantised.py; empty keeps those of linear layers in dtype
    device: str = "cpu"
    threads: int | None = None  # CPU threads of a step; None leaves torch's default
    kv_tokens: int | None = None  # KV positions for all sessions together; None sizes them from available memory
    row_tile: int | None = None  # rows of every matrix product; None is what suits the device
    deterministic: bool = True  # see TorchOptions
    model_id: str = ""  # the name tokens are attributed to; empty derives it from the model and its weights
    numerics: str = "auto"  # portable or native; see native.find
    kv_memory_fraction: float | None = None  # this and the next two: see KvBudget
    kv_max_bytes: int | None = None
    host_reserved_bytes: int = 0
    preferred_weights: str = ""  # used if ``weights`` is empty and the model tolerates it; the model id stays the same


@dataclass(frozen=True, slots=True)
class LoadedEngine:
    """An engine that is warm, and what turns text into its tokens."""

    engine: Engine
    tokenizer_files: dict[str, bytes]


def load_engine(
    spec: EngineSpec, progress: models.Progress | None = None, projectors: Sequence[Projector] = ()
) -> LoadedEngine:
    """Load a model, check it, measure it. ``projectors`` are those of the drafters it keeps context features for.

    Raises InvalidRequest or Unsupported for a model that cannot be served, Unavailable if it cannot be fetched now.
    """
    say = progress or (lambda line: None)
    scheme = scheme_of(spec.weights)
    if spec.model.split(":")[0] == fake.NAME:
        if scheme is not None:
            raise Unsupported("weights", got=spec.weights, hint="a fake model has none")
        options = fake.parse_options(spec.model)
        engine = fake.FakeEngine(
            options, kv_tokens=spec.kv_tokens or MAX_TOKENS, model_id=spec.model_id or spec.model, projectors=projectors
        )
        return LoadedEngine(engine, fake.fake_tokenizer_files())
    local = models.resolve(spec.model, progress)
    say(f"loading {local.model_id} from {local.folder}")
    return LoadedEngine(_load_preferred(spec, local, say, projectors), tokenizer_files(local.folder, local.sampling))


def _load_preferred(
    spec: EngineSpec, local: models.LocalModel, say: models.Progress, projectors: Sequence[Projector]
) -> Engine:
    if spec.preferred_weights and not spec.weights:
        quantised = replace(spec, weights=spec.preferred_weights, model_id=spec.model_id or local.model_id)
        try:
            return _load_torch(quantised, local, say, projectors)
        except InvalidRequest as error:
            say(f"loading again without {spec.preferred_weights} weights: {error}")
    return _load_torch(spec, local, say, projectors)


def _load_torch(
    spec: EngineSpec, local: models.LocalModel, say: models.Progress, projectors: Sequence[Projector]
) -> Engine:
    # Imports that take long, and a fake engine has no use for.
    from paceline.engine import numerics  # noqa: PLC0415
    from paceline.engine.backends.cpu import native  # noqa: PLC0415
    from paceline.engine.torch_engine import TorchEngine, TorchOptions  # noqa: PLC0415

    if spec.threads:
        torch.set_num_threads(spec.threads)
    slow = native.slow(_dtype(spec.dtype), torch.device(spec.device), spec.numerics)
    if slow is not None:
        say(f"{WARNING}{slow}")
    scheme = scheme_of(spec.weights)
    suffix = "" if scheme is None else f"@{scheme.name}"
    identity = numerics.fingerprint(local.folder, local.layers, scheme)
    model, expected = _load(local.folder, dtype=_dtype(spec.dtype), layers=local.layers)
    say("checking that logits do not depend on the batch")
    engine = TorchEngine(
        model,
        model_id=spec.model_id or local.model_id + suffix,
        fingerprint=identity,
        options=TorchOptions(
            kv_tokens=spec.kv_tokens or KvBudget(spec.kv_memory_fraction, spec.kv_max_bytes, spec.host_reserved_bytes),
            row_tile=spec.row_tile,
            device=spec.device,
            deterministic=spec.deterministic,
            weights=spec.weights,
            numerics=spec.numerics,
        ),
        projectors=projectors,
    )
    reference.require_agreement(engine, expected, quantised=scheme is not None)
    curve = ", ".join(f"{rows} rows {1e3 * seconds:.0f} ms" for rows, seconds in engine.cost_curve())
    info, origin = engine.info, "set by kv_tokens" if spec.kv_tokens else "sized from available memory"
    say(f"KV cache: {info.kv_tokens} tokens, {engine.kv_bytes} bytes ({format_bytes(engine.kv_bytes)}), {origin}")
    if not spec.kv_tokens and info.kv_tokens < min(info.context_length, MAX_TOKENS):
        limit = f"memory limits the context of {info.model_id} to {info.kv_tokens} of {info.context_length} tokens"
        say(f"{WARNING}{limit}; see engine.kv_memory_fraction")
    say(engine.running)
    say(f"ready: numerics class {engine.info.numerics_class}, a step takes {curve}")
    return engine


def _load(folder: Path, *, dtype: torch.dtype, layers: int | None) -> tuple[Any, Tensor]:
    """A model, and the logits that transformers computes with it (see ``reference``)."""
    config = llama.config_of(folder)
    if config is None:
        model = load_model(folder, dtype=dtype, layers=layers)
        with refusing(folder):
            return model, reference.logits_of(model)
    expected = reference.kept(folder, dtype=dtype, layers=layers)  # first: it may take another copy of the weights
    return llama.load(folder, config, dtype=dtype, layers=layers), expected


def load_model(folder: Path, *, dtype: torch.dtype, layers: int | None = None) -> Any:
    """A folder's causal language model on the CPU as transformers has it, cut to its first ``layers`` layers if given.

    Raises Unsupported for quantised weights and for models transformers has no causal language model for,
    InvalidRequest unless weights and configuration are each other's.
    """
    config, weights = _config_of(folder), Weights(folder)
    whole = config.get_text_config().num_hidden_layers
    if layers is not None:
        cut_layers(config, layers)
    with refusing(folder):
        empty = empty_model(config, [math.prod(shape) for shape in weights.shapes.values()])
        model, report = type(empty).from_pretrained(  # given the folder, it might find weights elsewhere in it
            None, config=empty.config, state_dict={name: weights.tensor(name) for name in weights.shapes}, dtype=dtype,
            output_loading_info=True, ignore_mismatched_sizes=True,
        )  # fmt: skip
    require_accounted(  # transformers would make them up, or do without
        missing=report["missing_keys"],
        misshapen=report["mismatched_keys"],
        unexpected=[name for name in report["unexpected_keys"] if not cut_off(name, layers or whole, whole)],
    )
    _require_floats(model, weights)
    model.generation_config.eos_token_id = end_tokens(folder)
    return model


def _config_of(folder: Path) -> Any:
    """What transformers makes of a folder's config.json. Raises InvalidRequest or Unsupported, naming what is wrong."""
    import transformers  # noqa: PLC0415  # seconds
    from transformers.utils import logging  # noqa: PLC0415

    logging.set_verbosity_error()  # type: ignore[no-untyped-call]  # it reports layers left out, at length
    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    data = read_json(folder / CONFIG)
    if data.get("quantization_config") is not None:
        hint = "use a bfloat16 or float32 model; engine.weights quantises it"
        raise Unsupported("model", got="quantised weights", hint=hint)
    for name in _ELSEWHERE:
        if data.get(name) is not None:
            raise Unsupported(f"model.{name}", got=data[name])
    with refusing(folder):
        config: Any = transformers.AutoConfig.from_pretrained(str(folder), trust_remote_code=False)
    if type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        raise Unsupported("model", got=config.model_type, hint="use a causal language model")
    for name in config.architectures or ():
        if not hasattr(transformers, name):
            raise Unsupported("model.architectures", got=name, hint="it has code of its own, which is not run")
    return config


def _require_floats(model: Any, weights: Weights) -> None:
    """Raises InvalidRequest if a weight is there twice, with the base model's prefix and without, or in integers: of
    the one, transformers takes either; the other it converts."""
    prefix = f"{model.base_model_prefix}."
    for name, tensor in model.state_dict().items():
        found = {name, name.removeprefix(prefix), prefix + name} & weights.shapes.keys()
        if len(found) > 1:
            raise InvalidRequest("model", expected=f"{name} once", got=sorted(found))
        for each in found:
            if tensor.is_floating_point() and each not in weights:
                raise Unsupported("model", got=f"integers for {each}")


def cut_layers(config: Any, layers: int) -> None:
    """Keep the first ``layers`` layers. Raises InvalidRequest if the model has fewer."""
    text = config.get_text_config()
    llama.require_layers(text.num_hidden_layers, layers)
    text.num_hidden_layers = layers
    if getattr(text, "layer_types", None):  # one entry per layer: which attend to a window only
        text.layer_types = text.layer_types[:layers]


def _dtype(name: str) -> torch.dtype:
    if name not in _DTYPES:
        raise InvalidRequest("dtype", expected=" or ".join(_DTYPES), got=name)
    return _DTYPES[name]
