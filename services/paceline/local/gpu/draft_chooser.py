"""``--draft-model auto`` on vLLM: the model's own head, or else the fastest usable head or draft model, or neither."""

from collections.abc import Sequence
from dataclasses import replace

from paceline.common.types.messages import HEAD
from paceline.engine.loader import names
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.local import catalogue
from paceline.local.draft_choice import (
    DESCRIPTIONS,
    DraftChoice,
    lookups_only,
    merged_adapter,
    own_head_summary,
    with_draft_model,
    without_draft_model,
)
from paceline.local.draft_downloads import Fetcher, Unusable
from paceline.local.gpu.drafts import GpuDrafts
from paceline.local.gpu.inventory import Gpu
from paceline.local.gpu.own_head import OwnHead, find_own_head
from paceline.local.gpu.plan import with_default_draft_tokens
from paceline.local.gpu.speedup import HEAD_KINDS
from paceline.local.spec import ClusterSpec, Configurations
from paceline.local.vllm_launch import configures_head

_ASSISTANT_METHOD = "mtp"


class VllmDraftChooser:
    def __init__(
        self, spec: ClusterSpec, target: LocalModel, gpus: Sequence[Gpu], fetcher: Fetcher, progress: Progress
    ) -> None:
        self._spec = spec
        self._plain = without_draft_model(spec)
        self._verifier = Configurations(spec).verifier
        self._target = target
        self._drafts = GpuDrafts(self._plain, target, gpus)
        self._fetcher = fetcher
        self._progress = progress

    def choose(self, *, heads: bool, draft_models: bool = True) -> DraftChoice:
        """Download the choice if need be. Blocks."""
        verifier = self._verifier
        if configures_head(verifier.engine.vllm.args):
            return DraftChoice(self._plain, "the head that vLLM's arguments name, and lookups")
        needs_hidden_states = verifier.projectors or verifier.initial_projector or self._spec.learn
        heads = heads and not needs_hidden_states and self._spec.drafter_checkpoint is None
        if heads and (own := self.own_head()):
            return own
        if not self._drafts.is_memory_known:
            return lookups_only(self._spec, "it is not known whether the GPU has room for a draft model")
        wants_draft_model = Configurations(self._spec).overrides("draft", "engine.device")
        return self._fastest(heads=heads and not wants_draft_model, draft_models=draft_models)

    def _fastest(self, *, heads: bool, draft_models: bool) -> DraftChoice:
        configs = Configurations(replace(self._spec, draft_model=names.DEMO))  # all get the same settings
        runs_on_vllm = configs.draft_model_wants_gpu or configs.drafts_with_vllm
        for drafter, speedup in self._drafts.ranked(heads=heads, draft_models=draft_models and runs_on_vllm):
            try:
                if isinstance(drafter, catalogue.PublishedDrafter):
                    return self._published_head(drafter, speedup)
                return self._draft_model(drafter, speedup)
            except Unusable as reason:
                self._progress(f"draft: skipping {names.parse(drafter.model).model_id}: {reason}")
        if not draft_models:
            return lookups_only(self._spec, "no head can be used, and a draft model needs a GPU of its own")
        if runs_on_vllm:
            return lookups_only(self._spec, "no usable head or draft model is expected to pay off on this GPU")
        too_slow = "with these settings a draft model would not run on vLLM, and so be too slow for a GPU"
        return lookups_only(self._spec, too_slow)

    def own_head(self) -> DraftChoice | None:
        if head := find_own_head(self._target.folder):
            return self._with_head(self._plain, head, own_head_summary(head.method, self._fetcher.none_option))
        if (assistant := catalogue.assistant(self._verifier.engine.model)) is None:
            return None
        try:
            return self._separate_head(assistant, _ASSISTANT_METHOD, f"{assistant}, the model's own head, and lookups")
        except Unusable as reason:
            self._progress(f"draft: skipping {assistant}: {reason}")
            return None

    def _published_head(self, head: catalogue.PublishedDrafter, speedup: float) -> DraftChoice:
        summary = f"{head.model}, a head that was trained for this model, {self._estimate(speedup)}"
        return self._separate_head(head.model, head.kind, summary)

    def _separate_head(self, name: str, method: str, summary: str) -> DraftChoice:
        """Raises Unusable."""
        model = self._fetcher.fetch(name, has_tokenizer=False)
        named = self._plain.with_engine_args(f"--spec-model={name}")
        choice = self._with_head(named, OwnHead(method, HEAD_KINDS[method].num_tokens), summary)
        self._drafts.require_room(choice.spec, name, model)
        return replace(choice, fetched={name: model})

    def _with_head(self, spec: ClusterSpec, head: OwnHead, summary: str) -> DraftChoice:
        # Any other head drafts only the tokens that pay, so a higher limit costs nothing.
        if HEAD_KINDS[head.method].drafts_at_once or self._drafts.has_states:
            spec = with_default_draft_tokens(spec, head.num_tokens)
        spec = spec.with_engine_args(f"--spec-method={head.method}")
        return DraftChoice(spec, summary, on_trial=HEAD, expectation=self._drafts.expectation(head.method))

    def _draft_model(self, entry: catalogue.CatalogueDraft, speedup: float) -> DraftChoice:
        """Raises Unusable."""
        self._drafts.require_room(replace(self._spec, draft_model=entry.model), entry.model, entry.shape)
        model = self._fetcher.fetch(entry.model)
        model = merged_adapter(self._fetcher.adapted(self._target, model), self._progress) or model
        summary = f"{model.model_id}, {DESCRIPTIONS[entry.kind]}, {self._estimate(speedup)}"
        choice = with_draft_model(self._spec, model, summary, entry.model)
        self._drafts.require_room(choice.spec, str(choice.spec.draft_model), model)  # it may be larger than listed
        return choice

    def _estimate(self, speedup: float) -> str:
        return (
            f"for an estimated {speedup:.1f} times the decoding speed of one request, at an assumed acceptance rate; "
            f"{self._fetcher.none_option} starts without it"
        )
