"""Loads a model folder's MTP head as a drafter."""

from dataclasses import replace
from pathlib import Path

import torch

from paceline.drafters.hidden.drafter import ServedNetwork
from paceline.drafters.hidden.loading import LoadedDrafter, serve
from paceline.drafters.hidden.mtp.backend import MtpBackend
from paceline.drafters.hidden.mtp.config import read_config
from paceline.drafters.hidden.mtp.network import MtpNetwork
from paceline.drafters.hidden.mtp.projector import read_projector
from paceline.engine.loader.checkpoint.weights import as_invalid_request
from paceline.engine.prepare import TorchOptions


def load_head(folder: Path, model_id: str, dtype: torch.dtype, options: TorchOptions) -> LoadedDrafter:
    """``options.kv_tokens`` is the context capacity for all sessions together. Raises InvalidRequest."""
    with as_invalid_request(folder, "drafter"):
        network = MtpNetwork(folder, read_config(folder), dtype, options)
        projector = read_projector(folder).fingerprint
    choice, fused = network.engine.prepared.choice, network.engine.prepared.fused_model
    served = ServedNetwork(network, MtpBackend(network), projector, model_id, choice.backend.sampler, is_stepwise=True)
    if fused is not None:
        served = replace(served, hold_threads=fused.hold_threads)
    return serve(served, folder, str(choice))
