"""Adapts a Hugging Face model to a backend: routes its attention, fuses its layers and replaces its linear layers."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from paceline.common.runtime.programs.process import NOTE
from paceline.common.types.errors import Unsupported
from paceline.engine import probe
from paceline.engine.backends.interface import FusedModel
from paceline.engine.backends.registry import BackendChoice, select_backend
from paceline.engine.batch import KV_BLOCK, Layout, tiles_for_team
from paceline.engine.kv_cache.capacity import KvBudget
from paceline.engine.kv_cache.shapes import NO_KV, LayerShape
from paceline.engine.kv_cache.states import StateCapacity
from paceline.engine.layers import attention
from paceline.engine.layers.experts import Experts, pack_experts, split_experts
from paceline.engine.layers.linear import (
    ROW_TILE,
    Linear,
    LinearOptions,
    Linears,
    MakeLinear,
    PackedCache,
    inputs_divisible,
    replace_linears,
    weight_matrices,
)
from paceline.engine.layers.matrix import Matrix
from paceline.engine.layers.quantisation import scheme_of
from paceline.engine.layers.recurrent import replace_recurrent_layers

_MAX_VECTOR_WIDTH = 64  # elements per iteration of torch's vectorised loops; a tensor's tail takes another code path
_MAX_GATHER_BYTES = 48 << 20  # bounds the float32 copies of K and V that torch attention holds at once
_PROGRESS_INTERVAL_S = 3.0


@dataclass(frozen=True, slots=True)
class TorchOptions:
    kv_tokens: int | None = 4096  # the KV cache's capacity; None sizes it from ``kv_budget``
    row_tile: int | None = None  # rows per matmul; None lets the backend choose
    query_tile: int = 8  # rows of a session that attention processes together; more in a prefill on the CPU kernels
    device: str = "cpu"
    deterministic: bool = True  # False allows matmuls that are not batch-invariant
    weights: str = ""  # int8, int4 or w8a8; empty for no quantisation
    numerics: str = "auto"  # or portable, native or amx
    context_length: int | None = None  # None is the model's own; see ``models.context``
    states: StateCapacity | None = None  # of the recurrent layers; None sizes it from the memory budget
    # The repr names the packed weights, which the following do not affect.
    kv_budget: KvBudget = field(default_factory=KvBudget, repr=False)
    requires_context: bool = field(default=False, repr=False)  # see ``KvDemand``
    step_tokens: int | None = field(default=None, repr=False)  # see ``KvCosts``


@dataclass(frozen=True, slots=True)
class WarmStart:
    """What an earlier load of the same model, with the same options and backend, has left."""

    weights: PackedCache | None = None
    trace: probe.ModelTrace | None = None
    checked_class: str = ""  # a numerics class that passed the batch-invariance check
    cost_curve: tuple[tuple[int, float], ...] = ()  # if measured with as many threads; it is checked before use


COLD_START = WarmStart()


@dataclass(frozen=True, slots=True)
class Prepared:
    choice: BackendChoice
    shapes: list[LayerShape]
    layout: Layout
    linears: Linears
    quantisation: str
    num_fused_layers: int
    fused_model: FusedModel | None
    trace: probe.ModelTrace  # without its tensors
    has_experts: bool = False

    @property
    def portable(self) -> bool:
        """Whether logits are bitwise identical on other processors."""
        return self.fused_model is not None and self.fused_model.portable

    def __str__(self) -> str:
        return (
            f"backend {self.choice}, {self.linears.name} matmuls, {self.num_fused_layers} of {len(self.shapes)} layers "
            f"fused, {'portable' if self.portable else 'machine-specific'} numerics"
        )

    def facts(self) -> dict[str, str]:
        """Return its part of the numerics class. Changing a key or a value invalidates stored prefixes."""
        return {
            "rotary": self.fused_model.rotary_fingerprint() if self.fused_model else "torch",
            "row_tile": str(self.layout.row_tile),
            "matmul": self.linears.name,
            "quantisation": self.quantisation,
            **self.choice.backend.numerics_facts(self.layout),
            "fused_layers": str(self.num_fused_layers),
            **({"experts": "one kernel"} if self.has_experts and self.linears.make_experts else {}),
        }


@torch.inference_mode()
def prepare(model: Any, options: TorchOptions, warm: WarmStart, progress: Callable[[str], None]) -> Prepared:
    """Select a backend for ``model``, and modify the model in place.

    Raises:
        Unsupported: the model cannot run batch-invariantly, or not with the requested numerics.
        InvalidRequest: ``weights`` or ``numerics`` is unknown.
    """
    device, scheme = torch.device(options.device), scheme_of(options.weights)
    attention.register()
    model.set_attn_implementation(attention.NAME)
    split_experts(model)
    has_experts = any(isinstance(module, Experts) for module in model.modules())
    replace_recurrent_layers(model)
    trace = warm.trace or probe.trace_model(model, device)
    probe.require_linear_weights(model)
    key_dims = [shape.key_dim for shape in trace.shapes]
    choice = select_backend(model.dtype, device, options.numerics, head_dim=max(key_dims))
    backend = choice.backend
    # Torch's elementwise operations are batch-invariant if no vector register spans two rows. Otherwise the row count
    # has to be a multiple of a fixed tile.
    aligned = inputs_divisible(model, _MAX_VECTOR_WIDTH) and all(dim % _MAX_VECTOR_WIDTH == 0 for dim in key_dims)
    min_row_tile = options.row_tile or (1 if aligned else ROW_TILE)
    linears = backend.linears(
        model, LinearOptions(options.row_tile, min_row_tile, options.deterministic, scheme, warm.weights)
    )
    linears = _with_progress(linears, model, progress)
    block_bytes = KV_BLOCK * max(shape.width for shape in trace.shapes) * torch.float32.itemsize
    max_blocks = max(1, _MAX_GATHER_BYTES // block_bytes)
    min_tiles = tiles_for_team(min(shape.kv_heads for shape in trace.shapes if shape != NO_KV))
    layout = Layout(linears.row_tile, options.query_tile, max_blocks, device, backend.ragged, min_tiles)
    num_fused_layers = backend.fuse_layers(model, trace, linears, layout)
    pack_experts(model, linears, backend.gate)
    replace_linears(model, linears)
    fused_model = backend.fuse_model(model, trace, layout)
    if fused_model is not None:
        layout = replace(layout, row_tile=options.row_tile or 1)
    prepared = Prepared(
        choice,
        trace.shapes,
        layout,
        linears,
        str(scheme or "none"),
        num_fused_layers,
        fused_model,
        replace(trace, layers={}),
        has_experts,
    )
    if options.numerics == "portable" and not prepared.portable:
        problem = f"portable numerics are not available for a model that runs on {prepared}"
        hint = "they need a Llama-shaped model and native, deterministic matmuls; use numerics=auto"
        raise Unsupported("numerics", problem=problem, hint=hint)
    return prepared


def _with_progress(linears: Linears, model: Any, progress: Callable[[str], None]) -> Linears:
    """Report the share of the model's weights that has been packed, every few seconds."""
    total = sum(math.prod(weight.shape) for weight in weight_matrices(model))
    done, reported_at = 0, time.monotonic()

    def counting(make: MakeLinear) -> MakeLinear:
        def make_and_count(matrix: Matrix, bias: Tensor | None) -> Linear:
            nonlocal done, reported_at
            linear = make(matrix, bias)
            done += math.prod(matrix.shape)
            if time.monotonic() - reported_at >= _PROGRESS_INTERVAL_S:
                reported_at = time.monotonic()
                progress(f"{NOTE}packing weights: {min(1, done / total):.0%}")
            return linear

        return make_and_count

    return replace(linears, make_layer=counting(linears.make_layer), make_head=counting(linears.make_head))
