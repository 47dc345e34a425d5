"""How each kind of learned version is sized, prepared and built."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

from paceline.common.config.draft import DraftConfig
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.workers import TRAINABLE_DRAFTERS
from paceline.draft.assembly import OfferedDrafter, build_hidden
from paceline.draft.merged_copy import merged_copy
from paceline.draft.room import VersionSize
from paceline.drafters.selection import checkpoint_kind, draft_weights, drafter_names
from paceline.drafters.versions.draft_model import tunable_draft_model
from paceline.engine.loader import resolver
from paceline.engine.loader.footprint import footprint

Build = Callable[[int, ExitStack], OfferedDrafter]
"""Loads a version on the engine thread, given its cache's capacity. Closing the stack there unloads it."""


def expected_size(config: DraftConfig, offered: list[OfferedDrafter]) -> VersionSize | None:
    """Estimate versions from the drafter that they will replace; None for a first drafter. Blocks."""
    if tunable_draft_model(config, config.target):
        return ModelVersions(config, offered).size
    if _has_block_drafter(config):
        return _hidden_size(config, Path(os.path.expanduser(config.hidden.checkpoint)))
    return None


class ModelVersions:
    """Adapters of the worker's draft model. Creating this blocks, and raises InvalidRequest if it has none."""

    def __init__(self, config: DraftConfig, offered: list[OfferedDrafter]) -> None:
        served = next((entry.draft_model for entry in offered if entry.draft_model), None)
        if served is None or config.engine is None:
            raise InvalidRequest("engine", expected="the draft model that the learner fine-tunes", got=None)
        self._config = config
        self._engine = engine = config.engine
        self._served = served
        self._local = local = resolver.resolve(engine.model)
        estimate = footprint(local, engine.dtype, draft_weights(config) if engine.device == "cpu" else "")
        self.size = VersionSize(engine.device, estimate.weights, estimate.kv_per_token, served.engine.info.kv_tokens)

    @asynccontextmanager
    async def prepared(self, folder: Path) -> AsyncIterator[Build]:
        async with merged_copy(self._engine, self._local, folder) as model:
            yield partial(self._build, model, folder.name)

    def _build(self, model: str, model_id: str, tokens: int, unload: ExitStack) -> OfferedDrafter:
        from paceline.draft.engines import load_beside  # noqa: PLC0415  # imports torch

        # Packed weights in the cache would outlive the version, and with it a tenant's consent.
        changes = {"model": model, "model_id": model_id, "kv_tokens": tokens, "weight_cache_bytes": 0}
        config = self._config.model_copy(update={"engine": self._engine.model_copy(update=changes)})
        return self._served.offer(load_beside(self._served.engine, config, unload))


class HiddenVersions:
    """Hidden-state drafters of the size of the one in ``folder``. Creating this blocks."""

    def __init__(self, config: DraftConfig, target: str, folder: Path) -> None:
        self._config = config
        self._target = target
        self.size = _hidden_size(config, folder)

    @asynccontextmanager
    async def prepared(self, folder: Path) -> AsyncIterator[Build]:
        await asyncio.to_thread(resolver.resolve, self._target)  # a download would hold up the engine thread's drafts
        yield partial(self._build, folder)

    def _build(self, folder: Path, tokens: int, _: ExitStack) -> OfferedDrafter:
        changes = {"checkpoint": str(folder), "target": self._target, "context_tokens": tokens}
        config = self._config.model_copy(update={"hidden": self._config.hidden.model_copy(update=changes)})
        return build_hidden(checkpoint_kind(folder, "learn_folder"), config, lambda _: None)


def _has_block_drafter(config: DraftConfig) -> bool:
    return not set(TRAINABLE_DRAFTERS).isdisjoint(drafter_names(config))


def _hidden_size(config: DraftConfig, folder: Path) -> VersionSize:
    from paceline.drafters.hidden.checkpoint import read_config  # noqa: PLC0415  # imports torch

    settings, shape = config.hidden, read_config(folder)
    estimate = footprint(resolver.LocalModel(folder, ""), settings.dtype)
    # The rows of the target's embedding and LM head that it cannot share.
    if not _has_block_drafter(config):
        num_rows = shape.vocab_size + shape.draft_vocab_size
    else:
        num_rows = 0 if shape.draft_vocab_size == shape.vocab_size else shape.draft_vocab_size
    weight_bytes = estimate.weights + num_rows * estimate.features_per_token
    return VersionSize(settings.device, weight_bytes, estimate.kv_per_token, settings.context_tokens)
