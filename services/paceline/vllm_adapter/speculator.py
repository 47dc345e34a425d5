"""A speculator that drafts nothing. It enables vLLM's verification path, and ``worker`` injects the drafts.

It is also where vLLM hands over the target's hidden states, which it projects to context features on the device.
"""

import copy
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from vllm.config import SpeculativeConfig, VllmConfig
from vllm.distributed import get_tensor_model_parallel_rank
from vllm.v1.worker.gpu.input_batch import InputBatch
from vllm.v1.worker.gpu.spec_decode.speculator import BaseSpeculator
from vllm.v1.worker.gpu.spec_decode.speculator_config import SpeculatorConfig

from paceline.drafters.hidden.loading import read_projector
from paceline.engine.layers.projection import Projection, Projector


def speculator_options(folders: Sequence[Path], projectors: Sequence[Projector]) -> dict[str, Any]:
    layers = sorted({layer for projector in projectors for layer in projector.layers})
    return {"projectors": [str(folder) for folder in folders], "layers": layers}


class VerifierSpeculatorConfig(SpeculatorConfig):
    speculator_class = f"{__name__}.VerifierSpeculator"
    supported_options = frozenset({"speculator_options"})

    @classmethod
    def configure(cls, spec: SpeculativeConfig) -> None:
        super().configure(spec)
        if layers := spec.speculator_options["layers"]:
            # vLLM reads the layers from the draft model's configuration. It numbers their inputs, and we their outputs.
            draft = spec.draft_model_config = copy.copy(spec.target_model_config)
            draft.hf_config = copy.copy(draft.hf_config)
            draft.hf_config.eagle_aux_hidden_state_layer_ids = [layer + 1 for layer in layers]

    @property
    def uses_aux_hidden_states(self) -> bool:
        return bool(self.spec_config.speculator_options["layers"])


class VerifierSpeculator(BaseSpeculator):
    def __init__(self, vllm_config: VllmConfig, device: torch.device) -> None:
        shape = (vllm_config.scheduler_config.max_num_seqs, vllm_config.num_speculative_tokens)
        self._placeholders = torch.zeros(shape, dtype=torch.int64, device=device)
        options = vllm_config.speculative_config.speculator_options
        self._layers: list[int] = options["layers"]
        folders = (
            options["projectors"] if get_tensor_model_parallel_rank() == 0 else ()
        )  # all ranks have the same states
        like = torch.empty(0, dtype=vllm_config.model_config.dtype, device=device)
        self._projections = [Projection(read_projector(Path(folder)), _linear, like) for folder in folders]
        self.features: dict[str, Tensor] = {}  # of the last step's rows, by projector fingerprint

    def init_cudagraph_manager(self, cudagraph_mode: object) -> None:
        pass

    def capture(self) -> None:
        pass

    def propose(
        self,
        input_batch: InputBatch,
        attn_metadata: object,
        slot_mappings: object,
        last_hidden_states: Tensor,
        aux_hidden_states: list[Tensor] | None,
        *args: Any,
        **kwargs: Any,
    ) -> Tensor:
        for projection in self._projections:
            states = dict(zip(self._layers, aux_hidden_states or (), strict=True))
            inputs = torch.cat(
                [states[layer][: input_batch.num_tokens] for layer in projection.projector.layers], dim=1
            )
            self.features[projection.projector.fingerprint] = projection(inputs)
        return self._placeholders[: input_batch.num_reqs]


def _linear(weight: Tensor, bias: Tensor | None) -> nn.Module:
    assert bias is None
    layer = nn.Linear(weight.shape[1], weight.shape[0], bias=False, device="meta")
    layer.weight = nn.Parameter(weight, requires_grad=False)
    return layer
