"""Checks a device name against this machine."""

import torch

from paceline.common.types.errors import InvalidRequest


def require_device(name: str, field: str) -> None:
    """Raise InvalidRequest for the setting ``field`` unless this machine has the device."""
    gpus = [f"cuda:{index}" for index in range(torch.cuda.device_count())]
    if name not in {"cpu", *gpus} and not (gpus and name == "cuda"):
        raise InvalidRequest(field, expected="cpu, or a GPU that this machine has", got=name)
