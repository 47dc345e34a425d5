"""The processors that vLLM computes on."""

from vllm.config import VllmConfig
from vllm.platforms import current_platform

from paceline.common.runtime.machine.resources import available_cpus, local_resources
from paceline.common.types.workers import ComputeResources


def vllm_resources(config: VllmConfig) -> ComputeResources:
    """Describe vLLM's devices on this machine, without creating a CUDA context."""
    if current_platform.is_cpu():
        return local_resources(threads=len(available_cpus()))
    try:
        count = min(config.parallel_config.world_size, current_platform.device_count())
        return local_resources(gpus=[current_platform.get_device_uuid(index) for index in range(count)])
    except Exception:  # noqa: BLE001  # the platform has no UUIDs, or NVML refuses; an accelerator is rarely shared
        return local_resources()
