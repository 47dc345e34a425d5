"""The processors behind a torch device."""

import torch

from paceline.common.runtime.machine.resources import local_resources
from paceline.common.types.workers import ComputeResources


def resources_of(device: torch.device) -> ComputeResources:
    """Call this in the thread that computes, since torch's thread count is set per thread."""
    if device.type == "cuda":
        return local_resources(gpus=[str(torch.cuda.get_device_properties(device).uuid)])
    return local_resources(threads=torch.get_num_threads())
