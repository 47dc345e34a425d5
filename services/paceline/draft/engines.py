"""Loads a draft model on vLLM or on the native engine."""

import gc
import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Protocol, runtime_checkable

from paceline.common.config.draft import DraftConfig, DraftEngineConfig
from paceline.common.runtime.programs.command import Progress
from paceline.common.runtime.programs.process import WARNING
from paceline.common.runtime.programs.scratch import Scratch
from paceline.common.types.capabilities import VLLM
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.draft.room import MAX_LOADED, cache_fraction
from paceline.drafters.selection import draft_weights
from paceline.drafters.versions.draft_model import tunable_draft_model
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.interface import PagedEngine
from paceline.engine.loader import names, resolver
from paceline.engine.loader.tokenizer import served_files
from paceline.vllm_adapter import environment, release


@runtime_checkable
class _OnVllm(Protocol):
    def unload(self) -> None: ...


def load_draft_engine(config: DraftConfig, progress: Progress) -> tuple[PagedEngine, dict[str, bytes]]:
    """Return the engine and its tokenizer's files. Raises what ``load_engine`` does."""
    engine = config.engine
    assert engine is not None
    if config.learn_folder and tunable_draft_model(config, config.target):  # its versions need caches too
        fraction = (engine.kv_memory_fraction or cache_fraction(engine.device)) / (1 + MAX_LOADED)
        engine = engine.model_copy(update={"kv_memory_fraction": fraction})
    if engine.tries_vllm:
        try:
            return _load_vllm(engine, progress)
        except Unsupported as error:
            if engine.name == VLLM:
                problem = f"vLLM cannot run the draft model ({error.hint})"
                raise InvalidRequest("engine.name", problem=problem, hint="use auto or native") from error
            progress(f"{WARNING}the draft model falls back from vLLM to the native engine: {error.hint}")
        gc.collect()  # a failed start may have left weights on the GPU
    elif engine.vllm.args:
        progress(f"{WARNING}engine.vllm.args has no effect, since the draft model runs on the CPU")
    return _load_native(config, engine, progress)


def load_beside(first: PagedEngine, config: DraftConfig, unload: ExitStack) -> PagedEngine:
    """Load a further model on the same kind of engine as ``first``. Its memory can be freed once ``unload`` closes."""
    assert config.engine is not None
    if not isinstance(first, _OnVllm):
        return _load_native(config, config.engine, lambda _: None)[0]
    engine, _ = _load_vllm(config.engine, lambda _: None, is_first=False)
    assert isinstance(engine, _OnVllm)
    unload.callback(engine.unload)
    return engine


def _load_native(
    config: DraftConfig, engine: DraftEngineConfig, progress: Progress
) -> tuple[PagedEngine, dict[str, bytes]]:
    spec = EngineSpec(
        **engine.model_dump(exclude={"name", "vllm"}),
        host_reserved_bytes=config.host_cache_bytes,
        preferred_weights=draft_weights(config),
    )
    loaded = load_engine(spec, progress)
    if loaded.engine.info.state_sessions is not None:
        problem = "a draft model with recurrent layers cannot return to an earlier token after a rejection"
        raise Unsupported("engine.model", problem=problem, hint="use the target's MTP head, or `general`")
    return loaded.engine, loaded.tokenizer_files


def _load_vllm(
    config: DraftEngineConfig, progress: Progress, *, is_first: bool = True
) -> tuple[PagedEngine, dict[str, bytes]]:
    """Raises Unsupported where the native engine may still work, and InvalidRequest for wrong settings."""
    if config.weights:
        hint = "vLLM takes --quantization in engine.vllm.args instead of engine.weights"
        raise Unsupported("engine.weights", got=config.weights, hint=hint)
    try:
        release.require_supported(release.installed_release())
    except InvalidRequest as error:
        raise Unsupported("engine.name", got=VLLM, hint=error.reason) from error
    if names.is_fake(config.model) or names.parse(config.model).layers is not None:
        raise Unsupported("engine.model", got=config.model, hint="vLLM cannot drop layers or run fake models")
    model = resolver.expanded(resolver.resolve(config.model, progress), progress)
    progress(f"loading {model.model_id} from {model.folder} with vLLM")
    environment.set_defaults()
    try:
        from paceline.vllm_adapter.draft import loading  # noqa: PLC0415  # vLLM is optional
    except ImportError as error:
        raise Unsupported("engine.name", got=VLLM, hint=f"vLLM cannot be imported: {error}") from error
    with _temporary_files_in(_scratch().folder):
        return loading.load(config, model, is_first=is_first), served_files(model)


@cache
def _scratch() -> Scratch:
    """It lasts as long as this process, which ends without letting vLLM remove its files."""
    return Scratch()


@contextmanager
def _temporary_files_in(folder: str) -> Iterator[None]:
    os.environ.update(environment.compile_cache())
    previous, tempfile.tempdir = tempfile.tempdir, folder
    try:
        yield
    finally:
        tempfile.tempdir = previous
