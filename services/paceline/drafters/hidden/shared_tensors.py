"""Lets a drafter and its learned versions hold the target's embedding and LM head only once."""

from pathlib import Path
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from paceline.common.runtime.reloader import file_signature
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.engine.loader.checkpoint.model_files import weight_files

# Weak, so that a tensor is freed with the last drafter that uses it.
_loaded: WeakValueDictionary[object, Tensor] = WeakValueDictionary()


def share_target_tensors(network: HiddenDrafter, target: Path, device: torch.device) -> None:
    """Move them to the device, unless they are already there. Only equal draft vocabularies share a head."""
    files = tuple((path.resolve(), file_signature(str(path))) for path in weight_files(target))

    def shared(tensor: Tensor, *identity: object) -> Tensor:
        key = (files, device, tensor.dtype, identity)
        if (found := _loaded.get(key)) is None:
            found = _loaded[key] = tensor.to(device)
        return found

    network.embed_tokens = shared(network.embed_tokens, "embedding")
    network.lm_head = shared(network.lm_head, "head", network.vocabulary.target_ids.numpy().tobytes())
