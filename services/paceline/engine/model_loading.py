"""Builds the torch engine for a local model: from the weight cache, or else by packing and checking it."""

import contextlib
import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

import torch

from paceline.common.runtime.programs.process import NOTE, WARNING
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.engine import probe, timing
from paceline.engine.backends import unfused
from paceline.engine.backends.interface import torch_matmuls_requested
from paceline.engine.backends.registry import select_backend
from paceline.engine.checks.first_load import LoadChecks
from paceline.engine.checks.quality import Quality
from paceline.engine.hardware import processor
from paceline.engine.kv_cache.capacity import format_bytes
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.layers.projection import Projector
from paceline.engine.layers.quantisation import scheme_of
from paceline.engine.loader import cache_folder, resolver
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.checkpoint.weights import as_invalid_request
from paceline.engine.loader.defaults.suppressed_tokens import suppressed_tokens
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.storage import packed_file
from paceline.engine.loader.storage.weight_cache import WeightCache
from paceline.engine.loader.tokenizer import end_token_ids
from paceline.engine.models import llama
from paceline.engine.models.context import fix_context, longrope_boundary
from paceline.engine.prepare import TorchOptions, WarmStart
from paceline.engine.torch_engine import TorchEngine


@dataclass(frozen=True, slots=True)
class ModelLoader:
    local: resolver.LocalModel
    model_id: str
    dtype: torch.dtype
    options: TorchOptions
    weight_cache_bytes: int
    progress: resolver.Progress

    def load(self, projectors: Sequence[Projector]) -> tuple[TorchEngine, Quality | None]:
        """Return the engine and, if it quantised the weights, what that costs. Raises as ``assembly.load_engine``."""
        model_fingerprint = fingerprint(self.local.folder, self.local.layers, scheme_of(self.options.weights))
        with _pointing_to_vllm(), contextlib.closing(self._open_cache(model_fingerprint)) as cache:
            known = cache.results
            if known is None and self._on_cpu:
                self._require_memory()
            model = self._load_model()
            model.generation_config.eos_token_id = end_token_ids(self.local)
            if known is None:
                self.progress(f"{NOTE}checking and packing the model, on its first load only")
                checks = LoadChecks(model, self.options, self.local)
                warm = WarmStart(cache)
            else:
                self.progress("using cached packed weights")
                curve = tuple(map(tuple, known["cost_curve"])) if known["threads"] == torch.get_num_threads() else ()
                warm = WarmStart(cache, probe.ModelTrace.from_json(known["trace"]), known["numerics_class"], curve)
            engine = TorchEngine(
                model,
                model_id=self.model_id,
                fingerprint=model_fingerprint,
                options=self.options,
                projectors=projectors,
                warm=warm,
                progress=self.progress,
                suppressed=suppressed_tokens(self.local).within(model.config.get_text_config().vocab_size),
            )
            if warning := unfused.warning(engine.prepared.trace, engine.prepared.num_fused_layers):
                self.progress(f"{WARNING}{warning}")
            if known is not None:
                engine.cost_curve()  # also warms it up
                return engine, known["quality"] and Quality(**known["quality"])
            quality = checks.run(engine)
            cache.wait_for_writes()  # or they would slow the steps that are timed
            cache.commit(
                {
                    "source": str((self.local.gguf or self.local.folder).absolute()),
                    "reference": fingerprint(self.local.folder, self.local.layers),
                    "trace": engine.prepared.trace.to_json(),
                    "numerics_class": engine.info.numerics_class,
                    "threads": torch.get_num_threads(),
                    # Quick timings are too rough for later starts to reuse.
                    "cost_curve": () if timing.is_quick() else engine.cost_curve(),
                    "quality": quality and asdict(quality),
                }
            )
            return engine, quality

    @property
    def _on_cpu(self) -> bool:
        return torch.device(self.options.device).type == "cpu"

    @property
    def _weight_bytes(self) -> int:
        return footprint(self.local, str(self.dtype).removeprefix("torch."), self.options.weights).weights

    def _require_memory(self) -> None:
        """Packing fills memory before the KV cache's check could report the sizes. Cached weights are only mapped."""
        reserved = 0 if self.options.kv_tokens else self.options.kv_budget.host_reserved_bytes
        if self._weight_bytes + reserved > (available := available_bytes()):
            raise InvalidRequest(
                "memory",
                problem=f"{self.model_id} needs about {format_bytes(self._weight_bytes)} for its weights, "
                f"{format_bytes(reserved)} for other caches and more for the KV cache, "
                f"but only {format_bytes(available)} is available",
                hint="add memory, use a smaller model, quantise it with engine.weights or lower cache.memory_bytes",
            )

    def _open_cache(self, model_fingerprint: str) -> WeightCache:
        options = replace(self.options, kv_tokens=0, context_length=None)  # they affect neither packing nor fusion
        backend = select_backend(self.dtype, torch.device("cpu"), options.numerics).backend.name if self._on_cpu else ""
        key = (model_fingerprint, self.dtype, options, backend, sorted(processor().flags))
        suffix = "-torch" if torch_matmuls_requested() else ""
        return WeightCache(
            cache_folder.cache_root() / packed_file.FOLDER,
            hashlib.sha256(repr(key).encode()).hexdigest()[:32] + suffix,
            _code_version(),
            expected_bytes=self._weight_bytes,
            max_bytes=self.weight_cache_bytes if self._on_cpu else 0,
            log=lambda line: self.progress(NOTE + line),
        )

    def _load_model(self) -> Any:
        folder, layers = self.local.folder, self.local.layers
        if (config := llama.config_of(folder)) is not None:
            return llama.load(folder, config, dtype=self.dtype, layers=layers, lazy=self._on_cpu)
        model = load_model(folder, dtype=self.dtype, layers=layers, lazy=self._on_cpu)
        with as_invalid_request(folder):
            probe.check_config(model.config.get_text_config())
            context = fix_context(model, self.options.context_length)
        if longrope_boundary(model.config) and not self.options.context_length:
            maximum = model.config.max_position_embeddings
            self.progress(f"{NOTE}the context is {context} tokens; engine.context_length allows {maximum}")
        return model


def _code_version() -> str:
    """Hash everything that packs or checks weights."""
    digest = hashlib.sha256(f"{torch.__version__} {version('transformers')}".encode())
    for path in sorted(Path(__file__).parent.rglob("*")):
        if path.suffix in {".py", ".cpp", ".h"}:
            digest.update(path.read_bytes())
    return digest.hexdigest()[:16]


@contextlib.contextmanager
def _pointing_to_vllm() -> Iterator[None]:
    try:
        yield
    except Unsupported as error:
        if not error.field.startswith("model") or "vllm" in error.hint:
            raise
        remedy = "" if error.hint in ("", Unsupported.DEFAULT_HINT) else f"{error.hint}; "
        raise error.with_hint(f"{remedy}on a GPU, try --engine vllm") from error
