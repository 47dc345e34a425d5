"""Data-parallel training: each process computes part of a batch, and the gradients are summed."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import torch
import torch.distributed as dist
from torch import Tensor

_TORCHRUN_VARIABLES = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")


@dataclass(frozen=True, slots=True)
class ProcessGroup:
    rank: int = 0
    world_size: int = 1
    device: torch.device | str = "cpu"  # of the tensors in collectives; NCCL accepts only GPU tensors

    @classmethod
    def join(cls, device: torch.device) -> Self:
        """Join the group that torchrun's environment describes, or return a group of one."""
        if any(name not in os.environ for name in _TORCHRUN_VARIABLES) or int(os.environ["WORLD_SIZE"]) == 1:
            return cls()
        if device.type == "cuda" and device.index is None:  # one GPU per process
            torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", "0")))
        dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
        return cls(dist.get_rank(), dist.get_world_size(), device)

    @property
    def is_leader(self) -> bool:
        """Whether this process writes the files and reports progress."""
        return self.rank == 0

    def all_reduce(self, tensors: Sequence[Tensor]) -> None:
        """Replace each tensor with its sum over all processes."""
        if self.world_size == 1 or not tensors:
            return
        flat = torch.cat([tensor.flatten() for tensor in tensors]).to(self.device)
        dist.all_reduce(flat)
        for tensor, summed in zip(tensors, torch.split(flat, [tensor.numel() for tensor in tensors]), strict=True):
            tensor.copy_(summed.view_as(tensor))

    def broadcast(self, value: float) -> float:
        """Return the leader's value in every process."""
        if self.world_size == 1:
            return value
        shared = torch.tensor([value], dtype=torch.float64, device=self.device)
        dist.broadcast(shared, 0)
        return float(shared)

    def close(self) -> None:
        if self.world_size > 1:
            dist.destroy_process_group()
