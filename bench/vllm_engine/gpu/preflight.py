"""Stops `make gpu` on a machine where vLLM cannot run. It comes before the installation, so it needs no packages."""

from paceline.local.gpu.inventory import find_gpus, incompatibility
from paceline.vllm_adapter.release import installed_release


def require_gpu() -> None:
    inventory = find_gpus()
    if not (inventory.driver and inventory.gpus):
        reason = inventory.failure or "nvidia-smi is missing or lists none that is visible"
        raise SystemExit(f"This run needs an NVIDIA GPU, but {reason}. `make vllm` tests on a CPU.")
    if reason := incompatibility(inventory, installed_release()):
        raise SystemExit(f"{reason}.")
    print(f"NVIDIA driver: {inventory.driver}")
