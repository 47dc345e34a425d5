"""Decides what a local cluster runs before it starts: its models, their devices and their memory."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from paceline.common.config.verifier import PINNED_BYTES_PER_S
from paceline.common.runtime.programs.command import Progress
from paceline.common.types.capabilities import NATIVE
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.workers import AUTO
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.loader.footprint import file_bytes
from paceline.engine.loader.resolver import LocalModel
from paceline.local import vllm_launch
from paceline.local.auto_draft import choose_draft, choose_draft_model, is_choice_open
from paceline.local.checkpoint import Checkpoint
from paceline.local.context_length import check_context_length
from paceline.local.draft_choice import without_draft_model
from paceline.local.drafter_trial import Expectation, is_too_slow
from paceline.local.early_merge import merging_expected_draft
from paceline.local.gpu.engine_choice import choose_engine, gguf_obstacle, require_vllm
from paceline.local.gpu.inventory import VISIBLE_DEVICES, Inventory, find_gpus
from paceline.local.gpu.memory import DoesNotFit
from paceline.local.gpu.placement import place
from paceline.local.gpu.plan import GpuPlan, plan_for_start, plan_gpus
from paceline.local.gpu.remedies import Remedies
from paceline.local.learning import learning_defaults, learning_notes
from paceline.local.memory import MemoryPlan, plan_memory, plan_pinned_memory
from paceline.local.preflight import fetch_weights, locate_models, needs_translation, warn_about_large_draft
from paceline.local.spec import NO_MODEL, ClusterSpec, Configurations
from paceline.local.threads import ThreadBudget, model_limits
from paceline.vllm_adapter import release

_SLOWEST_LOAD_BYTES_PER_S = 1 << 20  # weights are hashed, checked, packed and timed, perhaps from a network disk
_VLLM_START_S = 1800.0  # whatever the model's size, a first start compiles kernels and captures CUDA graphs


@dataclass(frozen=True, slots=True)
class Trial:
    """A drafter whose acceptance rate is being watched, and the inputs for choosing its replacement."""

    drafter: str
    expectation: Expectation | None
    requested: ClusterSpec
    fetched: Mapping[str, LocalModel]
    available_bytes: int  # before any worker started
    progress: Progress


class ClusterPlanner:
    """Turns a requested specification into the settings and environments of the processes."""

    def __init__(self, spec: ClusterSpec) -> None:
        self.spec = spec
        self.configurations = self._requested = Configurations(spec)
        self.memory: MemoryPlan = {}
        self.environments: dict[str, dict[str, str]] = {}  # by process name
        self.draft_values: dict[str, Any] = {}  # their devices, as numbered in their environment
        self.drafts_start_first = False
        self.learning: dict[str, dict[str, Any]] = {}  # default settings, by service
        self.trial: Trial | None = None
        self.start_timeout_s = spec.start_timeout_s  # per process; ``prepare`` extends it for large models
        self._located: dict[str, LocalModel] = {}  # by name
        self._choice: tuple[ClusterSpec, Progress] | None = None  # from which an automatic drafter was chosen
        self._is_prepared = False

    @property
    def ready_timeout_s(self) -> float:
        configs = self.configurations
        return self.start_timeout_s + (_VLLM_START_S if configs.uses_vllm or configs.drafts_with_vllm else 0)

    @property
    def target(self) -> LocalModel | None:
        """The verifiers' model. None if it is fake, or before ``prepare``."""
        return self._located.get(self.configurations.verifier.engine.model)

    @cached_property
    def _inventory(self) -> Inventory:
        return find_gpus()

    @property
    def uses_gpus(self) -> bool:
        return self.configurations.uses_vllm and not vllm_launch.runs_on_cpu(release.installed_release())

    @property
    def _may_leave_vllm(self) -> bool:
        """Whether the target is a quantised GGUF file, for which the user has named no engine."""
        return not self._requested.uses_vllm and self.target is not None and self.target.is_block_quantised

    def prepare(self, progress: Progress) -> None:
        """Download and check the models, and divide memory among the workers. Blocks.

        If the engine or the draft model is `auto`, this replaces it in ``spec`` by the chosen one.

        Raises:
            InvalidRequest: the specification is wrong, memory or GPUs are short, or the supported vLLM release is
                needed and missing.
            Unavailable: a model cannot be downloaded.
        """
        self.configurations.check()
        if self.spec.learn:
            learning_defaults(self.configurations)  # wrong settings must fail before any download
        self._choose_engine(progress)
        self._check_gguf(progress)
        try:
            fetched = self._plan_models(progress)
        except DoesNotFit as error:
            if not self._may_leave_vllm:
                raise
            shortage = f"vLLM would need {error.expected}, which has {error.got}"
            progress(f"engine: native after all, which keeps the GGUF file quantised; {shortage}")
            self._use(replace(self.spec, engine=NATIVE))
            fetched = self._plan_models(progress)
        self._plan_processes(fetched, progress)

    @property
    def has_automatic_head(self) -> bool:
        """Whether the verifiers run a head on vLLM that the user did not ask for."""
        return self.trial is not None and self.configurations.uses_vllm

    def drop_drafter(self, failure: str) -> bool:
        """After a verifier failed to start, plan again without an automatic drafter that may be the cause.

        A head gives way to the next best drafter. Returns False if there is nothing to drop. Blocks, and raises as
        ``prepare``.
        """
        if self._choice is None:
            return False
        requested, progress = self._choice
        if self.has_automatic_head:
            progress(f"warning: {failure}; starting again without the head")
        elif self.drafts_start_first:  # it has taken memory of a verifier's GPU
            progress(f"warning: {failure}; starting again without the draft model")
            requested = without_draft_model(requested)
        else:
            return False
        self._use(requested)
        self.trial = None
        self._choice = None
        self.draft_values = {}
        self._plan_processes(self._plan_models(progress, vllm_heads=False), progress)
        return True

    def _plan_processes(self, fetched: dict[str, LocalModel], progress: Progress) -> None:
        available = available_bytes()
        if self.uses_gpus:
            self._apply(self._plan_gpus(self.spec, self._located | fetched), progress)
            self.memory |= plan_pinned_memory(self.spec, fetched, self.memory, available)
        self._plan_learning(progress)
        self._limit_threads(fetched)
        load_bytes = sum(map(file_bytes, fetched.values())) * max(self.spec.verifiers, self.spec.drafts)
        self.start_timeout_s = self.spec.start_timeout_s + load_bytes // _SLOWEST_LOAD_BYTES_PER_S
        if self.uses_gpus:
            self.start_timeout_s += available // PINNED_BYTES_PER_S
        self._is_prepared = True

    def complete(self) -> None:
        """Make the decisions that a start needs and ``prepare`` has not made. Blocks, and raises as ``prepare``."""
        self.configurations.check()
        if not self._is_prepared and (self.spec.has_auto_draft or self.spec.engine == AUTO or self.uses_gpus):
            self.prepare(lambda line: None)
        self._plan_learning(lambda line: None)

    def replace_drafter(self, trial: Trial, speedup: float) -> bool:
        """Choose a draft model in place of the drafter on trial, unless none beats its ``speedup``. Blocks."""
        target = trial.fetched[self.configurations.models()[0]]
        choice = choose_draft_model(trial.requested, target, trial.available_bytes, trial.progress)
        if not is_too_slow(speedup, choice.speedup):
            trial.progress(f"draft: keeping {trial.drafter}, since no faster draft model can be used")
            return False
        self.memory = plan_memory(choice.spec, {**trial.fetched, **choice.fetched}, trial.available_bytes)
        self._use(choice.spec)
        self._limit_threads({**trial.fetched, **choice.fetched})
        trial.progress(f"draft: switching to {choice.summary}")
        return True

    def _check_gguf(self, progress: Progress) -> None:
        """Leave vLLM, or raise InvalidRequest, if the target is a GGUF file that it cannot run."""
        name = self.configurations.verifier.engine.model
        if not self.configurations.uses_vllm:
            return
        self._located |= locate_models([name], progress)
        if name not in self._located or not (obstacle := gguf_obstacle(self._located[name])):
            return
        if self._requested.uses_vllm:
            problem = f"vLLM cannot run this model: {obstacle}"
            raise InvalidRequest("--engine", problem=problem, hint=f"use --engine {NATIVE}")
        progress(f"engine: native after all: {obstacle}")
        self._use(replace(self.spec, engine=NATIVE))

    def _choose_engine(self, progress: Progress) -> None:
        if self.spec.engine == AUTO and not self.configurations.overrides("verifier", "engine.name"):
            self._use(replace(self.spec, engine=choose_engine(self.spec, self._inventory, progress)))
        if self.configurations.uses_vllm:
            release.require_supported(release.installed_release())
        if self.uses_gpus:
            require_vllm(self.configurations, self._inventory, progress)
            # Locating a GGUF file downloads it, so count the GPUs first.
            args = self.configurations.verifier.engine.vllm.args
            place(self._inventory.gpus, self.spec.verifiers, args, {}, avoid_drafters=False)

    def _plan_models(self, progress: Progress, *, vllm_heads: bool = True) -> dict[str, LocalModel]:
        """Choose the draft, and return the downloaded models by name."""
        requested = self.spec
        if is_choice_open(requested):
            # The target comes first, so that no draft is downloaded for one that is refused.
            with merging_expected_draft(self.configurations, progress):
                fetched = self._fetch_models(without_draft_model(requested), progress)
            available = available_bytes()
            gpus = self._inventory.gpus if self.uses_gpus else ()
            target = fetched.get(self.configurations.models()[0])
            choice = choose_draft(requested, target, available, progress, gpus, vllm_heads=vllm_heads)
            self._use(choice.spec)
            self._choice = (requested, progress) if choice.on_trial or choice.fetched else None
            progress(f"draft: {choice.summary}")
            fetched |= choice.fetched
            placed = self._plan_gpus(self.spec, self._located | fetched).spec if self.uses_gpus else self.spec
            self.memory = plan_memory(placed, fetched, available)
            if choice.on_trial:
                self.trial = Trial(choice.on_trial, choice.expectation, requested, fetched, available, progress)
        else:
            if requested.has_auto_draft:
                self._use(replace(requested, draft_model=NO_MODEL))
            fetched = self._fetch_models(self.spec, progress)
        return fetched

    def _limit_threads(self, models: Mapping[str, LocalModel]) -> None:
        """Fit the default thread counts to the models' sizes. This must follow the last change of ``spec``."""
        limits = model_limits(self.configurations.engines(), models)
        self.configurations = Configurations(self.spec, ThreadBudget(limits))

    def _plan_learning(self, progress: Progress) -> None:
        if self.spec.learn and not self.learning:
            self.learning = learning_defaults(self.configurations, self._requested)
            for note in learning_notes(self.configurations, self.learning["learner"]):
                progress(f"learning: {note}")

    def _use(self, spec: ClusterSpec) -> None:
        configurations = Configurations(spec)
        configurations.check()
        self.spec, self.configurations = spec, configurations

    def _fetch_models(self, spec: ClusterSpec, progress: Progress) -> dict[str, LocalModel]:
        """Check everything that can be checked without weights, then download them. Blocks."""
        configs = Configurations(spec)
        self._located |= locate_models([name for name in configs.models() if name not in self._located], progress)
        located = {name: self._located[name] for name in configs.models() if name in self._located}
        engines = configs.engines()
        if target := located.get(engines["verifier"].model):
            check_context_length(configs.verifier.engine, target)
            if configs.uses_vllm and target.is_block_quantised:
                progress("engine: vLLM needs the GGUF file expanded to 16 bits, on disk and on the GPU")
        if self.uses_gpus:
            if head := vllm_launch.head_model(configs.verifier.engine.vllm.args):
                self._located |= locate_models([head], progress)
            spec = self._plan_gpus(spec, self._located).spec  # a draft model on a GPU needs no host memory
        if "draft" in engines:
            if needs_translation(engines["draft"].model, engines["verifier"].model, located):
                progress(f"draft: {engines['draft'].model} has another tokenizer, so its drafts are translated")
            if not configs.uses_vllm:
                warn_about_large_draft(engines["draft"], engines["verifier"], located, progress)
        self.memory = plan_memory(spec, located, available_bytes())
        if configs.uses_vllm:
            del engines["verifier"]
        return fetch_weights(located, [engine.model for engine in engines.values()], progress)

    def _plan_gpus(self, spec: ClusterSpec, located: Mapping[str, LocalModel]) -> GpuPlan:
        models = {name: Checkpoint.read(model) for name, model in located.items()}
        try:
            return (plan_gpus if self._may_leave_vllm else plan_for_start)(spec, models, self._inventory.gpus)
        except DoesNotFit as error:
            raise Remedies(spec, models, self._inventory.gpus).added_to(error, located, available_bytes()) from None

    def _apply(self, plan: GpuPlan, progress: Progress) -> None:
        self._use(plan.spec)
        placement = plan.placement
        self.environments = placement.environments(self.spec.drafts)
        if placement.only_draft_gpu:
            self.draft_values = {section: {"device": "cuda"} for section in placement.drafters}
        # vLLM counts what other processes allocate during its start as its own, and so would size its cache by chance.
        self.drafts_start_first = placement.is_shared
        for name, environment in self.environments.items():
            progress(f"{name}: {VISIBLE_DEVICES}={environment[VISIBLE_DEVICES]}")
        for note in plan.notes:
            progress(note)
