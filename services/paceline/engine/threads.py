"""Sets the number of compute threads, which torch and the kernels share."""

import os

import torch

from paceline.common.runtime.machine.cores import usable_cores, useful_threads
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel

_USER_VARIABLES = ("OMP_NUM_THREADS", "MKL_NUM_THREADS")  # torch has already applied them


def set_threads(requested: int | None, model: LocalModel) -> None:
    """Use ``requested`` threads, or else lower torch's count to what the machine and the model can use."""
    if requested:
        torch.set_num_threads(requested)
    elif not any(map(os.environ.get, _USER_VARIABLES)):
        limit = min(usable_cores(), useful_threads(footprint(model, "bfloat16").parameters))
        if limit < torch.get_num_threads():
            torch.set_num_threads(limit)
