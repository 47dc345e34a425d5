"""Merges a draft adapter into its base model. The result is an ordinary checkpoint, which every engine loads.

python -m paceline.engine.loader.merge BASE_FOLDER ADAPTER_FOLDER TARGET_FOLDER
"""

import json
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from paceline.common.types.errors import Described, InvalidRequest
from paceline.engine.loader import subprocesses
from paceline.engine.loader.checkpoint.adapter import DOWN, UP, read_adapter
from paceline.engine.loader.checkpoint.model_files import (
    BLOCK_FORMATS,
    CONFIG,
    NUM_PARAMETERS,
    SAFETENSORS,
    copy_metadata,
    read_json,
)
from paceline.engine.loader.checkpoint.weights import Weights, as_invalid_request
from paceline.engine.loader.identity import fingerprint


def read_update(base: Path, adapter: Path) -> dict[str, Tensor]:
    """Return an adapter's tensors. Raises InvalidRequest if it is damaged, or was trained on other weights."""
    config = read_adapter(adapter)
    if fingerprint(base) != config.base_fingerprint:
        expected = f"the weights of {config.base} that the draft adapter {adapter} was trained on"
        hint = "adapt the draft again"
        raise InvalidRequest("model", expected=expected, got=Described(f"others in {base}"), hint=hint)
    with as_invalid_request(adapter):
        return load_file(adapter / SAFETENSORS)


def merge_adapter(base: Path, adapter: Path, out: Path) -> None:
    """Quantised weights are expanded to bfloat16. Raises as ``read_update``."""
    update = read_update(base, adapter)
    weights = Weights(base)
    merged = {}
    with as_invalid_request(adapter):
        for name in weights.shapes:
            tensor = weights.tensor(name)
            if name + UP in update:
                change = update.pop(name + UP).float() @ update.pop(name + DOWN).float()
                tensor = (tensor.float() + change).to(tensor.dtype)
            elif name in update:
                tensor = update.pop(name).to(tensor.dtype)
            merged[name] = tensor
    if update:
        raise InvalidRequest("model", expected="an adapter with only its base model's tensors", got=min(update))
    copy_metadata(base, out)
    config = read_json(base / CONFIG)
    config.pop(BLOCK_FORMATS, None)
    config.pop(NUM_PARAMETERS, None)
    (out / CONFIG).write_text(json.dumps(config, indent=2))
    save_file(merged, out / SAFETENSORS, metadata={"format": "pt"})


if __name__ == "__main__":
    torch.set_num_threads(1)  # the target is being prepared on the other cores
    sys.exit(subprocesses.exit_code(lambda: merge_adapter(*map(Path, sys.argv[1:]))))
