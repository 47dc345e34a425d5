"""Runs the kernel calls of one step with the shapes of Qwen3-8B. The weights are zeros, which take no memory."""

import ctypes
from functools import partial
from itertools import pairwise

import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.backends.cpu.attention import NativeAttention, bind_kv, layer_arguments
from paceline.engine.backends.cpu.fused import workspace_width
from paceline.engine.backends.cpu.native import DecoderArguments, Kernels, LinearArguments, NormArguments
from paceline.engine.backends.cpu.packing import PackedLayout
from paceline.engine.backends.cpu.sampler import NativeSampler
from paceline.engine.batch import Layout, tiles_for_team
from paceline.engine.hardware import map_huge_pages
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.shapes import LayerShape
from paceline.engine.layers.block_formats import FORMATS
from paceline.engine.prepare import TorchOptions
from paceline.engine.probe import Scratch
from paceline.engine.sampling.sampler import Row

from bench.engine.cores.work import Phase, record

CONTEXT = 4000
LAYERS = 36
WIDTH = 4096
INNER = 12288
HEADS = 32
VOCAB = 151_936
KV_SHAPE = LayerShape(kv_heads=8, key_dim=128, value_dim=128)
_EPS = 1e-6
_CPU = torch.device("cpu")
_SAMPLING = SamplingParams(seed=1)


class CountedModel:
    """One layer and the LM head, in the formats of a Q4_K_M file or in the kernels' dtype."""

    def __init__(self, kernels: Kernels, *, quantised: bool) -> None:
        self._kernels = kernels
        self._quantised = quantised
        self._zeros = torch.frombuffer(map_huge_pages(VOCAB * WIDTH * kernels.dtype.itemsize), dtype=kernels.dtype)
        self._referenced: list[LinearArguments] = []  # other arguments point to these
        norm = NormArguments(self._zeros.data_ptr(), _EPS)
        attention = layer_arguments(KV_SHAPE, HEADS, {})
        attention.query_norm = attention.key_norm = norm
        keys = KV_SHAPE.kv_heads * KV_SHAPE.key_dim
        self._decoder = DecoderArguments(
            attention=attention,
            qkv_proj=self._linear(WIDTH, Q4_K=WIDTH + keys, Q6_K=keys),
            o_proj=self._linear(WIDTH, Q4_K=WIDTH),
            gate_up_proj=self._linear(WIDTH, Q4_K=2 * INNER),
            down_proj=self._linear(INNER, Q6_K=WIDTH),
            attention_norm=norm,
            mlp_norm=norm,
            width=WIDTH,
            inner=INNER,
        )
        self._head = self._linear(WIDTH, Q6_K=VOCAB)

    def _linear(self, inputs: int, **outputs_by_format: int) -> LinearArguments:
        dtype = self._kernels.dtype
        if self._quantised:
            layouts = [PackedLayout(count, inputs, dtype, FORMATS[name]) for name, count in outputs_by_format.items()]
        else:
            layouts = [PackedLayout(sum(outputs_by_format.values()), inputs, dtype)]
        chain = [layout.arguments(self._zeros.data_ptr()) for layout in layouts]
        for part, following in pairwise(chain):
            part.next = ctypes.addressof(following)
        self._referenced += chain
        return chain[0]

    def step(self, rows: int, samples: int) -> list[Phase]:
        """Return the work of one request's step on torch's number of threads."""
        kernels = self._kernels
        recorded = partial(record, kernels.library)
        states = torch.zeros(rows, WIDTH, dtype=kernels.dtype)
        logits = states.new_empty(samples, VOCAB)
        return [
            *recorded(lambda: kernels.rotary(torch.arange(rows), torch.ones(KV_SHAPE.key_dim // 2), 1.0)),
            *self._layer(states) * LAYERS,
            *recorded(lambda: kernels.norm(states, self._zeros, _EPS)),
            *recorded(lambda: kernels.matmul(states[:samples], self._head, None, logits)),
            *recorded(lambda: NativeSampler(kernels)(logits, [Row(_SAMPLING, 0)] * samples)),
        ]

    def _layer(self, states: torch.Tensor) -> list[Phase]:
        rows = len(states)
        attention = self._attention(rows)
        bind_kv(self._decoder.attention, attention.store, 0)
        workspace = states.new_empty(rows, workspace_width(self._decoder))
        cos = sin = self._zeros
        buffers = [tensor.data_ptr() for tensor in (states, cos, sin, workspace)]
        call = partial(self._kernels.layers, ctypes.addressof(self._decoder), 1, attention.step_address, *buffers, rows)
        return record(self._kernels.library, call)

    def _attention(self, rows: int) -> NativeAttention:
        length = CONTEXT + rows
        scratch = Scratch(length, [KV_SHAPE], context=length, dtype=self._kernels.dtype, device=_CPU)
        scratch.add_session("bench", CONTEXT, rows)
        plan = StepPlan(0, (Slice("bench", CONTEXT, (0,) * rows, 1, _SAMPLING, CONTEXT),))
        scratch.table.begin(plan)
        min_tiles = tiles_for_team(KV_SHAPE.kv_heads)
        layout = Layout(1, TorchOptions().query_tile, max_blocks=1, device=_CPU, ragged=True, min_tiles=min_tiles)
        return NativeAttention(self._kernels, layout.lay_out(plan, scratch.table), scratch.store)
