"""Finds settings with which a refused cluster would fit. Each is put through the plan before it is suggested."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from paceline.common.types.capabilities import NATIVE
from paceline.common.types.errors import InvalidRequest
from paceline.engine.kv_cache.capacity import format_bytes
from paceline.engine.loader.resolver import LocalModel
from paceline.local import vllm_launch
from paceline.local.gpu.inventory import Gpu
from paceline.local.gpu.memory import Division, DoesNotFit
from paceline.local.gpu.model_size import FOUR_BIT_BYTES, quantised_bytes
from paceline.local.gpu.plan import Checkpoints, plan_gpus
from paceline.local.memory import plan_memory
from paceline.local.spec import NO_MODEL, ClusterSpec, Configurations

_MAX_SUGGESTIONS = 3
_SHARES = tuple(percent / 100 for percent in range(95, 0, -5))


@dataclass(frozen=True, slots=True)
class _Change:
    """A changed specification, with the options and vLLM arguments that the user would have to add."""

    spec: ClusterSpec
    options: tuple[str, ...] = ()
    args: tuple[str, ...] = ()

    def with_option(self, option: str, spec: ClusterSpec) -> _Change:
        return _Change(spec, (*self.options, option), self.args)

    def with_arg(self, arg: str) -> _Change:
        return _Change(self.spec.with_engine_args(arg), self.options, (*self.args, arg))

    @property
    def size(self) -> int:
        return len(self.options) + len(self.args)

    def __str__(self) -> str:
        words = (*self.options, "--", *self.args) if self.args else self.options
        return f"`{' '.join(words)}`"


class Remedies:
    def __init__(self, spec: ClusterSpec, models: Checkpoints, gpus: Sequence[Gpu]) -> None:
        self._spec = spec
        self._configs = Configurations(spec)
        self._engine = self._configs.verifier.engine
        self._models = models
        self._gpus = gpus

    def added_to(self, error: DoesNotFit, located: Mapping[str, LocalModel], host_bytes: int) -> DoesNotFit:
        changes = sorted(filter(None, map(self._completed, self._changes())), key=lambda change: change.size)
        remedies = [str(change) for change in changes if change.size == changes[0].size][:_MAX_SUGGESTIONS]
        if self._fits(self._spec, gpus=[replace(gpu, free_bytes=gpu.total_bytes) for gpu in self._gpus]):
            used = format_bytes(error.usage.gpu.total_bytes - error.usage.gpu.free_bytes)
            remedies.append(f"the {used} that other processes hold")
        remedies += [*self._quantised_checkpoint(), *self._native_engine(located, host_bytes)]
        larger = f"use a smaller model, or a GPU with {format_bytes(error.usage.total)} free"
        hint = f"it would fit with {', or with '.join(remedies)}" if remedies else larger
        return DoesNotFit(error.usage, error.context, hint)

    def _changes(self) -> list[_Change]:
        """Return every combination of fewer drafters, more GPUs and smaller weights."""
        args = self._engine.vllm.args
        changes = [_Change(self._spec)]
        if (without := self._without_gpu_drafters()).size:
            changes.append(without)
        sizes = range(vllm_launch.tensor_parallel_size(args) + 1, len(self._gpus) // self._spec.verifiers + 1)
        powers_of_two = [size for size in sizes if size.bit_count() == 1]
        changes += [one.with_arg(f"--tensor-parallel-size={size}") for size in powers_of_two for one in changes]
        if vllm_launch.max_num_seqs(args):
            changes += [one.with_arg("--max-num-seqs=16") for one in changes]
        if not self._models[self._engine.model].quantised_bytes:
            changes += [one.with_arg("--quantization=fp8") for one in changes]
        return changes

    def _without_gpu_drafters(self) -> _Change:
        change = _Change(self._spec)
        for section, device in self._configs.draft_device_by_section().items():
            if device == "cpu" and not (section == "engine" and self._configs.draft_model_wants_gpu):
                continue
            spec = replace(change.spec, draft_model=NO_MODEL, draft_weights=None)
            if section == "engine" and "draft" not in Configurations(spec).engines():
                change = change.with_option(f"--draft-model {NO_MODEL}", spec)
            else:
                setting = f"draft.{section}.device=cpu"
                change = change.with_option(f"--set {setting}", change.spec.with_settings(setting))
        return change

    def _completed(self, change: _Change) -> _Change | None:
        """Make the change fit, if need be with another share of the GPU or a shorter context than the user gave."""
        args = self._engine.vllm.args
        variants = [change]
        if vllm_launch.utilization(args):
            variants += [change.with_arg(f"--gpu-memory-utilization={share}") for share in _SHARES]
        fitting = next((variant for variant in variants if self._fits(variant.spec)), None)
        if fitting or not vllm_launch.context_length(args):
            return fitting
        return next(filter(None, map(self._with_shorter_context, variants)), None)

    def _with_shorter_context(self, change: _Change) -> _Change | None:
        division = self._fits(change.spec.with_engine_args("--max-model-len=auto"))
        if division is None:
            return None
        tokens = division.context
        ours = change.with_option(f"--max-model-len {tokens}", replace(change.spec, max_model_len=tokens))
        vllms = change.with_arg(f"--max-model-len={tokens}")  # needed if the user's is among vLLM's arguments
        return next((variant for variant in (ours, vllms) if self._fits(variant.spec)), None)

    def _quantised_checkpoint(self) -> Iterator[str]:
        target = self._models[self._engine.model]
        smaller = replace(target, quantised_bytes=quantised_bytes(target, FOUR_BIT_BYTES))
        if not target.quantised_bytes and self._fits(self._spec, {**self._models, self._engine.model: smaller}):
            yield "a 4-bit checkpoint (AWQ or GPTQ)"

    def _native_engine(self, located: Mapping[str, LocalModel], host_bytes: int) -> Iterator[str]:
        if self._models[self._engine.model].quantised_bytes or self._configs.overrides("verifier", "engine.name"):
            return
        for weights in (None, "int8", "int4"):
            with suppress(InvalidRequest):
                plan_memory(replace(self._spec, engine=NATIVE, weights=weights), located, host_bytes)
                quantisation = f" --weights {weights}" if weights else ""
                yield f"`--engine {NATIVE}{quantisation}` on the CPU"
                return

    def _fits(self, spec: ClusterSpec, models: Checkpoints | None = None, gpus: Sequence[Gpu] = ()) -> Division | None:
        try:
            return plan_gpus(spec, models or self._models, gpus or self._gpus).division
        except InvalidRequest:
            return None
