"""Assigns GPUs to workers. vLLM takes most of the memory of its GPUs, so two verifiers never share one."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from paceline.common.types.errors import InvalidRequest
from paceline.local.gpu.inventory import DEVICE_ORDER, PCI_ORDER, VISIBLE_DEVICES, Gpu
from paceline.local.vllm_launch import num_ranks, places_itself
from paceline.vllm_adapter.environment import cuda_compatibility


@dataclass(frozen=True, slots=True)
class Placement:
    visible: tuple[Gpu, ...]
    verifiers: tuple[tuple[Gpu, ...], ...]  # the GPUs of each; none if only vLLM can tell
    drafters: Mapping[str, Gpu]  # by section of the draft workers' configuration

    @property
    def verifier_gpus(self) -> tuple[Gpu, ...]:
        return tuple(gpu for share in self.verifiers for gpu in share)

    @property
    def is_shared(self) -> bool:
        """Whether a drafter may be on a verifier's GPU."""
        return any(gpu in (self.verifier_gpus or self.visible) for gpu in self.drafters.values())

    @property
    def only_draft_gpu(self) -> Gpu | None:
        gpus = set(self.drafters.values())
        return gpus.pop() if len(gpus) == 1 else None

    def environments(self, num_drafts: int) -> dict[str, dict[str, str]]:
        """Return variables by process name. A draft worker that saw other GPUs would take memory on the first."""
        shares = {f"verifier-{index}": share for index, share in enumerate(self.verifiers)}
        if self.drafters:
            share = (self.only_draft_gpu,) if self.only_draft_gpu else self.visible
            shares |= {f"draft-{index}": share for index in range(num_drafts)}
        common = {DEVICE_ORDER: os.environ.get(DEVICE_ORDER, PCI_ORDER), **cuda_compatibility(os.environ)}
        return {name: {VISIBLE_DEVICES: ",".join(gpu.id for gpu in share), **common} for name, share in shares.items()}


def by_free_memory(gpus: Sequence[Gpu]) -> list[Gpu]:
    """Return those that vLLM can use, the emptiest first. Small differences keep their order."""
    return sorted((gpu for gpu in gpus if not gpu.is_too_old), key=lambda gpu: -round(gpu.free_bytes / 2**30))


def place(
    gpus: Sequence[Gpu], verifiers: int, args: Sequence[str], draft_devices: Mapping[str, str], *, avoid_drafters: bool
) -> Placement:
    """Give the verifiers the emptiest GPUs. Raises InvalidRequest if there are too few."""
    on_gpu = {section: device for section, device in draft_devices.items() if device.startswith("cuda") and gpus}
    drafters = {section: _gpu_of(gpus, section, device) for section, device in on_gpu.items()}
    if verifiers == 1 and (not gpus or places_itself(args)):
        return Placement(tuple(gpus), (), drafters)
    ranks = num_ranks(args)
    usable = sorted(by_free_memory(gpus), key=lambda gpu: avoid_drafters and gpu in drafters.values())
    if len(usable) < verifiers * ranks:
        raise InvalidRequest(
            "GPUs",
            expected=f"{verifiers * ranks} for vLLM ({verifiers} verifier{'s' * (verifiers > 1)} × {ranks})",
            got=len(usable),
            hint=f"lower --verifiers or --tensor-parallel-size, or list the GPUs in {VISIBLE_DEVICES}",
        )
    shares = tuple(tuple(usable[index * ranks : (index + 1) * ranks]) for index in range(verifiers))
    return Placement(tuple(gpus), shares, drafters)


def _gpu_of(gpus: Sequence[Gpu], section: str, device: str) -> Gpu:
    devices = {"cuda": gpus[0]} | {f"cuda:{index}": gpu for index, gpu in enumerate(gpus)}
    if device not in devices:
        raise InvalidRequest(f"draft.{section}.device", expected=f"cpu or one of {', '.join(devices)}", got=device)
    return devices[device]
