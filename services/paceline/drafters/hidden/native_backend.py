"""The network on the engine's own kernels: contexts on pages, all layers of a pass in one call.

A drafter's layer is a Llama layer whose heads are normed before rotation, and whose rows see the whole of their block.
Block rows are written behind the context, where the next context positions will overwrite them.
"""

from __future__ import annotations

import ctypes
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from paceline.drafters.hidden.backend import BlockAsk, BlockDrafting, Drafting, Piece
from paceline.drafters.hidden.fused_pass import FusedPass
from paceline.drafters.hidden.layers import DrafterLayer, DrafterRMSNorm, frequencies
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.engine.backends.cpu.attention import place
from paceline.engine.backends.cpu.native import (
    MAX_KEY_DIM,
    DecoderArguments,
    InjectedArguments,
    Kernels,
    LayerArguments,
    StepArguments,
    kernels,
)
from paceline.engine.batch import RAGGED_PAGES
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.store import KVStore, LayerShape
from paceline.engine.layers.linear import NativeLinear
from paceline.engine.layers.quantisation import quantise

_TILE = 8  # context rows of a session one thread writes
_SERIAL_ROWS = 12  # so few context rows are written before a second thread has woken up


def kernels_for(network: HiddenDrafter) -> Kernels | None:
    """The kernels for a network, if there are any here and it has their shapes.

    On any processor that has products: a block has few rows, so its weights' way through memory is what it costs.
    """
    config = network.config
    found = kernels(network.dtype, network.embed_tokens.device)
    widths = (config.hidden_size, config.intermediate_size, config.num_attention_heads * config.head_dim)
    even = all(width % 2 == 0 for width in (*widths, config.markov_rank))
    return found if found is not None and even and config.head_dim <= MAX_KEY_DIM else None


@dataclass(frozen=True, slots=True)
class _Rows:
    """Consecutive positions of one session that a call works on."""

    session_id: str
    start: int
    count: int


class NativeBackend:
    """See BlockBackend.

    Args:
        network: its weights are copied, but for the embedding.
        tokens: positions of all contexts together.
        int8: quantise the weights, which halves what a pass reads.
    """

    def __init__(self, network: HiddenDrafter, kernels: Kernels, tokens: int, *, int8: bool = False) -> None:
        config = network.config
        self._int8 = int8
        self._config, self._network, self._kernels = config, network, kernels
        self._table = BlockTable(tokens)
        shape = LayerShape(config.num_key_value_heads, config.head_dim, config.head_dim)
        count = config.num_hidden_layers
        self._store = KVStore(
            [shape] * count, self._table, dtype=network.dtype, device=torch.device("cpu"), masked=False
        )
        self._linears: list[NativeLinear] = []  # whose weights the arguments point to
        layers = [layer for layer in network.layers if isinstance(layer, DrafterLayer)]
        attentions = [self._attention(index, layer) for index, layer in enumerate(layers)]
        self._decoders = (DecoderArguments * count)(
            *(self._decoder(at, layer) for at, layer in zip(attentions, layers, strict=True))
        )
        self._injected = (InjectedArguments * count)(
            *(self._injection(at, layer) for at, layer in zip(attentions, layers, strict=True))
        )
        self._head = self._pack(network.lm_head.to(network.dtype))
        markov = network.markov_head
        self._markov = None if markov is None else self._pack(markov.markov_w2.weight)
        self._masked = network.embed_tokens[config.mask_token_id].to(network.dtype).expand(config.block_size, -1)
        self._frequencies = frequencies(config.head_dim, config.rope_theta, torch.device("cpu"))
        self.fused = FusedPass(network, kernels, self._table, self._decoders, head=self._head, markov=self._markov)

    @property
    def dtype(self) -> torch.dtype:
        return self._network.dtype

    @property
    def least(self) -> int:
        return 0

    def reserve(self, session_id: str, positions: int) -> bool:
        return self._store.reserve(session_id, positions)

    def free(self, session_id: str) -> None:
        self._table.free(session_id)

    def append(self, pieces: Sequence[Piece]) -> None:
        rows = [_Rows(piece.session_id, piece.start, len(piece.features)) for piece in pieces]
        features = torch.cat([piece.features for piece in pieces]) if len(pieces) > 1 else pieces[0].features
        features = features.to(self.dtype).contiguous()
        step, cos, sin = self._step(rows, _TILE, _SERIAL_ROWS)
        config = self._config
        room = features.new_empty(len(features), 2 * config.num_key_value_heads * config.head_dim)
        self._kernels.inject(
            ctypes.addressof(self._injected), len(self._injected), step.address, features.data_ptr(),
            cos.data_ptr(), sin.data_ptr(), room.data_ptr(), len(features), config.hidden_size,
        )  # fmt: skip

    def begin(self, asks: Sequence[BlockAsk]) -> Drafting:
        return BlockDrafting(self, asks)

    def block(self, asks: Sequence[BlockAsk]) -> Tensor:
        config, size = self._config, self._config.block_size
        step, cos, sin = self._step([_Rows(ask.session_id, ask.position, size) for ask in asks], size)
        rows = self._masked.repeat(len(asks), 1)
        rows[::size] = self._network.embed_tokens[[ask.anchor for ask in asks]].to(self.dtype)
        heads = (3 * config.num_attention_heads + 2 * config.num_key_value_heads) * config.head_dim
        room = rows.new_empty(len(rows), config.hidden_size + heads + 3 * config.intermediate_size)
        self._kernels.layers(
            ctypes.addressof(self._decoders), len(self._decoders), step.address, rows.data_ptr(),
            cos.data_ptr(), sin.data_ptr(), room.data_ptr(), len(rows),
        )  # fmt: skip
        predicting = rows.view(len(asks), size, -1)[:, config.first_row :].transpose(0, 1).contiguous()
        norm = self._network.norm
        return self._kernels.norm(predicting.view(-1, config.hidden_size), norm.weight, norm.eps).view_as(predicting)

    def base(self, rows: Tensor) -> Tensor:
        out: Tensor = self._head(rows)
        return out

    def biased(self, logits: Tensor, previous: Tensor) -> Tensor:
        markov = self._network.markov_head
        if markov is None or self._markov is None:
            return logits
        return self._markov.added(markov.markov_w1.weight[previous], logits)

    def confidence(self, rows: Tensor, previous: Tensor) -> Tensor | None:
        found = self._network.confidence(rows, previous)
        return None if found is None else found.float().sigmoid()

    def _step(self, rows: Sequence[_Rows], tile: int, serial_rows: int = 0) -> tuple[_Step, Tensor, Tensor]:
        """Where rows lie, and what they are rotated by."""
        positions: list[int] = []
        tiles: list[int] = []
        pages: list[int] = []
        for each in rows:
            end = each.start + each.count
            held = self._table.holding(each.session_id).pages[: -(-end // PAGE)]
            assert len(held) * PAGE >= end, (each, len(held))
            for offset in range(0, each.count, tile):
                count = min(tile, each.count - offset)
                tiles += len(positions) + offset, count, each.start + offset, len(pages)
            positions += range(each.start, end)
            pages += held + [0] * (-len(held) % RAGGED_PAGES)
        threads = torch.get_num_threads() if len(positions) > serial_rows else 1
        return _Step(tiles, pages, threads), *self._kernels.rotary(torch.tensor(positions), self._frequencies, 1.0)

    def _pack(self, weight: Tensor) -> NativeLinear:
        int8 = self._int8 and weight.shape[1] % 4 == 0
        return NativeLinear(quantise(weight.detach(), 8) if int8 else weight, None, kernels=self._kernels)

    def _linear(self, *weights: Tensor) -> Any:
        linear = self._pack(torch.cat(weights))
        self._linears.append(linear)
        return linear.arguments()

    def _attention(self, index: int, layer: DrafterLayer) -> LayerArguments:
        part = layer.self_attn
        arguments = LayerArguments(
            None, 0, part.heads, part.kv_heads, part.head_dim, part.head_dim, 0, part.head_dim**-0.5, 0.0,
            part.q_norm.weight.data_ptr(), part.k_norm.weight.data_ptr(), part.q_norm.eps, 1,
        )  # fmt: skip
        place(arguments, self._store, index)
        return arguments

    def _decoder(self, attention: LayerArguments, layer: DrafterLayer) -> DecoderArguments:
        part, mlp = layer.self_attn, layer.mlp
        norms: list[DrafterRMSNorm] = [layer.input_layernorm, layer.post_attention_layernorm]
        first, second = norms
        return DecoderArguments(
            attention,
            self._linear(part.q_proj.weight, part.k_proj.weight, part.v_proj.weight), self._linear(part.o_proj.weight),
            self._linear(mlp.gate_proj.weight, mlp.up_proj.weight), self._linear(mlp.down_proj.weight),
            (first.weight.data_ptr(), second.weight.data_ptr()), (first.eps, second.eps),
            self._config.hidden_size, self._config.intermediate_size,
        )  # fmt: skip

    def _injection(self, attention: LayerArguments, layer: DrafterLayer) -> InjectedArguments:
        part = layer.self_attn
        return InjectedArguments(attention, self._linear(part.k_proj.weight, part.v_proj.weight))


class _Step:
    """``StepArguments`` and the arrays they point to."""

    def __init__(self, tiles: list[int], pages: list[int], threads: int) -> None:
        self._tiles, self._pages = array("q", tiles), array("q", pages)
        self._arguments = StepArguments(
            self._tiles.buffer_info()[0], self._pages.buffer_info()[0], len(tiles) // 4, threads
        )
        self.address = ctypes.addressof(self._arguments)
