"""Tells ``--draft-model auto`` which drafters are expected to pay beside a vLLM verifier, and which fit."""

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import NamedTuple

from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel
from paceline.local import catalogue
from paceline.local.checkpoint import Checkpoint
from paceline.local.draft_downloads import Unusable
from paceline.local.draft_ranking import MIN_GAIN, DraftOption
from paceline.local.drafter_trial import Expectation
from paceline.local.gpu.cards import Card, card_of
from paceline.local.gpu.inventory import Gpu
from paceline.local.gpu.memory import DoesNotFit
from paceline.local.gpu.model_size import model_size
from paceline.local.gpu.placement import by_free_memory
from paceline.local.gpu.plan import plan_for_start, plan_gpus
from paceline.local.gpu.speedup import head_drafting, model_drafting
from paceline.local.gpu.step_time import GpuModel
from paceline.local.memory import MIN_TOKENS_WITH_DRAFT
from paceline.local.spec import ClusterSpec, Configurations
from paceline.local.vllm_launch import num_ranks

_NO_ROOM = "it would leave too little GPU memory for the context"


class Candidate(NamedTuple):
    drafter: catalogue.PublishedDrafter | catalogue.CatalogueDraft
    speedup: float  # of decoding one request on each verifier, at an assumed acceptance rate


class GpuDrafts:
    def __init__(self, plain: ClusterSpec, target: LocalModel, gpus: Sequence[Gpu]) -> None:
        """``plain`` has no draft model, and is known to fit."""
        self._engine = Configurations(plain).verifier.engine
        self._verifiers = plain.verifiers
        self._located = target
        self._gpus = gpus
        self._models = {self._engine.model: Checkpoint.read(target)}
        self._alone = plan_for_start(plain, self._models, gpus).division if gpus else None

    @property
    def is_memory_known(self) -> bool:
        return self._alone is not None

    @property
    def has_states(self) -> bool:
        """Whether each request reserves a recurrent state for each draft token."""
        engine = self._engine
        return model_size(self._models[engine.model], engine.dtype, engine.vllm.args).state_bytes > 0

    def ranked(self, *, heads: bool, draft_models: bool) -> list[Candidate]:
        """Return the published heads and the siblings that are expected to pay, the fastest first.

        A draft model with another tokenizer would synchronise with the host at every token, so none is considered.
        """
        engine = self._engine
        published = catalogue.published_heads(engine.model) if heads else ()
        found = [Candidate(head, head_drafting(self._target, head.kind).speedup()) for head in published]
        for entry in catalogue.siblings(engine.model) if draft_models else ():
            option = DraftOption(entry.model, entry.kind, entry.shape.footprint(engine.dtype, ""))
            drafting = model_drafting(
                self._target, option, engine.vllm.num_speculative_tokens, self._spare_card, self._verifiers
            )
            found.append(Candidate(entry, drafting.speedup()))
        return sorted((one for one in found if one.speedup >= MIN_GAIN), key=lambda one: -one.speedup)

    def expectation(self, method: str) -> Expectation | None:
        """Return what to judge a head by, if its speed can be estimated."""
        if self._alone is None:
            return None
        rival = max((one.speedup for one in self.ranked(heads=False, draft_models=True)), default=1.0)
        return Expectation(head_drafting(self._target, method).speedup, rival)

    @cached_property
    def _target(self) -> GpuModel:
        assert self._alone is not None
        rank = self._alone.usages[0]
        ranks = num_ranks(self._engine.vllm.args)
        size = replace(footprint(self._located, self._engine.dtype), weights=ranks * rank.weights)
        return GpuModel(size, card_of(rank.gpu), ranks)

    @property
    def _spare_card(self) -> Card | None:
        assert self._alone is not None
        taken = {usage.gpu for usage in self._alone.usages}
        return next((card_of(gpu) for gpu in by_free_memory(self._gpus) if gpu not in taken), None)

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
