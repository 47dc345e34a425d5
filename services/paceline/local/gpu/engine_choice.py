"""Resolves ``--engine auto``, and checks that vLLM can run if it was asked for."""

import os

from paceline.common.runtime.programs.command import Progress
from paceline.common.types.capabilities import NATIVE, VLLM
from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.gguf import files as gguf_files
from paceline.engine.loader.names import is_fake, parse
from paceline.engine.loader.resolver import LocalModel
from paceline.local import vllm_launch
from paceline.local.gpu.inventory import Inventory, incompatibility
from paceline.local.spec import SELF, ClusterSpec, Configurations
from paceline.vllm_adapter import release

_INSTALL = "in the Paceline checkout, run pip install '.[all,vllm]'"
_MIN_BFLOAT16_CAPABILITY = 8.0
# Verifier settings that vLLM refuses or ignores.
NATIVE_SETTINGS = (
    "capture.folder",
    "engine.context_length",
    "engine.deterministic",
    "engine.device",
    "engine.kv_max_bytes",
    "engine.kv_memory_fraction",
    "engine.kv_tokens",
    "engine.numerics",
    "engine.row_tile",
    "engine.weights",
    "step_tokens",
    "target_itl_ms",
)


def choose_engine(spec: ClusterSpec, inventory: Inventory, progress: Progress) -> str:
    """Prefer vLLM on a GPU. A GPU that stays unused is reported with the reason."""
    if inventory.failure:
        progress(f"engine: native, since {inventory.failure}")
    if not (inventory.driver and inventory.gpus):
        return NATIVE
    names = ", ".join(dict.fromkeys(gpu.name for gpu in inventory.gpus))
    # With vLLM's own arguments the native engine is no alternative, and ``require_vllm`` reports any obstacle.
    if not Configurations(spec).uses_vllm and (obstacle := _obstacle(spec, inventory)):
        progress(f"engine: native, although this machine has a GPU ({names}): {obstacle}")
        return NATIVE
    progress(f"engine: vLLM, since this machine has a GPU ({names}); --engine native uses the CPU")
    return VLLM


def require_vllm(configs: Configurations, inventory: Inventory, progress: Progress) -> None:
    """Raise InvalidRequest if the installed vLLM is known not to start on these GPUs."""
    dtype = vllm_launch.value_of(configs.verifier.engine.vllm.args, "--dtype")
    if reason := incompatibility(inventory, release.installed_release()) or _dtype_obstacle(dtype, inventory):
        problem = f"vLLM cannot run on this machine: {reason}"
        raise InvalidRequest("--engine", problem=problem, hint=f"use --engine {NATIVE}")
    if inventory.failure:
        progress(f"warning: {inventory.failure}")
    elif not inventory.gpus:
        progress("warning: found no NVIDIA GPU; vLLM will fail unless it was built for another device")


def gguf_obstacle(model: LocalModel) -> str:
    """Return why vLLM cannot run a GGUF model, and what to use instead. Empty if it can, or for other formats."""
    if not (model.gguf or model.is_block_quantised) or not footprint(model, "bfloat16").expert_share:
        return ""
    repository = gguf_files.base_repository(model.gguf) if model.gguf else ""
    original = f"{repository}, its safetensors version" if repository else "its safetensors version"
    return f"vLLM cannot run a mixture of experts from a GGUF file; for the GPU, use {original}"


def _obstacle(spec: ClusterSpec, inventory: Inventory) -> str:
    if option := _native_option(spec):
        return f"{option} needs the native engine"
    installed = release.installed_release()
    if reason := incompatibility(inventory, installed) or _dtype_obstacle(spec.dtype, inventory):
        return reason
    if spec.verifiers > sum(not gpu.is_too_old for gpu in inventory.gpus):
        return f"each of the {spec.verifiers} verifiers would need a GPU of its own"
    return _installation_obstacle(installed)


def _installation_obstacle(installed: str | None) -> str:
    if installed is None:
        return f"vLLM is not installed; {_INSTALL}"
    if not release.is_supported(installed):
        return f"vLLM {installed} is not supported; {_INSTALL}"
    if vllm_launch.runs_on_cpu(installed):
        return "vLLM is built or configured for the CPU"
    return ""


def _dtype_obstacle(dtype: str | None, inventory: Inventory) -> str:
    best = max((gpu.capability for gpu in inventory.gpus), default=0)
    if dtype == "bfloat16" and 0 < best < _MIN_BFLOAT16_CAPABILITY:
        return f"a GPU of compute capability {best} has no bfloat16, so leave out --dtype"
    return ""


def _native_option(spec: ClusterSpec) -> str:
    configs = Configurations(spec)
    model = configs.verifier.engine.model
    draft_model = configs.override("draft", "engine.model") or spec.draft_model
    given = {
        "a fake model": is_fake(model),
        "@layers": parse(model).layers is not None,
        "--weights": bool(spec.weights),
        "--draft-weights": bool(spec.draft_weights),
        f"--draft-model {SELF}": draft_model == SELF and not os.path.isdir(SELF),
        **{f"verifier.{key}": configs.override("verifier", key) not in (None, "") for key in NATIVE_SETTINGS},
    }
    return next((option for option, is_given in given.items() if is_given), "")
