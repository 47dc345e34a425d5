"""Tells ``--draft-model auto`` which draft models are expected to pay beside a vLLM verifier, and which fit."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel
from paceline.local import catalogue
from paceline.local.checkpoint import Checkpoint
from paceline.local.draft_downloads import Unusable
from paceline.local.draft_ranking import MIN_GAIN, DraftOption
from paceline.local.gpu.inventory import Gpu
from paceline.local.gpu.memory import DoesNotFit
from paceline.local.gpu.plan import plan_gpus
from paceline.local.gpu.step_time import draft_gain
from paceline.local.memory import MIN_TOKENS_WITH_DRAFT
from paceline.local.spec import ClusterSpec, Configurations

_NO_ROOM = "it would leave too little GPU memory for the context"


class GpuDrafts:
    def __init__(self, plain: ClusterSpec, target: LocalModel, gpus: Sequence[Gpu]) -> None:
        """``plain`` has no draft model, and is known to fit."""
        self._engine = Configurations(plain).verifier.engine
        self._target = target
        self._gpus = gpus
        self._models = {self._engine.model: Checkpoint.read(target)}
        self._alone = plan_gpus(plain, self._models, gpus).division if gpus else None

    @property
    def is_memory_known(self) -> bool:
        return self._alone is not None

    def worthwhile(self) -> list[tuple[catalogue.CatalogueDraft, float]]:
        """Return siblings with their gains, the smallest first. Another tokenizer would synchronise at every token."""
        assert self._alone is not None
        rank = self._alone.usages[0]
        target = replace(footprint(self._target, self._engine.dtype), weights=rank.weights)
        found = []
        for entry in catalogue.siblings(self._engine.model):
            option = DraftOption(entry.model, entry.kind, entry.shape.footprint(self._engine.dtype, ""))
            gain = draft_gain(target, option, rank.gpu, self._engine.vllm.num_speculative_tokens)
            if gain >= MIN_GAIN:
                found.append((entry, gain))
        return found

    def require_room(self, spec: ClusterSpec, name: str, drafter: LocalModel | catalogue.Shape) -> None:
        """Raise Unusable if the drafter that ``spec`` calls ``name`` is known to leave no useful context."""
        if self._alone is None:
            return
        checkpoint = Checkpoint.read(drafter) if isinstance(drafter, LocalModel) else _listed(drafter)
        try:
            division = plan_gpus(spec, {**self._models, name: checkpoint}, self._gpus).division
        except DoesNotFit as error:
            raise Unusable(_NO_ROOM) from error
        useful = min(self._alone.context, MIN_TOKENS_WITH_DRAFT)
        if division is not None and min(division.context, division.draft_tokens) < useful:
            raise Unusable(_NO_ROOM)


def _listed(shape: catalogue.Shape) -> Checkpoint:
    return Checkpoint({"num_hidden_layers": shape.layers, "head_dim": shape.key_width}, shape.millions * 10**6)
