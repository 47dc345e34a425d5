"""Decides what a local cluster runs before it starts: its models, their devices and their memory."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.loader.footprint import file_bytes
from paceline.engine.loader.resolver import LocalModel
from paceline.local import vllm_launch
from paceline.local.auto_draft import choose_draft, choose_draft_model, is_choice_open, without_draft_model
from paceline.local.learning import learning_defaults, learning_notes
from paceline.local.memory import MemoryPlan, plan_memory
from paceline.local.preflight import fetch_weights, locate_models, needs_translation, warn_about_large_draft
from paceline.local.spec import NO_MODEL, ClusterSpec, Configurations
from paceline.local.threads import ThreadBudget, model_limits
from paceline.runtime.command import Progress
from paceline.vllm_adapter import release

_SLOWEST_LOAD_BYTES_PER_S = 1 << 20  # weights are hashed, checked, packed and timed, perhaps from a network disk
_VLLM_START_S = 1800.0  # whatever the model's size, a first start compiles kernels and captures CUDA graphs


@dataclass(frozen=True, slots=True)
class Trial:
    """A drafter whose acceptance rate is being watched, and the inputs for choosing its replacement."""

    drafter: str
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

    @property
    def ready_timeout_s(self) -> float:
        configs = self.configurations
        return self.start_timeout_s + (_VLLM_START_S if configs.uses_vllm or configs.drafts_with_vllm else 0)

    def prepare(self, progress: Progress) -> None:
        """Download and check the models, and divide memory among the workers. Blocks.

        If the draft model is `auto`, this replaces it in ``spec`` by the chosen one.

        Raises:
            InvalidRequest: the specification is wrong, memory or GPUs are short, or the supported vLLM release is
                needed and missing.
            Unavailable: a model cannot be downloaded.
        """
        self.configurations.check()
        if self.spec.learn:
            learning_defaults(self.configurations)  # wrong settings must fail before any download
        self._place_draft_model(progress)
        requested = self.spec
        if is_choice_open(requested):
            # The target comes first, so that no draft is downloaded for one that is refused.
            fetched = self._fetch_models(without_draft_model(requested), progress)
            available = available_bytes()
            choice = choose_draft(requested, fetched.get(self.configurations.models()[0]), available, progress)
            self._use(choice.spec)
            progress(f"draft: {choice.summary}")
            fetched |= choice.fetched
            self.memory = plan_memory(self.spec, fetched, available)
            if choice.on_trial:
                self.trial = Trial(choice.on_trial, requested, fetched, available, progress)
        else:
            if requested.has_auto_draft:
                self._use(replace(requested, draft_model=NO_MODEL))
            fetched = self._fetch_models(self.spec, progress)
        self._plan_learning(progress)
        self._limit_threads(fetched)
        load_bytes = sum(map(file_bytes, fetched.values())) * max(self.spec.verifiers, self.spec.drafts)
        self.start_timeout_s = self.spec.start_timeout_s + load_bytes // _SLOWEST_LOAD_BYTES_PER_S

    def complete(self) -> None:
        """Make the decisions that a start needs and ``prepare`` has not made. Blocks, and raises as ``prepare``."""
        self.configurations.check()
        if self.spec.has_auto_draft:
            self.prepare(lambda line: None)
        elif self.configurations.uses_vllm and not self.environments:
            self._place_draft_model(lambda line: None)
            self._plan_vllm(self.configurations, lambda line: None)
        self._plan_learning(lambda line: None)

    def replace_drafter(self, trial: Trial) -> None:
        """Choose a draft model in place of the drafter that failed its trial. Blocks."""
        target = trial.fetched[self.configurations.models()[0]]
        choice = choose_draft_model(trial.requested, target, trial.available_bytes, trial.progress)
        self.memory = plan_memory(choice.spec, {**trial.fetched, **choice.fetched}, trial.available_bytes)
        self._use(choice.spec)
        self._limit_threads({**trial.fetched, **choice.fetched})
        trial.progress(f"draft: switching to {choice.summary}")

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
        if configs.uses_vllm:
            self._plan_vllm(configs, progress)
        located = locate_models(configs.models(), progress)
        engines = configs.engines()
        if "draft" in engines:
            if needs_translation(engines["draft"].model, engines["verifier"].model, located):
                progress(f"draft: {engines['draft'].model} has another tokenizer, so its drafts are translated")
            if not configs.uses_vllm:
                warn_about_large_draft(engines["draft"], engines["verifier"], located, progress)
        self.memory = plan_memory(spec, located, available_bytes())
        if configs.uses_vllm:
            del engines["verifier"]
        return fetch_weights(located, [engine.model for engine in engines.values()], progress)

    def _place_draft_model(self, progress: Progress) -> None:
        """Move the draft model to a GPU that vLLM's verifiers leave free. Blocks."""
        spec, configs = self.spec, self.configurations
        if not configs.draft_model_wants_gpu or vllm_launch.runs_on_cpu(release.installed_release()):
            return
        device = vllm_launch.spare_device(vllm_launch.visible_gpus(), spec.verifiers, configs.verifier.engine.vllm.args)
        if device is not None and configs.draft_devices() == {"cpu"}:
            self._use(replace(spec, settings=(*spec.settings, f"draft.engine.device={device}")))
        else:
            share = "--set draft.engine.device=cuda -- --gpu-memory-utilization=0.7"
            progress(f"draft: the draft model runs on the CPU; to share a GPU, add {share}")

    def _plan_vllm(self, configs: Configurations, progress: Progress) -> None:
        """Check vLLM's release and divide the GPUs among the workers. Blocks."""
        installed = release.installed_release()
        release.require_supported(installed)
        if vllm_launch.runs_on_cpu(installed):
            return
        gpus = vllm_launch.visible_gpus()
        shares = vllm_launch.divide_gpus(
            gpus, self.spec.verifiers, configs.verifier.engine.vllm.args, configs.draft_devices()
        )
        if not gpus:
            progress("warning: found no NVIDIA GPU; vLLM will fail unless it was built for another device")
        visible = {f"verifier-{index}": share for index, share in enumerate(shares)}
        devices = {section: name for section, name in configs.draft_device_by_section().items() if name != "cpu"}
        draft_gpus = vllm_launch.gpus_of(gpus, devices.values())
        if draft_gpus and len(set(devices.values())) == 1:  # otherwise CUDA also takes memory on the first GPU
            visible |= {f"draft-{index}": draft_gpus[0] for index in range(self.spec.drafts)}
            self.draft_values = {section: {"device": "cuda"} for section in devices}
        # vLLM counts what other processes allocate during its start as its own, and so would size its cache by chance.
        self.drafts_start_first = not set(draft_gpus).isdisjoint(",".join(shares or gpus).split(","))
        for name, share in visible.items():
            self.environments[name] = {vllm_launch.VISIBLE_DEVICES: share}
            progress(f"{name}: {vllm_launch.VISIBLE_DEVICES}={share}")
